// Pushes a JSON array of orders from standard input. It is safe to run it again with the same orders.
import { json } from "node:stream/consumers";
import { parseOrder } from "./order.js";
import { push, type Item } from "./regent.js";

const input = await json(process.stdin);
if (!Array.isArray(input)) throw new Error("expected a JSON array of orders");

// One partition per customer keeps each customer's orders in sequence.
const items = input
  .map(parseOrder)
  .map((order): Item => ({ queue: "orders", partition: order.customer, transactionId: order.id, payload: order }));

for (const result of await push(items, AbortSignal.timeout(120_000))) {
  console.log(result.transaction_id, result.status);
}
