// Bills orders until it receives SIGINT or SIGTERM.
import { setTimeout as sleep } from "node:timers/promises";
import { DeadLetter, type Job } from "regent-client";
import { orders, type Order } from "./orders.js";

/** It must be idempotent, because a job runs again if its worker dies. */
async function bill({ data: order, signal }: Job<Order>) {
  if (order.total <= 0) throw new DeadLetter("the total must be positive");
  await sleep((order.workSeconds ?? 0) * 1000, null, { signal });
  console.log("billed", order.id);
}

await orders.work(bill, { group: "billing", concurrency: 10 });
