// Places an order, as a web request would. Arguments: an email address and a price in cents.
import { db, orderTable } from "./database.js";
import { orders } from "./queues.js";
import { tracer } from "./tracing.js";

async function placeOrder(email: string, cents: number): Promise<void> {
  await db.transaction(async (tx) => {
    const [order] = await tx.insert(orderTable).values({ email, cents }).returning();
    if (order) await orders.push(order, { partition: email, connection: tx });
  });
}

const [email = "ann@example.com", cents = "1999"] = process.argv.slice(2);
await tracer.startActiveSpan("place order", (span) => placeOrder(email, Number(cents)).finally(() => span.end()));
