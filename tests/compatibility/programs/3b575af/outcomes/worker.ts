// A worker for the TypeScript client of release 0.8.0. It prints how its jobs have ended. Never change it.
import { DeadLetter, Regent, RetryLater, type BatchJob, type DeliveredJob, type JobStatus, type WorkEnd } from "regent-client";

const shop = process.env.SHOP!;
const regent = new Regent({ url: process.env.REGENT_URL, timeoutMs: 120_000 });
const halved = regent.queue<number>(`${shop}-halved`);
const whole = regent.queue<number>(`${shop}-whole`);
const calls = regent.queue<number>(`${shop}-calls`);
const invoices = regent.queue<Date, string>(`${shop}-invoices`, (day) => new Date(String(day)));
const stop = new AbortController();
const lastAttempts: unknown[] = [];
const called: string[] = [];
const billed: object[] = [];

function insert(jobs: BatchJob<number>[]) {
  if (!jobs.some((job) => job.data === 3)) return;
  if (jobs.length === 1) lastAttempts.push(jobs[0].isLastAttempt);
  throw new Error("bad row");
}

function refuse(jobs: BatchJob<number>[]) {
  if (jobs.some((job) => job.data === 3)) throw new DeadLetter("bad batch");
}

function call(job: DeliveredJob<number>) {
  called.push(job.id);
  if (job.partition === "ann") throw new RetryLater(3_600_000, { wholePartition: true });
}

function bill({ id, partition, headers, data }: DeliveredJob<Date>) {
  billed.push({ id, partition, headers, year: data.getUTCFullYear() });
  stop.abort();
}

async function outcome(status: Promise<JobStatus | null>) {
  const [{ state, lastError, waitsFor }] = (await status)!.groups;
  return [state, lastError, waitsFor];
}

const ends: WorkEnd[] = [
  await halved.workBatch(insert, { size: 4, waitMs: 5000, retryDelaysMs: [], untilEmpty: true }),
  await whole.workBatch(refuse, { size: 4, waitMs: 5000, halve: false, untilEmpty: true }),
  await calls.work(call, { untilEmpty: true }),
  await invoices.work(bill, { signal: stop.signal }),
];
const outcomes = {
  halved: await Promise.all(["1", "2", "3", "4"].map((n) => outcome(halved.status(n)))),
  whole: await Promise.all(["1", "2", "3", "4"].map((n) => outcome(whole.status(n)))),
  calls: await Promise.all(["ann-2", "bob-1"].map((id) => outcome(calls.status(id, { partition: id.slice(0, 3) })))),
};
console.log(JSON.stringify({ ends, outcomes, lastAttempts, called, billed }));
