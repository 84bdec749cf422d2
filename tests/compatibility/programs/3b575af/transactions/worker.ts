// A worker for the TypeScript client of release 0.8.0. It acknowledges each batch in its own transaction. Never change it.
import postgres from "postgres";
import { Regent, type BatchJob } from "regent-client";

const shop = process.env.SHOP!;
const sql = postgres(process.env.DATABASE_URL!);
const regent = new Regent({ url: process.env.REGENT_URL, timeoutMs: 120_000 });

async function credit(jobs: BatchJob<number>[]) {
  await sql.begin(async (tx) => {
    for (const job of jobs) await tx`INSERT INTO clicks VALUES (${shop}, ${job.data})`;
    await regent.ackBatch(jobs, tx);
  });
}

await regent.queue<number>(`${shop}-credits`).workBatch(credit, { group: "ledger", size: 3, untilEmpty: true });
await sql.end();
