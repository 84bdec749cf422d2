import type { Http } from "./http.js";
import { checkOptions } from "./known-options.js";
import { hasField } from "./responses.js";

/** A number in the option's own unit, or a text such as `"30s"`. */
export type Duration = number | `${number}${"ms" | "s" | "m" | "h" | "d" | "w"}`;

/** A number per second, or a text such as `"30/min"`. */
type Rate = number | string;

/** The broker's queue options. */
export interface QueueOptions {
  ordered?: boolean;
  retryLimit?: number;
  retryDelay?: Duration;
  retryBackoff?: number;
  retryDelayMax?: Duration;
  maxDeliveries?: number;
  maxConcurrency?: number;
  maxMessagesPerSecond?: Rate;
  /** On an unordered queue, how many jobs of one partition a group runs at a time, over all workers. Up to 100, or 0 for no limit. */
  maxConcurrencyPerPartition?: number;
  /** On an unordered queue, how many jobs of one partition a group receives per second. It may be a fraction, a text such as `"30/min"`, or 0 for no limit. */
  maxRatePerPartition?: Rate;
  /** The workers of a namespace serve the queue with the highest number first. Default: 0. */
  priority?: number;
  /** Default for a new queue: its name up to the first dot. */
  namespace?: string;
  task?: string;
  dedupWindowSeconds?: Duration;
  /** A new or changed period turns it on, unless you pass it. */
  retentionEnabled?: boolean;
  completedRetentionSeconds?: Duration;
  retentionSeconds?: number | string;
  /** Retention keeps the newest message of each partition. */
  keepLastMessage?: boolean;
  retentionSinkHold?: string;
  retentionSinkHoldMaxSeconds?: number | string;
  maxWaitTimeSeconds?: number | string;
  deadLetterRetentionSeconds?: number | string;
  groupExpirySeconds?: number | string;
  /** Bytes, or a text such as `"10GB"`. */
  maxStoredBytes?: number | string;
  deadLetterQueue?: boolean;
  dlqAfterMaxRetries?: boolean;
  encryptionEnabled?: boolean;
  /** How soon the jobs of a dead worker run again, unless the worker has its own `leaseSeconds`. */
  leaseTime?: number | string;
  delayedProcessing?: number | string;
  windowBuffer?: number | string;
  minPopWaitTime?: number | string;
}

const QUEUE_OPTIONS = [
  "ordered",
  "retryLimit",
  "retryDelay",
  "retryBackoff",
  "retryDelayMax",
  "maxDeliveries",
  "maxConcurrency",
  "maxMessagesPerSecond",
  "maxConcurrencyPerPartition",
  "maxRatePerPartition",
  "priority",
  "namespace",
  "task",
  "dedupWindowSeconds",
  "retentionEnabled",
  "completedRetentionSeconds",
  "retentionSeconds",
  "keepLastMessage",
  "retentionSinkHold",
  "retentionSinkHoldMaxSeconds",
  "maxWaitTimeSeconds",
  "deadLetterRetentionSeconds",
  "groupExpirySeconds",
  "maxStoredBytes",
  "deadLetterQueue",
  "dlqAfterMaxRetries",
  "encryptionEnabled",
  "leaseTime",
  "delayedProcessing",
  "windowBuffer",
  "minPopWaitTime",
] satisfies (keyof QueueOptions)[];
/** The default of these options is no limit. */
const LIMITS = /^max|^retryDelayMax$|(retention|Expiry)Seconds$/i;

interface Configured {
  warnings?: string[];
}

/** Checks the options of `declare`, and returns them as the broker needs them. */
export function declaration(options: QueueOptions): object {
  checkOptions("declare", options, QUEUE_OPTIONS);
  for (const [name, value] of Object.entries(options)) {
    // JSON would turn NaN and Infinity into null, which resets the option. That is correct only for an infinite limit.
    const isUnlimited = value === Infinity && LIMITS.test(name);
    if (typeof value === "number" && !Number.isFinite(value) && !isUnlimited) throw new RangeError(`${name} cannot be ${value}`);
  }
  // Only the broker can tell whether a period is new, and so turns retention on.
  const periods = [options.retentionSeconds, options.completedRetentionSeconds];
  const followsPeriods = options.retentionEnabled === undefined && periods.some(Boolean);
  return followsPeriods ? { ...options, retentionEnabled: "auto" } : options;
}

export async function declareQueue(http: Http, queue: string, options: object): Promise<void> {
  const body = JSON.stringify({ queue, mode: "merge", labelsFromName: true, strict: true, options });
  const { warnings = [] } = await http.send<Configured>("POST", "/api/v1/configure", body, { accepts: hasField("options") });
  // The broker warns about options that defeat each other.
  for (const warning of warnings) http.log.warn(`queue ${queue}: ${warning}`);
}
