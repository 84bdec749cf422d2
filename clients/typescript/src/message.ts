import { randomUUID } from "node:crypto";

export interface MessageOptions {
  /** On an ordered queue, the messages of one partition run one after another. */
  partition?: string;
  /** A partition stores each id once within the queue's deduplication window. Default: a new UUID. */
  id?: string;
  headers?: Record<string, string>;
  delayMs?: number;
}

/** A message that is ready to be pushed. Create it with `queue.message`. */
export interface Message<T = unknown> {
  readonly queue: string;
  readonly transactionId: string;
  readonly payload: T;
  readonly partition?: string;
  readonly headers?: Record<string, string>;
  readonly delayMs?: number;
}

export interface PushResult {
  id: string;
  /** A `buffered` message is on the broker's disk until the database returns. A `staged` one commits with your transaction. */
  status: "queued" | "duplicate" | "buffered" | "staged";
}

export function createMessage<T>(queue: string, payload: T, { id, partition, headers, delayMs }: MessageOptions): Message<T> {
  if (payload === undefined) throw new TypeError("data must be a JSON value, not undefined");
  // JSON would turn NaN into null, and the message would not wait.
  if (delayMs !== undefined && !Number.isFinite(delayMs)) throw new RangeError(`delayMs must be a number, not ${delayMs}`);
  return { queue, transactionId: id || uuidV7(), payload, partition, headers, delayMs: delayMs && delayMs > 0 ? delayMs : undefined };
}

let prefix = { time: 0, text: "" };

/** The broker deduplicates ids most cheaply if they contain their creation time. */
function uuidV7(): string {
  const time = Date.now();
  if (time !== prefix.time) {
    const hex = time.toString(16).padStart(12, "0");
    prefix = { time, text: `${hex.slice(0, 8)}-${hex.slice(8)}-7` };
  }
  return prefix.text + randomUUID().slice(15);
}
