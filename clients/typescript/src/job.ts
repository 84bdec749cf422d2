import { executorFor, type Connection } from "./connection.js";
import { RegentError, TransactionError } from "./errors.js";
import type { Http } from "./http.js";
import { encode } from "./json.js";
import type { Delivery, Lane } from "./lease.js";
import { ORIGINAL_ID_HEADER, type Message } from "./message.js";
import { hasField } from "./responses.js";
import { ackInTransaction } from "./sql.js";
import { timersFor } from "./timers.js";

/** A worker sets every field. Only a job that a test builds by hand can lack the optional ones. */
export interface Job<T = unknown> {
  readonly data: T;
  /** The id that the producer gave, also after a replay. */
  readonly id: string;
  readonly queue?: string;
  readonly partition: string;
  readonly headers: Readonly<Record<string, string>>;
  /** The number of this run, from 1. It omits deliveries in which the job is known not to have started. */
  readonly attempt: number;
  /** How often the job has failed. This is its last try if the number equals the queue's `retryLimit`. */
  readonly failures?: number;
  readonly createdAt: Date;
  /** Aborted at the time limit, when the lease is lost, or when the shutdown deadline passes. Another worker may then run the job. */
  readonly signal: AbortSignal;
  /** Completes the job in your SQL transaction. Call it last, and commit before the handler returns. */
  ack(connection: Connection): Promise<void>;
  /** Completes the job and pushes the messages, all in one commit. */
  ackAndPush(...messages: Message[]): Promise<void>;
}

/** A job as a worker passes it to a handler. */
export type DeliveredJob<T = unknown> = Required<Job<T>>;

export interface BatchJob<T = unknown> extends DeliveredJob<T> {
  /** Treats this job as if it alone had thrown the error. On an ordered queue, the later jobs of its partition run again too. */
  fail(error: unknown): void;
}

export class RunningJob implements BatchJob {
  data: unknown;
  readonly id: string;
  readonly partition: string;
  readonly headers: Record<string, string>;
  readonly attempt: number;
  readonly failures: number;
  /** How far the handler has got in acknowledging the job by itself. A `staged` ack may have been rolled back since. */
  ownAck: "none" | "tried" | "staged" | "committed" = "none";
  /** The error of the latest `ack`, which has aborted the handler's transaction. */
  ackError: unknown;
  failure: { error: unknown } | undefined;
  /** Whether the job lost its lease or missed the shutdown deadline. */
  interrupted = false;
  readonly #http: Http;
  readonly #lane: Lane;
  // Creating a signal costs more than running an empty job, so it waits for its first use.
  #controller: AbortController | undefined;
  #abandoned: Error | undefined;
  #ackUnderWay: Promise<void> | undefined;
  readonly #previous: RunningJob | undefined;

  constructor(
    http: Http,
    readonly queue: string,
    lane: Lane,
    /** The job's position in its lane. */
    readonly index: number,
    /** The job before this one in its lane, if the same call of the handler has both. */
    previous?: RunningJob,
  ) {
    this.#previous = previous;
    this.#http = http;
    this.#lane = lane;
    const { delivery } = this;
    this.data = delivery.data;
    this.headers = delivery.headers ?? {};
    this.id = this.headers[ORIGINAL_ID_HEADER] ?? delivery.transactionId;
    this.partition = delivery.partition;
    this.attempt = delivery.attempt ?? delivery.deliveryAttempt;
    this.failures = delivery.failures ?? delivery.deliveryAttempt - 1;
  }

  get lane(): Lane {
    return this.#lane;
  }

  get delivery(): Delivery {
    return this.#lane.deliveries[this.index] as Delivery;
  }

  get createdAt(): Date {
    return new Date(this.delivery.createdAt);
  }

  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  /** Whether this job or an earlier one of its lane has been marked as failed. */
  get blocked(): boolean {
    return this.index >= (this.#lane.firstFailed ?? Infinity);
  }

  interrupt(reason: Error): void {
    if (this.signal.aborted) return;
    this.interrupted = true;
    this.#controller?.abort(reason);
  }

  /** The worker no longer waits for the handler, which must therefore not complete the job. */
  abandon(reason: Error): void {
    this.#abandoned = reason;
    if (this.ownAck === "staged") this.#lane.mayBeLocked = true;
    (this.#controller ??= new AbortController()).abort(reason);
  }

  fail(error: unknown): void {
    if (this.#abandoned) return;
    this.failure ??= { error };
    this.#lane.firstFailed = Math.min(this.index, this.#lane.firstFailed ?? Infinity);
  }

  async ack(connection: Connection): Promise<void> {
    const execute = executorFor(connection);
    this.#beginOwnAck("staged");
    try {
      await this.#inTurn(() => ackInTransaction(execute, this.delivery));
      this.ackError = undefined;
    } catch (error) {
      this.ackError = error;
      throw error;
    }
    this.#checkMayAck();
  }

  async ackAndPush(...messages: Message[]): Promise<void> {
    const { transactionId, partitionId, leaseId, consumerGroup } = this.delivery;
    const ack = { type: "ack", transactionId, partitionId, leaseId, consumerGroup };
    const pushes = messages.filter((message) => !message.key).map((message) => ({ type: "push", ...message }));
    const body = encode({ operations: [ack, ...pushes], timers: pushes.length < messages.length ? timersFor(messages) : undefined });
    this.#beginOwnAck("tried");
    type Result = { success: boolean; error: string; reason: string };
    await this.#inTurn(async () => {
      const result = await this.#http.send<Result>("POST", "/api/v1/transaction", body, { accepts: hasField("success") });
      if (!result.success) throw new TransactionError(result.error, result.reason);
    });
    this.ownAck = "committed";
  }

  /** An ack that overtook the previous job's would complete that job without its writes or pushes. */
  async #inTurn(send: () => Promise<void>): Promise<void> {
    const earlier = this.#previous && this.#previous.#ackUnderWay;
    this.#ackUnderWay = earlier ? earlier.then(() => this.#checkMayAck()).then(send) : send();
    await this.#ackUnderWay.finally(() => (this.#ackUnderWay = undefined));
  }

  #beginOwnAck(state: "tried" | "staged"): void {
    this.#checkMayAck();
    if (this.#previous?.ownAck === "none") {
      const error = new RegentError(
        `the ack of job ${this.id} would also complete job ${this.#previous.id}; acknowledge each job of an ordered partition, in order`,
      );
      this.fail(error);
      throw error;
    }
    if (this.ownAck === "none" || this.ownAck === "tried") this.ownAck = state;
  }

  #checkMayAck(): void {
    if (this.#abandoned) throw this.#abandoned;
    if (this.blocked)
      throw new RegentError(`job ${this.id} cannot be acknowledged, because it or an earlier job of its partition has failed`);
  }
}
