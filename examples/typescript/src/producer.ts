// Pushes a JSON array of orders from standard input. It is safe to run it again with the same orders.
import { json } from "node:stream/consumers";
import { orders, type Order } from "./orders.js";

const input = (await json(process.stdin)) as Order[];
// One partition per customer keeps each customer's orders in sequence.
const results = await orders.pushMany(input.map((order) => ({ data: order, id: order.id, partition: order.customer })));
for (const { id, status } of results) console.log(id, status);
