// A producer for the TypeScript client of release 0.8.0. Never change it.
import pg from "pg";
import { Regent, RequestError, type PushResult, type QueueOptions } from "regent-client";

const shop = process.env.SHOP!;
const regent = new Regent({ url: process.env.REGENT_URL, token: () => "unused", headers: { "x-shop": shop }, timeoutMs: 120_000 });
const orders = regent.queue<{ total: number; city: string }>(`${shop}.orders`);
const mail = regent.queue<string>(`${shop}.mail`);
const payments = regent.queue<number>(`${shop}.payments`);
const reports = regent.queue<string>(`${shop}.reports`);
await orders.declare({ retryDelay: "10ms" });
await mail.declare({ ordered: false, retryLimit: 1, retryDelay: 10 });
await mail.declare({ retryBackoff: 2 });
await payments.declare({ ordered: false, retryDelay: "10ms" });

const results: PushResult[] = await orders.pushMany(
  ["ann", "bob"].flatMap((name) =>
    [1, 2, 3].map((n) => ({ data: { total: n, city: "Köln" }, partition: name, id: `${name}-${n}`, headers: { type: "order" } })),
  ),
);
results.push(await orders.push({ total: 1, city: "Köln" }, { partition: "ann", id: "ann-1" }));
results.push(...(await Promise.all(["flaky", "broken", "later", "invalid"].map((name) => mail.push(name, { id: name })))));
results.push(await mail.push("delayed", { id: "delayed", delayMs: 200 }));
const generatedId = (await reports.push("slow")).id;

const connection = new pg.Client(process.env.DATABASE_URL);
await connection.connect();
await connection.query("BEGIN");
await payments.push(1, { id: "rolled-back", connection });
await connection.query("ROLLBACK; BEGIN");
results.push(await payments.push(2, { id: "committed", partition: "ann", headers: { by: "sql" }, connection }));
await connection.query("COMMIT");
await connection.end();

for (const name of ["yearly", "dropped"]) {
  await reports.schedule(name, "0 0 29 2 *", "report", { timeZone: "Europe/Paris", partition: "ann", headers: { by: "cron" } });
}
await reports.unschedule("dropped");

let refusal: number | undefined;
try {
  await mail.declare({ leaseTime: "soon" });
} catch (error) {
  if (!(error instanceof RequestError)) throw error;
  refusal = error.status;
}

const { options } = await regent.request<{ options: QueueOptions }>("GET", `/api/v1/resources/queues/${mail.name}`);
console.log(JSON.stringify({ pushes: results.map(({ id, status }) => [id, status]), generatedId, refusal, options }));
