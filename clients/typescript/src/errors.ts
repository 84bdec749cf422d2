import { types } from "node:util";
import { checkOptions } from "./known-options.js";
import type { PushFailure, PushResult } from "./push-result.js";
import { flag } from "./values.js";

/** The base class of the errors that the client throws. */
export class RegentError extends Error {
  override name = "RegentError";
}

/** The broker refused a request, and would refuse it again. */
export class RequestError extends RegentError {
  override name = "RequestError";

  constructor(
    message: string,
    readonly status: number,
    /** The broker's error code, if it sent one. */
    readonly code?: string,
  ) {
    super(message);
  }
}

/** The token is missing, invalid or not allowed to make the request (401 or 403). */
export class AuthError extends RequestError {
  override name = "AuthError";
}

/** The token lacks `permission`, such as `push:orders` (403). */
export class MissingPermissionError extends AuthError {
  override name = "MissingPermissionError";

  constructor(
    message: string,
    readonly permission: string,
  ) {
    super(message, 403, "missing_permission");
  }
}

/** A worker's `where` differs from the filter of its group (409). `queue.setFilter` changes the latter. */
export class FilterMismatchError extends RequestError {
  override name = "FilterMismatchError";

  constructor(
    message: string,
    /** The group's filter, or null if it has none. */
    readonly where: Record<string, string | string[]> | null,
  ) {
    super(message, 409, "filter_mismatch");
  }
}

/** The request's body (413), URL (414) or headers (431) are too large. */
export class TooLargeError extends RequestError {
  override name = "TooLargeError";
}

/** The broker was unreachable, overloaded or without its database. The request may have taken effect. */
export class UnavailableError extends RegentError {
  override name = "UnavailableError";

  constructor(
    message: string,
    readonly status?: number,
    readonly retryAfterMs = 0,
    options?: { cause?: unknown },
  ) {
    super(message, options);
  }
}

/** Some messages may not have been stored. `results` has one entry per message. Pushing again with the same ids is safe. */
export class PushError extends RegentError {
  override name = "PushError";

  constructor(
    message: string,
    readonly results: (PushResult | PushFailure)[],
  ) {
    super(message);
  }
}

/**
 * The broker rolled back `ackAndPush`, for a reason such as `duplicate` or `ack_rejected`, or an ack in a batch was out of turn.
 * The reason `no_transaction` means that a connection was not in a transaction.
 */
export class TransactionError extends RegentError {
  override name = "TransactionError";

  constructor(
    message: string,
    readonly reason: string,
  ) {
    super(message);
  }
}

/** The reason of `job.signal` when a handler has exceeded `timeoutSeconds`. */
export class JobTimeoutError extends RegentError {
  override name = "JobTimeoutError";
}

/** The reason of `job.signal` when the lease is lost or the shutdown deadline has passed. */
export class LeaseLostError extends RegentError {
  override name = "LeaseLostError";
}

const RETRY_DELAY_MAX_MS = 30 * 86_400_000;

/** Throw this from a handler to run the job again later, without using up a retry. */
export class RetryLater extends Error {
  override name = "RetryLater";

  readonly delayMs: number;
  readonly wholePartition?: boolean;

  /**
   * A negative delay counts as 0, and one above 30 days as 30 days.
   * With `wholePartition`, no worker of the group starts another job of the same partition meanwhile.
   */
  constructor(delayMs: number, options?: { wholePartition?: boolean }) {
    super(`retry in ${delayMs} ms`);
    if (types.isDate(delayMs)) throw new TypeError("RetryLater needs milliseconds, not a Date; pass date.getTime() - Date.now()");
    checkOptions("RetryLater", options ?? {}, ["wholePartition"]);
    this.wholePartition = flag("wholePartition", options?.wholePartition);
    // The delay often comes from another server's `Retry-After`, and an error would fail the job.
    this.delayMs = Math.min(Math.max(delayMs, 0), RETRY_DELAY_MAX_MS);
    if (Number.isNaN(this.delayMs)) throw new RangeError(`delayMs must be a number of milliseconds, not ${delayMs}`);
  }
}

/** Throw this from a handler to make the job a dead letter immediately. */
export class DeadLetter extends Error {
  override name = "DeadLetter";

  constructor(message?: string, options?: { cause?: unknown }) {
    super(message, options);
    checkOptions("DeadLetter", options ?? {}, ["cause"]);
  }
}

/** @internal Replaces an `AggregateError` that holds only `RetryLater` and `DeadLetter` by the one that decides. */
export function ungroup(thrown: unknown): unknown {
  if (!isGroup(thrown)) return thrown;
  const all = new Set<unknown>([thrown]);
  for (const error of all) if (isGroup(error)) for (const member of error.errors) all.add(member);
  const members = [...all].filter((error) => !isGroup(error));
  if (members.length === 0 || !members.every((error) => error instanceof RetryLater || error instanceof DeadLetter)) return thrown;
  const later = members.filter((error) => error instanceof RetryLater);
  const longestMs = later.reduce((ms, error) => Math.max(ms, error.delayMs), 0);
  const wholePartition = later.some((error) => error.wholePartition);
  return members.find((error) => error instanceof DeadLetter) ?? new RetryLater(longestMs, { wholePartition });
}

/** An empty group is an error in itself, as from `Promise.any([])`. */
function isGroup(error: unknown): error is AggregateError {
  return error instanceof AggregateError && Array.isArray(error.errors) && error.errors.length > 0;
}
