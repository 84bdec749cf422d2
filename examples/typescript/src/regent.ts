// A small client for the Regent message broker, typed by the broker's /openapi.json.
// Each call retries temporary failures until its `giveUp` signal is aborted.
// That signal never interrupts a request in flight, because the response may carry a lease.
import { setTimeout as sleep } from "node:timers/promises";
import createClient from "openapi-fetch";
import type { components, paths } from "./openapi.js";

export type Item = components["schemas"]["PushItem"];
export type Message = components["schemas"]["Message"];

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
  const batch = await retry(giveUp, () =>
    send(
      api.GET("/api/v1/pop/queue/{queue}", {
        params: { path: { queue }, query: { consumerGroup, subscriptionMode: "all", batch: 10, leaseSeconds, wait: true, timeout: 5000 } },
      }),
    ),
  );
  return batch?.messages ?? [];
}

/** Reports the outcome of a message. Throws if the broker rejects the ack. */
export function ack(message: Message, status: "completed" | "failed" | "retry", giveUp: AbortSignal, error?: string) {
  const { consumerGroup, transactionId, partitionId, leaseId } = message;
  return retry(giveUp, async () => {
    const results = await send(api.POST("/api/v1/ack", { body: { consumerGroup, transactionId, partitionId, leaseId, status, error } }));
    if (results?.[0]?.success) return;
    const reason = results?.[0]?.error;
    const isTemporary = reason === "pool" || reason?.startsWith("ack flush failed");
    throw isTemporary ? new TemporaryError(`ack rejected: ${reason}`) : new Error(`ack rejected: ${reason}`);
  });
}

/** Renews a lease. Throws if the lease has already ended. */
export async function extend(leaseId: string, seconds: number, giveUp: AbortSignal) {
  const result = await retry(giveUp, () =>
    send(api.POST("/api/v1/lease/{lease}/extend", { params: { path: { lease: leaseId } }, body: { seconds } })),
  );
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
