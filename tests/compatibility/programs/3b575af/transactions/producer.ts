// A producer for the TypeScript client of release 0.8.0. Never change it.
import postgres from "postgres";
import { Regent } from "regent-client";

const sql = postgres(process.env.DATABASE_URL!);
const regent = new Regent({ url: process.env.REGENT_URL, timeoutMs: 120_000 });
const credits = regent.queue<number>(`${process.env.SHOP}-credits`);

await credits.declare({ retryLimit: 5 });
for (const n of [1, 2, 3, 4]) await credits.push(n, { partition: `p${n % 2}`, id: String(n) });
await sql.begin((tx) => credits.push(5, { partition: "p1", id: "5", connection: tx }));
const rollback = new Error("rolled back");
await sql
  .begin(async (tx) => {
    await credits.push(6, { partition: "p0", id: "6", connection: tx });
    throw rollback;
  })
  .catch((error: unknown) => {
    if (error !== rollback) throw error;
  });
await sql.end();
