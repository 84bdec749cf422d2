// A worker for the TypeScript client of release 0.8.0. It prints each run of a job. Never change it.
import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import postgres from "postgres";
import { DeadLetter, Regent, RetryLater, type Job } from "regent-client";

interface Order {
  total: number;
  city: string;
}

const shop = process.env.SHOP!;
const sql = postgres(process.env.DATABASE_URL!);
const regent = new Regent({ url: [process.env.REGENT_URL!], logger: console });
const orders = regent.queue<Order>(`${shop}.orders`);
const mail = regent.queue<string>(`${shop}.mail`);
const payments = regent.queue(`${shop}.payments`, Number);
const reports = regent.queue<string>(`${shop}.reports`);
const receipts = regent.queue<number>(`${shop}.receipts`);
const runs = new Map<string, number>();

/** Returns the number of this run. */
function begin(handler: string, { id, partition, data, headers, attempt, createdAt }: Job): number {
  writeSync(1, `${JSON.stringify({ handler, id, partition, data, headers, attempt, createdAt: createdAt.getTime() / 1000 })}\n`);
  const run = (runs.get(`${handler} ${id}`) ?? 0) + 1;
  runs.set(`${handler} ${id}`, run);
  return run;
}

async function bill(job: Job<Order>) {
  if (begin("bill", job) === 1 && job.id === "ann-2") throw new Error("card declined");
  await job.ackAndPush(receipts.message(job.data.total, { partition: job.partition, id: job.id }));
}

function send(job: Job<string>) {
  const run = begin("send", job);
  if (job.data === "broken" || (job.data === "flaky" && run === 1)) throw new Error("mailbox full");
  if (job.data === "later" && run <= 2) throw new RetryLater(10);
  if (job.data === "invalid") throw new DeadLetter("no such address");
}

async function pay(job: Job<number>) {
  const run = begin("pay", job);
  await sql.begin(async (connection) => {
    await connection`INSERT INTO payments VALUES (${shop}, ${run})`;
    await receipts.push(job.data, { partition: "payments", id: `payment-${run}`, connection });
    await job.ack(connection);
    if (run === 1) throw new Error("rolled back");
  });
}

async function report(job: Job<string>) {
  begin("report", job);
  while (!existsSync(process.env.REPORT!)) await sleep(100, undefined, { signal: job.signal });
}

const stop = new AbortController();
await Promise.all([
  orders.work(bill, { group: "billing", concurrency: 2, shutdownSeconds: 60 }).finally(() => stop.abort()),
  orders.work((job) => begin("audit", job), { group: "audit", start: "all", signal: stop.signal }),
  orders.work((job) => begin("welcome", job), { group: "latecomers", start: "new" }),
  mail.work(send, { concurrency: 4 }),
  payments.work(pay, { group: "billing" }),
  reports.work(report, { group: "reports", leaseSeconds: 24 }),
]);
await sql.end();
