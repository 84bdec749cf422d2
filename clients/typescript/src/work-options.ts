import { filterText, type Filter } from "./filter.js";
import type { BatchJob, DeliveredJob } from "./job.js";
import { flag } from "./values.js";

/** Wraps each call of a handler. It must call `run`, which rejects with the handler's error, or at the time limit. */
export type Around<Work = DeliveredJob> = (work: Work, run: () => Promise<void>) => unknown;

interface CommonOptions {
  /** Every group receives each message once. Default: the queue's default group. */
  group?: string;
  /** The group receives only messages with these headers, and completes the others unseen. All its workers need the same filter. */
  where?: Filter | null;
  /** How many calls of the handler run at a time. Default: 1. */
  concurrency?: number;
  /** Whether a new group receives the messages that already exist. Default: `all`, but required if an older group has finished jobs. */
  start?: "all" | "new";
  /** How soon the jobs of a dead worker run again. A live worker renews its leases. Default: the queue's `leaseTime` if set, or 30. */
  leaseSeconds?: number;
  /** How long running jobs may take to finish at shutdown. Default: 25. */
  shutdownSeconds?: number;
  /** Interrupts a handler after this time, and fails its job. Default: no limit. */
  timeoutSeconds?: number;
  /**
   * How often a failed job is retried before it becomes a dead letter, or `Infinity`. Default: the queue's `retryLimit` if set.
   * Otherwise a job in a named partition of an ordered queue has no limit, and any other job has 3 retries.
   */
  retryLimit?: number;
  /** The waits before retries. The last repeats, and `[]` means none. Default: the queue's `retryDelay`, or 2 s, 10 s, 50 s, and so on. */
  retryDelaysMs?: readonly number[];
  /**
   * A job whose lease has expired this often becomes a dead letter. 0 means never. Default: the queue's `maxDeliveries`, or 5.
   * If neither is set, a named partition of an ordered queue is paused instead.
   */
  maxDeliveries?: number;
  /** Returns when no job is ready or running: "empty" if none is left, and otherwise "pending". */
  untilEmpty?: boolean;
  /** Skips all but the newest job of each partition. It needs an ordered queue and a `group`, whose first pop fixes the choice. */
  newestOnly?: boolean;
  /** Stops the worker. Without it, SIGINT and SIGTERM do. */
  signal?: AbortSignal;
}

export interface WorkOptions<T = unknown> extends CommonOptions {
  around?: Around<DeliveredJob<T>>;
}

export interface BatchOptions<T = unknown> extends CommonOptions {
  /** The most jobs in one call of the handler. Default: 100. */
  size?: number;
  /** How long the worker holds a job while it waits for the batch to fill. Default: 0. */
  waitMs?: number;
  /** Whether a batch that throws runs again in halves, until a job throws alone. Otherwise all of its jobs fail. Default: true. */
  halve?: boolean;
  around?: Around<BatchJob<T>[]>;
}

export interface BatchLimits {
  size: number;
  waitMs: number;
  halve: boolean;
}

export interface SourceName {
  kind: "queue" | "namespace";
  name: string;
}

type WithoutDefault = "start" | "timeoutSeconds" | "retryLimit" | "newestOnly" | "signal";

/** Checked options, with their defaults. */
export interface Settings extends Required<Omit<CommonOptions, WithoutDefault | "where">>, Pick<CommonOptions, WithoutDefault> {
  source: SourceName;
  /** The filter as JSON. */
  where: string | undefined;
  /** Whether the application has set these options. A default gives way to an option that was set on the queue. */
  isSet: Record<"leaseSeconds" | "retryDelaysMs" | "maxDeliveries", boolean>;
  batch?: BatchLimits;
}

export const WORK_OPTIONS = [
  "group",
  "where",
  "concurrency",
  "start",
  "leaseSeconds",
  "shutdownSeconds",
  "timeoutSeconds",
  "retryLimit",
  "retryDelaysMs",
  "maxDeliveries",
  "untilEmpty",
  "newestOnly",
  "around",
  "signal",
] satisfies (keyof WorkOptions)[];
export const BATCH_OPTIONS = [...WORK_OPTIONS, "size", "waitMs", "halve"] satisfies (keyof BatchOptions)[];

