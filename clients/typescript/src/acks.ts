import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { jsonArray } from "./batcher.js";
import { DeadLetter, RetryLater, UnavailableError } from "./errors.js";
import type { Http } from "./http.js";
import type { Delivery, Lane } from "./lease.js";

/** What became of a job that was not completed. */
export interface Nack {
  status: "failed" | "retry" | "dlq";
  error?: string;
  delayMs?: number;
}

export interface Ack {
  json: string;
  lane: Lane;
}

export const HAND_BACK: Nack = { status: "retry" };
const TRANSIENT = /^(pool|ack flush failed)/;
const RETRY_INTERVAL_MS = 500;
const ERROR_LENGTH_MAX = 2000;

export function nackFor(thrown: unknown): Nack {
  if (thrown instanceof RetryLater) return { status: "retry", delayMs: Math.ceil(thrown.delayMs) };
  const text = thrown instanceof Error ? `${thrown.name}: ${thrown.message}` : inspect(thrown);
  // PostgreSQL cannot store NUL or half of a surrogate pair.
  const error = text.slice(0, ERROR_LENGTH_MAX).replaceAll("\0", "").toWellFormed();
  return { status: thrown instanceof DeadLetter ? "dlq" : "failed", error };
}

export function createAck(lane: Lane, { transactionId, partitionId, leaseId }: Delivery, nack?: Nack): Ack {
  const outcome = nack ? `,${JSON.stringify({ ...nack, keepLease: true }).slice(1, -1)}` : "";
  return { lane, json: `{"transactionId":${JSON.stringify(transactionId)},"partitionId":"${partitionId}","leaseId":"${leaseId}"${outcome}}` };
}

/** Sends acks, and repeats those that failed for a transient reason. Marks the lanes of rejected acks as lost. */
export async function sendAcks(http: Http, group: string, acks: Ack[], totalMs: number, signal: AbortSignal): Promise<void> {
  const deadline = performance.now() + totalMs;
  for (;;) {
    const body = `{"consumerGroup":${JSON.stringify(group)},"acknowledgments":${jsonArray(acks)}}`;
    const results = await http.send<{ error: string | null }[]>("POST", "/api/v1/ack/batch", body, { totalMs, signal });
    const again: Ack[] = [];
    const rejections = new Set<string>();
    acks.forEach((ack, index) => {
      const error = results[index]?.error;
      if (error && TRANSIENT.test(error)) {
        again.push(ack);
      } else if (error) {
        ack.lane.lost = true;
        rejections.add(error);
      }
    });
    if (rejections.size > 0) http.warn(`acks were rejected, so their jobs may run again: ${[...rejections].slice(0, 3).join("; ")}`);
    if (again.length === 0) return;
    if (performance.now() > deadline) throw new UnavailableError("the broker could not store acks, so their jobs will run again");
    acks = again;
    await sleep(RETRY_INTERVAL_MS, undefined, { signal });
  }
}
