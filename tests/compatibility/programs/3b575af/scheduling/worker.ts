// A worker for the TypeScript client of release 0.8.0. It prints each run of a job. Never change it.
import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import postgres from "postgres";
import { DeadLetter, Regent, type Around, type BatchJob, type DeliveredJob } from "regent-client";

const shop = process.env.SHOP!;
const sql = postgres(process.env.DATABASE_URL!);
const regent = new Regent({ url: process.env.REGENT_URL, timeoutMs: 120_000 });
const hooks = regent.queue<number>(`${shop}-hooks`);
const exportJobs = regent.queue<string>(`${shop}-exports`);
const changes = regent.queue<bigint>(`${shop}-changes`);
const clicks = regent.queue<number>(`${shop}-clicks`);
const reports = regent.queue<string>(`${shop}-reports`);

const around: Around<DeliveredJob | DeliveredJob[]> = (work, run) => {
  for (const { queue, id, data, headers, failures, deadLettersBefore } of [work].flat()) {
    writeSync(1, `${JSON.stringify({ queue, id, data: String(data), headers, failures, deadLettersBefore })}\n`);
  }
  return run();
};

function succeed() {}

function exportPage(job: DeliveredJob<string>) {
  if (job.data === "page") throw new Error("unreadable");
}

async function count(jobs: BatchJob<number>[]) {
  await sql.begin(async (connection) => {
    for (const job of jobs) {
      if (job.data === 3) {
        job.fail(new DeadLetter("a robot"));
      } else {
        await connection`INSERT INTO clicks VALUES (${shop}, ${job.data})`;
        await job.ack(connection);
      }
    }
  });
}

async function report(job: DeliveredJob<string>) {
  await sleep(3_600_000, undefined, { signal: job.signal });
}

const common = { around, untilEmpty: true };
await regent.namespace<string>(`${shop}-mail`).work(succeed, common);
await clicks.workBatch(count, { size: 3, waitMs: 1000, ...common });
await regent.work([
  hooks.worker(succeed, { concurrency: 4, maxDeliveries: 3, ...common }),
  exportJobs.worker(exportPage, { concurrency: 4, retryDelaysMs: [], ...common }),
  changes.batchWorker(succeed, { group: "search", newestOnly: true, ...common }),
  reports.worker(report, { timeoutSeconds: 1, ...common }),
]);
await sql.end();
