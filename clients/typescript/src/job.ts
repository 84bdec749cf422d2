import type { Connection } from "./connection.js";
import type { Message } from "./message.js";

/** Only a job that a test builds by hand can lack the optional fields. The methods need no `this`. */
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
  /** How often the job has failed. */
  readonly failures?: number;
  /** Whether the job has no retry left if it fails now. */
  readonly isLastAttempt?: boolean;
  /** With `waitForEarlier`, how many earlier jobs of the partition are dead letters of this group, up to 10,000. Otherwise 0. */
  readonly deadLettersBefore?: number;
  readonly createdAt: Date;
  /** Aborted at the time limit or the shutdown deadline, or when the lease is lost or the batch is halved. The job may run again. */
  readonly signal: AbortSignal;
  /** Completes the job in your SQL transaction. Call it last, and commit before the handler returns. */
  ack(connection: Connection): Promise<void>;
  /** Completes the job and pushes the messages, all in one commit. */
  ackAndPush(...messages: Message[]): Promise<void>;
}

/** A job as a worker passes it to a handler. */
export type DeliveredJob<T = unknown> = Required<Omit<Job<T>, "isLastAttempt">> & Pick<Job<T>, "isLastAttempt">;

export interface BatchJob<T = unknown> extends DeliveredJob<T> {
  /** Treats this job as if it alone had thrown the error. On an ordered queue, the later jobs of its partition run again too. */
  fail(error: unknown): void;
}
