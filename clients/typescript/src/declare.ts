import type { Http } from "./http.js";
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
  retentionEnabled?: boolean;
  completedRetentionSeconds?: Duration;
  retentionSeconds?: number | string;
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
  /** It applies to other consumers, because a worker has its own `leaseSeconds`. */
  leaseTime?: number | string;
  delayedProcessing?: number | string;
  windowBuffer?: number | string;
  minPopWaitTime?: number | string;
  /** It has no effect. */
  ttl?: number | string;
  /** It has no effect. */
  maxSize?: number | string;
}

interface Configured {
  warnings?: string[];
}

export async function declareQueue(http: Http, queue: string, options: QueueOptions): Promise<void> {
  for (const name of ["maxConcurrencyPerPartition", "maxRatePerPartition", "priority"] as const) {
    // JSON would turn NaN and Infinity into null, which resets the option. That is correct only for an infinite limit.
    const value = options[name];
    const isUnlimited = value === Infinity && name !== "priority";
    if (typeof value === "number" && !Number.isFinite(value) && !isUnlimited) throw new RangeError(`${name} cannot be ${value}`);
  }
  // A broker of 0.7.0 would turn encryption off for null.
  const named = { ...options, encryptionEnabled: options.encryptionEnabled ?? undefined };
  const body = JSON.stringify({ queue, mode: "merge", labelsFromName: true, options: named });
  const { warnings = [] } = await http.send<Configured>("POST", "/api/v1/configure", body, { accepts: hasField("options") });
  // The broker warns about each option that it has ignored.
  for (const warning of warnings) http.log.warn(`queue ${queue}: ${warning}`);
}