const DEFAULT_GROUP = "__QUEUE_MODE__";
const DAY_MS = 86_400_000;
const DELAY_MAX_MS = 30 * DAY_MS;
/** Node.js fires a much longer timer immediately. */
const TIMER_MAX_MS = 24 * DAY_MS;
const POP_SIZE_MAX = 10_000;
const RETRY_DELAYS_MS = Array.from({ length: 10 }, (_, failures) => Math.min(2000 * 5 ** failures, DELAY_MAX_MS));

/** An option that is null counts as omitted, because JavaScript programs pass unset variables that way. */
export function workSettings(source: SourceName, options: CommonOptions): Settings {
  const { timeoutSeconds, retryLimit, signal } = options;
  const newestOnly = flag("newestOnly", options.newestOnly);
  const group = groupName(options.group);
  const start = options.start ?? undefined;
  const delays = options.retryDelaysMs ?? RETRY_DELAYS_MS;
  if (![undefined, "all", "new"].includes(start)) throw new RangeError(`start must be "all" or "new", not ${start}`);
  if (start === "new" && group === DEFAULT_GROUP) throw new TypeError('start: "new" needs a named group');
  if (newestOnly && source.kind === "namespace") throw new TypeError("newestOnly needs a single queue, not a namespace");
  if (newestOnly && group === DEFAULT_GROUP) throw new TypeError("newestOnly needs a named group");
  if (!Array.isArray(delays)) throw new TypeError("retryDelaysMs must be an array of milliseconds");
  return {
    source,
    group,
    where: filterText(options.where),
    start,
    concurrency: integer("concurrency", options.concurrency ?? 1, 1),
    leaseSeconds: integer("leaseSeconds", options.leaseSeconds ?? 30, 1),
    shutdownSeconds: within("shutdownSeconds", options.shutdownSeconds ?? 25, 0),
    timeoutSeconds: timeoutSeconds == null ? undefined : within("timeoutSeconds", timeoutSeconds, 0.001, TIMER_MAX_MS / 1000),
    retryLimit: retryLimit == null || retryLimit === Infinity ? (retryLimit ?? undefined) : integer("retryLimit", retryLimit, 0),
    retryDelaysMs: delays.map((delay: number) => Math.ceil(within("each of retryDelaysMs", delay, 0, DELAY_MAX_MS))),
    maxDeliveries: integer("maxDeliveries", options.maxDeliveries ?? 5, 0),
    untilEmpty: flag("untilEmpty", options.untilEmpty) ?? false,
    newestOnly,
    signal,
    isSet: {
      leaseSeconds: options.leaseSeconds != null,
      retryDelaysMs: options.retryDelaysMs != null,
      maxDeliveries: options.maxDeliveries != null,
    },
  };
}

export function groupName(given: string | null | undefined): string {
  if (given != null && typeof given !== "string") throw new TypeError(`group must be a string, not a value of the type ${typeof given}`);
  return given || DEFAULT_GROUP;
}

export function batchSettings(source: SourceName, options: CommonOptions & Partial<BatchLimits>): Settings {
  const size = integer("size", options.size ?? 100, 1, POP_SIZE_MAX);
  const waitMs = within("waitMs", options.waitMs ?? 0, 0, TIMER_MAX_MS);
  return { ...workSettings(source, options), batch: { size, waitMs, halve: flag("halve", options.halve) ?? true } };
}

/** The worker's own retry limit, as pops and nacks name it. */
export function retryLimitOf({ retryLimit }: Settings): number | "unlimited" | undefined {
  return retryLimit === Infinity ? "unlimited" : retryLimit;
}

function within(name: string, value: number, min: number, max = Infinity): number {
  if (value >= min && value <= max) return Number(value);
  throw new RangeError(`${name} must be ${max === Infinity ? `${min} or more` : `from ${min} to ${max}`}, not ${value}`);
}

function integer(name: string, value: number, min: number, max?: number): number {
  if (!Number.isInteger(value)) throw new RangeError(`${name} must be an integer, not the ${typeof value} ${value}`);
  return within(name, value, min, max);
}
