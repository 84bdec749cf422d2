import { randomUUIDv7 } from "node:crypto";
import { types } from "node:util";
import { encodingHeaderIn, wrapBytes } from "./bytes.js";
import type { Http } from "./http.js";
import { flag, optionalText, text, textHeaders, type Name } from "./values.js";

export interface MessageOptions {
  /** On an ordered queue, the messages of one partition run one after another. */
  partition?: Name;
  /** A partition stores each id once within the queue's deduplication window. Default: a new UUID. */
  id?: Name;
  headers?: Record<string, string | number>;
  delayMs?: number;
  /** Delays the job until this time, instead of by `delayMs`. */
  runAt?: Date;
  /** Names a delayed job within its queue. Until it is due, a push with the same key replaces it, and `queue.cancel` removes it. */
  key?: Name;
  /** Runs the job only when its group has finished all earlier jobs of its partition. See `job.deadLettersBefore`. */
  waitForEarlier?: boolean;
}

/** A message that is ready to be pushed. Create it with `queue.message`. */
export interface Message<T = unknown> {
  readonly queue: string;
  readonly transactionId: string;
  /** Bytes have been replaced by their text in base64. */
  readonly payload: T;
  readonly partition?: string;
  readonly headers?: Record<string, string>;
  readonly delayMs?: number;
  /** `runAt` in ISO 8601. */
  readonly deliverAt?: string;
  readonly key?: string;
}

/** The client of each message that `queue.message` has returned. */
export const senders = new WeakMap<object, Http>();

export const ORIGINAL_ID_HEADER = "queen-original-transaction-id";
export const WAIT_HEADER = "queen-wait";
/** The broker refuses these in a push, so a handler that passes `job.headers` on would fail for jobs from a replay or from SQS. */
const BROKER_HEADERS = [ORIGINAL_ID_HEADER, "queen-only-group", "queen-send"];
export const MESSAGE_OPTIONS = [
  "partition",
  "id",
  "headers",
  "delayMs",
  "runAt",
  "key",
  "waitForEarlier",
] satisfies (keyof MessageOptions)[];

export function createMessage<T>(queue: string, payload: T, options: MessageOptions, commonHeaders?: Record<string, string>): Message<T> {
  const { delayMs, runAt } = options;
  const key = options.key == null ? undefined : keyText(options.key);
  // JavaScript programs omit an id with `condition && id`.
  const id = (options.id as unknown) === false || Number.isNaN(options.id) ? undefined : optionalText("id", options.id);
  const content = contentToSend(payload, options, commonHeaders);
  checkTiming(options);
  return {
    queue,
    // The broker deduplicates ids most cheaply if they contain their creation time.
    transactionId: id ?? randomUUIDv7(),
    payload: content.payload as T,
    partition: optionalText("partition", options.partition),
    headers: content.headers,
    delayMs: delayMs && delayMs > 0 ? delayMs : undefined,
    ...(runAt && { deliverAt: runAt.toISOString() }),
    ...(key && { key }),
  };
}

type Content = Pick<Message, "payload" | "headers">;

export function contentToSend(payload: unknown, { headers, waitForEarlier }: MessageOptions, commonHeaders?: Content["headers"]): Content {
  checkPayload(payload);
  const [common, own] = [textHeaders("the result of messageHeaders", commonHeaders), textHeaders("headers", headers)];
  const given = without(common ? { ...common, ...own } : own, BROKER_HEADERS);
  return wrapBytes(payload, flag("waitForEarlier", waitForEarlier) ? { ...given, [WAIT_HEADER]: "earlier" } : given);
}

/** The headers that the application sees. The others describe one message, so a handler must not pass them on. */
export function visibleHeaders(headers: Message["headers"]): Message["headers"] {
  const encoding = encodingHeaderIn(headers);
  return without(headers, encoding ? [WAIT_HEADER, encoding] : [WAIT_HEADER]);
}

function without(headers: Message["headers"], names: string[]): Message["headers"] {
  if (!headers || names.every((name) => headers[name] === undefined)) return headers;
  return Object.fromEntries(Object.entries(headers).filter(([name]) => !names.includes(name)));
}

function checkPayload(payload: unknown): void {
  if (payload === undefined) throw new TypeError("data must be a JSON value, not undefined");
  if (senders.has(payload as object)) throw new TypeError("pass a prepared message to job.ackAndPush, or its data and options to push");
}

/** One commit has one broker and one tenant, so the message of another client would reach the wrong queue. */
export function checkSenders(messages: Message[], http: Http): void {
  const foreign = messages.find((message) => senders.get(message)?.sendsLike(http) === false);
  if (foreign) throw new TypeError(`the message for ${foreign.queue} comes from a client with another url, token or tenant than the worker's`);
}

export function keyText(given: unknown): string {
  const key = text("key", given);
  if (key === "") throw new TypeError("key must be a string that is not empty");
  return key;
}

function checkTiming({ delayMs, runAt, key }: MessageOptions): void {
  if (key != null && delayMs == null && runAt == null) {
    throw new TypeError('key needs delayMs or runAt, because only a delayed job can be replaced (did you mean "id" or "partition"?)');
  }
  if (delayMs != null && !Number.isFinite(delayMs)) throw new RangeError(`delayMs must be a number, not ${delayMs}`);
  if (runAt != null && !(types.isDate(runAt) && Number.isFinite(runAt.getTime()))) throw new TypeError("runAt must be a valid Date");
  if (runAt != null && delayMs != null) throw new TypeError("pass either runAt or delayMs, not both");
}
