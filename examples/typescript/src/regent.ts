// A small client for the Regent message broker, typed by the broker's /openapi.json.
// Each call retries temporary failures until its `giveUp` signal is aborted.
// That signal never interrupts a request in flight, because the response may carry a lease.
import { setTimeout as sleep } from "node:timers/promises";
import createClient from "openapi-fetch";
import type { components, operations, paths } from "./openapi.js";

// Requests below have explicit types, because openapi-fetch alone would accept a misspelled optional field.
type Schemas = components["schemas"];
type PopQuery = operations["getV1PopQueueQueue"]["parameters"]["query"];
export type Item = Schemas["PushItem"];
export type Message = Schemas["Message"];

/** A failure after which the request can be sent again. */
class TemporaryError extends Error {
  constructor(
    message: string,
    readonly retryAfterSeconds = 0,
  ) {
    super(message);
  }
}

const api = createClient<paths>({
  baseUrl: process.env.REGENT_URL || "http://127.0.0.1:6632",
  headers: process.env.REGENT_TOKEN ? { Authorization: `Bearer ${process.env.REGENT_TOKEN}` } : {},
  fetch: (request) => fetch(request, { signal: AbortSignal.timeout(20_000) }),
});

/** Stores the items and returns the status of each: queued, duplicate or buffered. Their `transactionId` makes retries safe. */
export function push(items: Item[], giveUp: AbortSignal) {
  return retry(giveUp, async () => {
    const results = (await send(api.POST("/api/v1/push", { body: { items } }))) ?? [];
    // HTTP 201 does not mean stored. When the request is repeated, the stored items are duplicates.
    const failed = results.find((result) => result.status === "failed");
    if (failed) throw new TemporaryError(`push failed: ${failed.error}`);
    return results;
  });
}

/** Waits up to five seconds for messages. All of them come from one partition and share one lease. */
export async function pop(queue: string, consumerGroup: string, leaseSeconds: number, giveUp: AbortSignal): Promise<Message[]> {
  const query: PopQuery = { consumerGroup, subscriptionMode: "all", batch: 10, leaseSeconds, wait: true, timeout: 5000 };
  const batch = await retry(giveUp, () => send(api.GET("/api/v1/pop/queue/{queue}", { params: { path: { queue }, query } })));
  return batch?.messages ?? [];
}

/** Reports the outcome of a message. Throws if the broker rejects the ack. */
export function ack(message: Message, status: "completed" | "failed" | "retry", giveUp: AbortSignal, error?: string) {
  const { consumerGroup, transactionId, partitionId, leaseId } = message;
  const body: Schemas["AckRequest"] = { consumerGroup, transactionId, partitionId, leaseId, status, error };
  return retry(giveUp, async () => {
    const results = await send(api.POST("/api/v1/ack", { body }));
    if (results?.[0]?.success) return;
    const reason = results?.[0]?.error;
    const isTemporary = reason === "pool" || reason?.startsWith("ack flush failed");
    throw isTemporary ? new TemporaryError(`ack rejected: ${reason}`) : new Error(`ack rejected: ${reason}`);
  });
}

/** Renews a lease. Throws if the lease has already ended. */
export async function extend(lease: string, seconds: number, giveUp: AbortSignal) {
  const body: Schemas["ExtendLeaseRequest"] = { seconds };
  const result = await retry(giveUp, () => send(api.POST("/api/v1/lease/{lease}/extend", { params: { path: { lease } }, body })));
  if (!result?.success) throw new Error("the lease has ended");
}

async function retry<T>(giveUp: AbortSignal, attempt: () => Promise<T>): Promise<T> {
  for (let backoffMs = 200; ; backoffMs = Math.min(backoffMs * 2, 5000)) {
    try {
      return await attempt();
    } catch (error) {
      if (!(error instanceof TemporaryError)) throw error;
      console.error(`retrying: ${error.message}`);
      await sleep(error.retryAfterSeconds * 1000 + Math.random() * backoffMs, null, { signal: giveUp }).catch(() => Promise.reject(error));
    }
  }
}

/** Returns the body of a successful response, or undefined for 204. */
async function send<T>(request: Promise<{ data?: T; error?: unknown; response: Response }>): Promise<T | undefined> {
  const { data, error, response } = await request.catch((cause: unknown) => {
    throw new TemporaryError(String(cause));
  });
  if (response.ok) return data;
  const text = `HTTP ${response.status}: ${JSON.stringify(error)}`;
  if (response.status === 429 || response.status >= 500) throw new TemporaryError(text, Number(response.headers.get("Retry-After")) || 0);
  throw new Error(text);
}
