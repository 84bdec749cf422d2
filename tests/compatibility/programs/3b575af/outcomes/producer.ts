// A producer for the TypeScript client of release 0.8.0. Never change it.
import http from "node:http";
import pg from "pg";
import { Regent, TransactionError, type JobStatus } from "regent-client";
import { makeJob } from "regent-client/testing";

/** The client turns a number into text, but its types accept only strings. */
const untyped = (value: number) => value as unknown as string;

const shop = process.env.SHOP!;
const agent = new http.Agent({ keepAlive: true });
const regent = new Regent({ url: process.env.REGENT_URL, requireTransaction: true, agent, timeoutMs: 120_000 });
const calls = regent.queue<number>(`${shop}-calls`);
const reminders = regent.queue<string>(`${shop}-reminders`);
const invoices = regent.queue<Date, string>(`${shop}-invoices`, (day) => new Date(String(day)));
for (const name of ["halved", "whole"]) {
  const queue = regent.queue<number>(`${shop}-${name}`);
  await queue.declare({ ordered: false, retryLimit: 1 });
  await queue.pushMany([1, 2, 3, 4].map((n) => ({ data: n, id: String(n) })));
}
await calls.declare({ ordered: false, maxRatePerPartition: "6000/min", deadLetterRetentionSeconds: "forever" });
await calls.pushMany([
  { data: 1, partition: "ann", id: "ann-1" },
  { data: 2, partition: "ann", id: "ann-2" },
  { data: 1, partition: "bob", id: "bob-1" },
]);
await reminders.push("tomorrow", { id: "reminder", delayMs: 86_400_000, key: untyped(7) });

const client = new pg.Client(process.env.DATABASE_URL);
await client.connect();
let refusal: string | undefined;
try {
  await invoices.push("2027-01-01", { partition: untyped(42), id: "outside", connection: client });
} catch (error) {
  if (!(error instanceof TransactionError)) throw error;
  refusal = error.reason;
}
await client.query("BEGIN");
const adapter = { query: (text: string, values: string[]) => client.query(text, values) };
await invoices.push("2028-02-29", { partition: untyped(42), id: untyped(0), headers: { "X-Customer": untyped(42) }, connection: adapter });
await client.query("COMMIT");
await client.end();

const delayed: JobStatus | null = await reminders.status("reminder");
const printed = { refusal, key: delayed!.key, deliverAt: delayed!.deliverAt!.getTime() / 1000, unknown: await reminders.status("unknown") };
console.log(JSON.stringify({ ...printed, isLastAttempt: makeJob("test", { isLastAttempt: true }).isLastAttempt }));
agent.destroy();
