// A producer for the TypeScript client of release 0.8.0. Never change it.
import { createRequire } from "node:module";
import pg from "pg";
import { capturePushes, makeJob } from "regent-client/testing";

const { Regent } = createRequire(import.meta.url)("regent-client") as typeof import("regent-client");

const DAY_MS = 86_400_000;
const shop = process.env.SHOP!;
const regent = new Regent({ url: process.env.REGENT_URL, messageHeaders: () => ({ trace: shop }), timeoutMs: 120_000 });
const urgent = regent.queue<string>(`${shop}-mail.urgent`);
const bulk = regent.queue<string>(`${shop}-mail.bulk`);
const hooks = regent.queue<number>(`${shop}-hooks`);
const exportJobs = regent.queue<string>(`${shop}-exports`);
const changes = regent.queue<bigint>(`${shop}-changes`);
const clicks = regent.queue<number>(`${shop}-clicks`);
const reports = regent.queue<string>(`${shop}-reports`);
const reminders = regent.queue<string>(`${shop}-reminders`);
await bulk.declare({ ordered: false });
await urgent.declare({ ordered: false, priority: 10 });
await hooks.declare({ ordered: false, maxConcurrencyPerPartition: 2, maxRatePerPartition: 0.001 });
await exportJobs.declare({ ordered: false, retryLimit: 1 });
await reports.declare({ retryLimit: 0 });

await bulk.push("newsletter", { id: "newsletter" });
await urgent.push("reset", { id: "reset" });
await hooks.pushMany([
  { data: 1, partition: "ann", id: "ann-1" },
  { data: 2, partition: "ann", id: "ann-2" },
  { data: 1, partition: "bob", id: "bob-1" },
]);
await changes.push(1n, { partition: "product", id: "older" });
await changes.push(2n ** 63n - 1n, { partition: "product", id: "newest" });
await clicks.pushMany([1, 2, 3].map((n) => ({ data: n, id: `click-${n}` })));
await reports.push("endless", { id: "endless" });

for (const key of ["trial", "dropped", "dropped-in-sql"]) await reminders.push("tomorrow", { delayMs: DAY_MS, key });
await reminders.push("next month", { id: "replacement", runAt: new Date(Date.now() + 30 * DAY_MS), key: "trial" });
await reminders.cancel("dropped");
await reminders.schedule("yearly", "0 0 29 2 *", "summary", { waitForEarlier: true });

const connection = new pg.Client(process.env.DATABASE_URL);
await connection.connect();
await connection.query("BEGIN");
await reminders.cancel("dropped-in-sql", { connection });
await exportJobs.push("page", { partition: "run", id: "page", connection });
await exportJobs.push("zip", { partition: "run", id: "zip", waitForEarlier: true, connection });
await connection.query("COMMIT");
await connection.end();

const capture = capturePushes(regent);
const job = makeJob("attempt", { attempt: 2, partition: "ann" });
await job.ackAndPush(reminders.message(`${job.data} ${job.attempt}`, { partition: job.partition, waitForEarlier: true }));
await reminders.cancel("trial");
capture.restore();
const pushed = capture.pushed.map(({ queue, data, partition, waitForEarlier }) => ({ queue, data, partition, waitForEarlier }));
console.log(JSON.stringify({ pushed, cancelled: capture.cancelled.map(({ queue, key }) => [queue, key]) }));
