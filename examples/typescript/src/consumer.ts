// Bills orders until it receives SIGINT or SIGTERM.
import { setTimeout as sleep } from "node:timers/promises";
import { parseOrder } from "./order.js";
import { ack, extend, pop, type Message } from "./regent.js";

const LEASE_SECONDS = 30;
const LEASE_MS = LEASE_SECONDS * 1000;

/** The application's work. It must be idempotent, because a message can be delivered more than once. */
async function bill(message: Message, leaseEnded: AbortSignal) {
  const order = parseOrder(message.data);
  if (order.total <= 0) throw new Error("the total must be positive");
  await sleep(order.workSeconds * 1000, null, { signal: leaseEnded });
  console.log("billed", message.transactionId);
}

/** Handles a batch in order. The broker redelivers every message that is not completed here. */
async function processBatch(batch: Message[], leaseId: string, stopping: AbortSignal) {
  const lease = new AbortController();
  void keepLease(leaseId, lease);
  try {
    for (const message of batch) {
      // This releases the rest of the batch immediately, and does not count as a failure.
      if (stopping.aborted) return await ack(message, "retry", AbortSignal.timeout(LEASE_MS));
      try {
        await bill(message, lease.signal);
      } catch (error) {
        // A failure ends the lease. The broker redelivers this message and those after it.
        if (!lease.signal.aborted) await ack(message, "failed", AbortSignal.timeout(LEASE_MS), String(error));
        return;
      }
      await ack(message, "completed", AbortSignal.timeout(LEASE_MS));
    }
  } catch (error) {
    console.error(`batch abandoned: ${error}`);
  } finally {
    lease.abort();
  }
}

/** Extends the lease until the batch is finished or an extension fails. */
async function keepLease(leaseId: string, lease: AbortController) {
  try {
    for (;;) {
      await sleep(LEASE_MS / 3, null, { signal: lease.signal });
      // Retrying is pointless once the rest of the lease has run out.
      await extend(leaseId, LEASE_SECONDS, AbortSignal.timeout(Math.floor((LEASE_MS * 2) / 3)));
    }
  } catch (error) {
    if (!lease.signal.aborted) console.error(`lease lost: ${error}`);
    lease.abort();
  }
}

const stop = new AbortController();
process.on("SIGINT", () => stop.abort());
process.on("SIGTERM", () => stop.abort());

try {
  while (!stop.signal.aborted) {
    const batch = await pop("orders", "billing", LEASE_SECONDS, stop.signal);
    if (batch[0]) await processBatch(batch, batch[0].leaseId, stop.signal);
  }
} catch (error) {
  if (!stop.signal.aborted) throw error;
}
