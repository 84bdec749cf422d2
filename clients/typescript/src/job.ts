import { setTimeout as sleep } from "node:timers/promises";
import { executorFor, type Connection, type Execute } from "./connection.js";
import { TransactionError } from "./errors.js";
import type { Http } from "./http.js";
import { encode } from "./json.js";
import type { Delivery, Lane } from "./lease.js";
import { ORIGINAL_ID_HEADER, withoutWait, type Message } from "./message.js";
import { hasField } from "./responses.js";
import { ackAfter, ackInTransaction, ROLLED_BACK, UNDECIDED } from "./sql.js";
import { timersFor } from "./timers.js";

const COMMIT_POLL_MS = 10;
/** The wait for the previous job's commit is bounded, because PostgreSQL would not see a deadlock in it. */
const COMMIT_WAIT_MS = 5000;

/** A worker sets every field. Only a job that a test builds by hand can lack the optional ones. */
export interface Job<T = unknown> {
  readonly data: T;
  /** The id that the producer gave, also after a replay. */
  readonly id: string;
  /** The job's own queue, also in the worker of a namespace. */
  readonly queue?: string;
  readonly partition: string;
  readonly headers: Readonly<Record<string, string>>;
  /** The number of this run, from 1. It omits deliveries in which the job is known not to have started. */
  readonly attempt: number;
  /** How often the job has failed. This is its last try if the number equals the queue's `retryLimit`. */
  readonly failures?: number;
  /** With `waitForEarlier`, how many earlier jobs of the partition are dead letters of this group, up to 10,000. Otherwise 0. */
  readonly deadLettersBefore?: number;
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
  readonly deadLettersBefore: number;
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
  #lastAck: "returned" | "duplicate" | "failed" | undefined;
  /** In an ordered batch, the id of the SQL transaction that acknowledged the job. */
  #transaction: string | undefined;
  #hasNext = false;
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
    if (previous) previous.#hasNext = true;
    this.#http = http;
    this.#lane = lane;
    const { delivery } = this;
    this.data = delivery.data;
    this.headers = withoutWait(delivery.headers) ?? {};
    this.id = this.headers[ORIGINAL_ID_HEADER] ?? delivery.transactionId;
    this.partition = delivery.partition;
    this.attempt = delivery.attempt ?? delivery.deliveryAttempt;
    this.failures = delivery.failures ?? delivery.deliveryAttempt - 1;
    this.deadLettersBefore = delivery.deadLettersBefore ?? 0;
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
      await this.#inTurn(() => this.#ackInSql(execute));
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
      this.#transaction = undefined;
    });
    this.ownAck = "committed";
  }

  async #ackInSql(execute: Execute): Promise<void> {
    const previous = this.#previous;
    if (!(previous ?? this.#hasNext) || this.delivery.offset === undefined) return ackInTransaction(execute, this.delivery);
    const deadline = performance.now() + COMMIT_WAIT_MS;
    let outcome: string;
    while ((outcome = await ackAfter(execute, this.#lane, this.index, previous && previous.#transaction)) === UNDECIDED) {
      if (performance.now() > deadline) this.#refuseAck("whose transaction is still open");
      await sleep(COMMIT_POLL_MS);
      this.#checkMayAck();
    }
    if (outcome === ROLLED_BACK) this.#refuseAck("whose ack was rolled back");
    this.#transaction = outcome;
  }

  /** An ack that overtook the previous job's would complete that job without its writes or pushes. */
  async #inTurn(send: () => Promise<void>): Promise<void> {
    const run = async () => {
      try {
        if (this.#previous) await this.#follow(this.#previous);
        await send();
        this.#lastAck = "returned";
      } catch (error) {
        this.#lastAck = error instanceof TransactionError && error.reason === "duplicate" ? "duplicate" : "failed";
        throw error;
      }
    };
    this.#ackUnderWay = run();
    await this.#ackUnderWay.finally(() => (this.#ackUnderWay = undefined));
  }

  async #follow(previous: RunningJob): Promise<void> {
    const underWay = previous.#ackUnderWay;
    await underWay?.catch(() => undefined);
    this.#checkMayAck();
    // A handler may go on after it has seen that the message of `ackAndPush` already exists.
    const sawDuplicate = previous.#lastAck === "duplicate" && !underWay;
    if (previous.#lastAck !== "returned" && !sawDuplicate) this.#refuseAck("whose ack failed");
  }

  #beginOwnAck(state: "tried" | "staged"): void {
    this.#checkMayAck();
    if (this.#previous?.ownAck === "none") this.#refuseAck("so acknowledge each job of an ordered partition, in order");
    if (this.ownAck === "none" || this.ownAck === "tried") this.ownAck = state;
  }

  #refuseAck(detail: string): never {
    const message = `the ack of job ${this.id} would also complete job ${this.#previous?.id}, ${detail}`;
    const error = new TransactionError(message, "ack_rejected");
    this.fail(error);
    throw error;
  }

  #checkMayAck(): void {
    if (this.#abandoned) throw this.#abandoned;
    if (!this.blocked) return;
    const message = `job ${this.id} cannot be acknowledged, because it or an earlier job of its partition has failed`;
    throw new TransactionError(message, "ack_rejected");
  }
}
