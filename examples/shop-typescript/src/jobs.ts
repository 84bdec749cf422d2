import { eq, sum } from "drizzle-orm";
import { DeadLetter, type Job } from "regent-client";
import { db, orderTable, salesTable, type Order } from "./database.js";
import { mail, type Mail } from "./queues.js";

const WEEK_MS = 7 * 86_400_000;

/** The payment, the receipt and the ack commit together, so each order is billed once. */
export async function bill(job: Job<Order>): Promise<void> {
  const { id, email } = job.data;
  await db.transaction(async (tx) => {
    await tx.update(orderTable).set({ paid: true }).where(eq(orderTable.id, id));
    await mail.push({ to: email, subject: `Receipt for order ${id}`, followUp: "How did we do?" }, { connection: tx });
    await job.ack(tx);
  });
}

export async function recordSales(jobs: Job<Order>[]): Promise<void> {
  const rows = jobs.map(({ data: { id, cents } }) => ({ id, cents }));
  await db.insert(salesTable).values(rows).onConflictDoNothing();
}

export async function report(job: Job<{ to: string }>): Promise<void> {
  const [sales] = await db.select({ cents: sum(salesTable.cents) }).from(salesTable);
  await job.ackAndPush(mail.message({ to: job.data.to, subject: `Sales so far: ${sales?.cents ?? 0} cents` }));
}

export async function send({ data: { to, subject, followUp } }: Job<Mail>): Promise<void> {
  if (!to.includes("@")) throw new DeadLetter(`${to} is not an address`);
  // The key leaves a customer with one follow-up, a week after the latest order.
  if (followUp) await mail.push({ to, subject: followUp }, { key: `follow-up/${to}`, delayMs: WEEK_MS });
  console.log(`mail to ${to}: ${subject}`);
}
