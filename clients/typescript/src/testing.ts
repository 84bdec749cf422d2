// Helps to test handlers and producers without a broker.
import { randomUUID } from "node:crypto";
import { unwrapBytes } from "./bytes.js";
import type { Regent } from "./client.js";
import type { BatchJob, DeliveredJob } from "./job.js";
import { decode, encode } from "./json.js";
import { checkOptions } from "./known-options.js";
import { visibleHeaders, WAIT_HEADER, type Message, type MessageOptions } from "./message.js";
import { outboxes, recorders } from "./outbox.js";

export interface CapturedPush extends MessageOptions {
  queue: string;
  id: string;
  partition?: string;
  headers?: Record<string, string>;
  key?: string;
  /** The payload as a worker would receive it. */
  data: unknown;
}

export interface Capture {
  readonly pushed: CapturedPush[];
  readonly cancelled: { queue: string; key: string }[];
  /** Ends the capture. */
  readonly restore: () => void;
}

export interface TestJob<T> extends BatchJob<T> {
  /** Whether the handler has called `ack` or `ackAndPush`. */
  acknowledged: boolean;
  /** The error that the handler has passed to `fail`. */
  error: unknown;
}

/** Creates a job to call a handler with. `capturePushes` sees the messages of its `ackAndPush`. */
export function makeJob<T>(data: T, fields: Partial<Omit<DeliveredJob, "data" | "ack" | "ackAndPush">> = {}): TestJob<T> {
  const defaults = {
    id: randomUUID(),
    queue: "test",
    partition: "Default",
    headers: {},
    attempt: 1,
    failures: 0,
    isLastAttempt: false,
    deadLettersBefore: 0,
    createdAt: new Date(),
    signal: new AbortController().signal,
  };
  checkOptions("makeJob", fields, Object.keys(defaults));
  const job: TestJob<T> = {
    data,
    ...defaults,
    ...Object.fromEntries(Object.entries<unknown>(fields).filter(([, value]) => value !== undefined)),
    acknowledged: false,
    error: undefined,
    ack: () => job.ackAndPush(),
    ackAndPush: (...messages) =>
      new Promise((resolve) => {
        for (const message of messages) recorders.get(message)?.push([message]);
        job.acknowledged = true;
        resolve();
      }),
    fail: (error) => void (job.error = error),
  };
  return job;
}

/**
 * Records the client's pushes and cancellations instead of sending them, even if their transaction rolls back.
 * `declare`, `setFilter`, `schedule` and `unschedule` do nothing meanwhile.
 */
export function capturePushes(regent: Regent): Capture {
  const outbox = outboxes.get(regent);
  if (!outbox) throw new TypeError("capturePushes needs the Regent client");
  const previous = outbox.recorder;
  const capture: Capture = { pushed: [], cancelled: [], restore: () => void (outbox.recorder = previous) };
  outbox.recorder = {
    push: (messages) => messages.map(captured).forEach((push) => capture.pushed.push(push)),
    cancel: (queue, key) => capture.cancelled.push({ queue, key }),
  };
  return capture;
}

function captured({ queue, transactionId: id, payload, deliverAt, ...others }: Message): CapturedPush {
  const visible = visibleHeaders(others.headers);
  const headers = visible === others.headers || Object.keys(visible ?? {}).length > 0 ? visible : undefined;
  const waitForEarlier = others.headers?.[WAIT_HEADER] ? true : undefined;
  const options = Object.entries({ ...others, headers, waitForEarlier, runAt: deliverAt && new Date(deliverAt) });
  const data = unwrapBytes(decode(encode(payload)), others.headers);
  return { queue, id, data, ...Object.fromEntries(options.filter(([, value]) => value !== undefined)) };
}
