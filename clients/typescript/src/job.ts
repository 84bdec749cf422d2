import { LeaseLostError, TransactionError } from "./errors.js";
import type { Http } from "./http.js";
import type { Delivery } from "./lease.js";
import type { Message } from "./message.js";
import { ackInTransaction, type Connection } from "./sql.js";

export interface Job<T = unknown> {
  readonly data: T;
  readonly id: string;
  readonly partition: string;
  readonly headers: Readonly<Record<string, string>>;
  /** The broker's count of deliveries, from 1. It can include deliveries in which the job did not start. */
  readonly attempt: number;
  readonly createdAt: Date;
  /** Aborted when the lease is lost or the shutdown deadline passes. Another worker may then run the job. */
  readonly signal: AbortSignal;
  /** Completes the job in your SQL transaction. Call it last, and commit before the handler returns. */
  ack(connection: Connection): Promise<void>;
  /** Completes the job and pushes the messages, all in one commit. */
  ackAndPush(...messages: Message[]): Promise<void>;
}

export class RunningJob<T> implements Job<T> {
  data: T;
  readonly id: string;
  readonly partition: string;
  readonly headers: Record<string, string>;
  readonly attempt: number;
  /** How far the handler has got in acknowledging the job by itself. */
  ownAck: "none" | "tried" | "done" = "none";
  readonly #http: Http;
  readonly #delivery: Delivery;
  // Creating a signal costs more than running an empty job, so it waits for its first use.
  #controller: AbortController | undefined;

  constructor(http: Http, delivery: Delivery) {
    this.#http = http;
    this.#delivery = delivery;
    this.data = delivery.data as T;
    this.id = delivery.transactionId;
    this.partition = delivery.partition;
    this.headers = delivery.headers ?? {};
    this.attempt = delivery.deliveryAttempt;
  }

  get delivery(): Delivery {
    return this.#delivery;
  }

  get createdAt(): Date {
    return new Date(this.#delivery.createdAt);
  }

  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  get interrupted(): boolean {
    return this.#controller?.signal.aborted ?? false;
  }

  abort(reason: string): void {
    if (this.signal.aborted) return;
    this.#http.warn(`job ${this.id} was interrupted: ${reason}`);
    this.#controller?.abort(new LeaseLostError(reason));
  }

  async ack(connection: Connection): Promise<void> {
    this.ownAck = "tried";
    await ackInTransaction(connection, this.#delivery);
    this.ownAck = "done";
  }

  async ackAndPush(...messages: Message[]): Promise<void> {
    const { transactionId, partitionId, leaseId, consumerGroup } = this.#delivery;
    const ack = { type: "ack", transactionId, partitionId, leaseId, consumerGroup };
    const body = JSON.stringify({ operations: [ack, ...messages.map((message) => ({ type: "push", ...message }))] });
    this.ownAck = "tried";
    const result = await this.#http.send<{ success: boolean; error: string; reason: string }>("POST", "/api/v1/transaction", body);
    if (!result.success) throw new TransactionError(result.error, result.reason);
    this.ownAck = "done";
  }
}
