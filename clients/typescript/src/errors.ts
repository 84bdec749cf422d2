import { checkOptions } from "./known-options.js";
import type { PushResult } from "./message.js";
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
  ) {
    super(message);
  }
}

/** The token is missing, invalid or not allowed to make the request (401 or 403). */
export class AuthError extends RequestError {
  override name = "AuthError";
}

/** The request body is too large (413). */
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

export interface PushFailure {
  id: string;
  status: "failed";
  error: string;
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

  readonly wholePartition?: boolean;

  /** With `wholePartition`, no worker of the group starts another job of the same partition meanwhile. */
  constructor(
    readonly delayMs: number,
    options?: { wholePartition?: boolean },
  ) {
    super(`retry in ${delayMs} ms`);
    checkOptions("RetryLater", options ?? {}, ["wholePartition"]);
    this.wholePartition = flag("wholePartition", options?.wholePartition);
    if (!(delayMs >= 0 && delayMs <= RETRY_DELAY_MAX_MS)) throw new RangeError(`delayMs must be from 0 to 30 days, not ${delayMs}`);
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
