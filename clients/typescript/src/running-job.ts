import { clock, sleep } from "./clock.js";
import type { Connection } from "./connection.js";
import type { WorkerContext } from "./context.js";
import { TransactionError, ungroup } from "./errors.js";
import type { BatchJob, Job } from "./job.js";
import { copy, encode } from "./json.js";
import type { Delivery, Lane } from "./lease.js";
import { checkSenders, ORIGINAL_ID_HEADER, visibleHeaders, type Message } from "./message.js";
import type { Evaluate } from "./receipts.js";
import { hasField } from "./responses.js";
import { ackAfter, ackBatchAfter, ackInTransaction, ROLLED_BACK, UNDECIDED } from "./sql.js";
import { timersFor } from "./timers.js";

const COMMIT_POLL_MS = 10;
/** The wait for the previous job's commit is bounded, because PostgreSQL would not see a deadlock in it. */
const COMMIT_WAIT_MS = 5000;

export interface Failure {
  error: unknown;
  /** A batch has thrown the error, and could not be halved to find its job. A `DeadLetter` then counts as an ordinary error. */
  isShared?: boolean;
}

type AckOutcome = "returned" | "duplicate" | "failed";

export class RunningJob implements BatchJob {
  static {
    // Handlers destructure these methods and pass them on. As fields of each job, they would make `structuredClone` refuse it.
    for (const name of ["ack", "ackAndPush", "fail"] as const) {
      const method = Reflect.get(this.prototype, name) as (...values: unknown[]) => unknown;
      Object.defineProperty(this.prototype, name, {
        configurable: true,
        get(this: RunningJob) {
          return method.bind(this);
        },
        set(this: RunningJob, value: unknown) {
          Object.defineProperty(this, name, { value, writable: true, configurable: true });
        },
      });
    }
  }

  data: unknown;
  readonly id: string;
  readonly queue: string;
  readonly partition: string;
  readonly headers: Record<string, string>;
  readonly attempt: number;
  readonly failures: number;
  readonly isLastAttempt: boolean;
  readonly deadLettersBefore: number;
  /** How far the handler has got in acknowledging the job by itself. A `staged` ack may have been rolled back since. */
  ownAck: "none" | "tried" | "staged" | "committed" = "none";
  /** The error of the latest `ack`, which has aborted the handler's transaction. */
  ackError: unknown;
  failure: Failure | undefined;
  /** Whether the job lost its lease or missed the shutdown deadline. */
  interrupted = false;
  readonly #worker: WorkerContext;
  readonly #lane: Lane;
  // Creating a signal costs more than running an empty job, so it waits for its first use.
  #controller: AbortController | undefined;
  #abandoned: Error | undefined;
  #onAbandoned: ((reason: Error) => void) | undefined;
  #hasEnded = false;
  #isRepeat = false;
  #ackUnderWay: Promise<void> | undefined;
  #lastAck: AckOutcome | undefined;
  /** In an ordered batch, the id of the SQL transaction that acknowledged the job. */
  #transaction: string | undefined;
  #hasNext = false;
  #previous: RunningJob | undefined;

  constructor(
    worker: WorkerContext,
    lane: Lane,
    /** The job's position in its lane. */
    readonly index: number,
  ) {
    this.#worker = worker;
    this.#lane = lane;
    const { delivery } = this;
    // A handler may change what it receives, and a half must get the job as it was delivered.
    const { data, headers } = this.mayRunAgain ? copy({ data: delivery.data, headers: delivery.headers }) : delivery;
    this.data = data;
    this.headers = visibleHeaders(headers) ?? {};
    this.queue = delivery.queue ?? worker.settings.source.name;
    this.id = this.headers[ORIGINAL_ID_HEADER] ?? delivery.transactionId;
    this.partition = delivery.partition;
    this.attempt = delivery.attempt;
    this.failures = delivery.failures;
    this.isLastAttempt = this.failures >= delivery.retryLimit;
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

  /** Whether the job may run again in a half of its batch. A queue without retries wants no job to run twice. */
  get mayRunAgain(): boolean {
    return this.#worker.settings.batch?.halve === true && this.delivery.retryLimit > 0;
  }

  /** Whether the job has already been in a call of the handler that threw. */
  get isRepeat(): boolean {
    return this.#isRepeat;
  }

  get abandonedBy(): Error | undefined {
    return this.#abandoned;
  }

  set onAbandoned(listener: (reason: Error) => void) {
    this.#onAbandoned = listener;
  }

  /** Links the job to the one before it in its lane, if the same call of the handler has both. */
  follow(previous: RunningJob): void {
    this.#previous = previous;
    previous.#hasNext = true;
  }

  /** After its call, `fail` does nothing. It would keep the lane's later jobs from the handler, without failing any of them. */
  endCall(): void {
    this.#hasEnded = true;
  }

  /** The job for a further call. Tasks that the earlier call has left running are told to stop, and can no longer acknowledge it. */
  again(reason: Error): RunningJob {
    this.#abandoned = reason;
    (this.#controller ??= new AbortController()).abort(reason);
    const job = new RunningJob(this.#worker, this.#lane, this.index);
    job.#isRepeat = true;
    job.failure = this.failure;
    return job;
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
    this.#onAbandoned?.(reason);
    (this.#controller ??= new AbortController()).abort(reason);
  }

  fail(error: unknown): void {
    if (!this.#abandoned && !this.#hasEnded) this.block({ error: ungroup(error) });
  }

  /** Fails the job, and keeps it and the rest of its lane from further calls. */
  block(failure: Failure): void {
    this.failure ??= failure;
    this.#lane.firstFailed = Math.min(this.index, this.#lane.firstFailed ?? Infinity);
  }

  async ack(connection: Connection): Promise<void> {
    const evaluate = this.#worker.receipts.on(connection);
    this.#beginOwnAck("staged");
    try {
      await RunningJob.#inTurn([this], [this], () => this.#ackInSql(evaluate));
      this.ackError = undefined;
    } catch (error) {
      this.ackError = error;
      throw error;
    }
    this.#checkMayAck();
  }

  /** Does what `ack` does for each job in order, in one statement. */
  static async ackBatch(jobs: readonly Pick<Job, "ack">[], connection: Connection): Promise<void> {
    const running = [...new Set(jobs)].filter((job): job is RunningJob => #lane in job);
    if (running[0]) await RunningJob.#ackTogether(running, running[0].#worker.receipts.on(connection));
    // A test has built the others.
    for (const job of jobs) if (!(#lane in job)) await job.ack(connection);
  }

  static async #ackTogether(jobs: RunningJob[], evaluate: Evaluate): Promise<void> {
    // Whatever goes wrong, the handler must not complete these jobs by catching the error and returning.
    for (const job of jobs) if (job.ownAck !== "committed") job.ownAck = "staged";
    try {
      for (const job of jobs) job.#beginOwnAck("staged");
      const members = new Set(jobs);
      const resuming = jobs.filter((job) => job.#previous && !members.has(job.#previous));
      await RunningJob.#inTurn(jobs, resuming, () => RunningJob.#ackAllInSql(jobs, resuming, evaluate));
      for (const job of jobs) job.ackError = undefined;
    } catch (error) {
      for (const job of jobs) job.ackError = error;
      throw error;
    }
    for (const job of jobs) job.#checkMayAck();
  }

  static async #ackAllInSql(jobs: RunningJob[], resuming: RunningJob[], evaluate: Evaluate): Promise<void> {
    const deliveries = jobs.map((job) => job.delivery);
    const earlier = resuming.flatMap((job) => job.#previous ?? []).map((job) => ({ delivery: job.delivery, transaction: job.#transaction }));
    const inner = new Set(jobs.map((job) => job.#previous));
    const followed = jobs.filter((job) => job.#hasNext && !inner.has(job)).map((job) => job.delivery);
    const refuse = (detail: string) => {
      throw new TransactionError(`the ack of this batch would also complete an earlier job, ${detail}`, "ack_rejected");
    };
    const transaction = await afterCommit(
      () => ackBatchAfter(evaluate, deliveries, earlier, followed),
      () => jobs.forEach((job) => job.#checkMayAck()),
      refuse,
    );
    for (const job of jobs) job.#transaction = transaction;
  }

  async ackAndPush(...messages: Message[]): Promise<void> {
    checkSenders(messages, this.#worker.http);
    const { transactionId, partitionId, leaseId, consumerGroup, offset } = this.delivery;
    const ack = { type: "ack", transactionId, partitionId, leaseId, consumerGroup, offset };
    const pushes = messages.filter((message) => !message.key).map((message) => ({ type: "push", ...message }));
    const timers = timersFor(messages);
    const body = `{"operations":${encode([ack, ...pushes])}${timers.length > 0 ? `,"timers":${JSON.stringify(timers)}` : ""}}`;
    this.#beginOwnAck("tried");
    type Result = { success: boolean; error: string; reason: string };
    await RunningJob.#inTurn([this], [this], async () => {
      const options = { purpose: "work", accepts: hasField("success") } as const;
      const result = await this.#worker.http.send<Result>("POST", "/api/v1/transaction", body, options);
      if (!result.success) throw new TransactionError(result.error, result.reason);
      this.#transaction = undefined;
    });
    this.ownAck = "committed";
  }

  async #ackInSql(evaluate: Evaluate): Promise<void> {
    const previous = this.#previous;
    if (!(previous ?? this.#hasNext)) return ackInTransaction(evaluate, this.delivery);
    this.#transaction = await afterCommit(
      () => ackAfter(evaluate, this.#lane, this.index, previous && previous.#transaction),
      () => this.#checkMayAck(),
      (detail) => this.#refuseAck(detail),
    );
  }

  /** An ack that overtook the previous job's would complete that job without its writes or pushes, so those in `waiting` wait for it. */
  static async #inTurn(jobs: RunningJob[], waiting: RunningJob[], send: () => Promise<void>): Promise<void> {
    const run = async () => {
      let outcome: AckOutcome = "returned";
      try {
        for (const job of waiting) if (job.#previous) await job.#awaitAck(job.#previous);
        await send();
      } catch (error) {
        outcome = error instanceof TransactionError && error.reason === "duplicate" ? "duplicate" : "failed";
        throw error;
      } finally {
        for (const job of jobs) job.#lastAck = outcome;
      }
    };
    const underWay = run();
    for (const job of jobs) job.#ackUnderWay = underWay;
    await underWay.finally(() => jobs.forEach((job) => (job.#ackUnderWay = undefined)));
  }

  async #awaitAck(previous: RunningJob): Promise<void> {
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
    this.#lane.ownAckOffset = this.delivery.offset;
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

/** Repeats an ack while the transaction of an ack that it relies on is open, and returns its own transaction. */
async function afterCommit(
  ack: () => Promise<string | undefined>,
  checkMayAck: () => void,
  refuse: (detail: string) => never,
): Promise<string | undefined> {
  const deadline = clock.now() + COMMIT_WAIT_MS;
  let outcome: string | undefined;
  while ((outcome = await ack()) === UNDECIDED) {
    if (clock.now() > deadline) refuse("whose transaction is still open");
    await sleep(COMMIT_POLL_MS);
    checkMayAck();
  }
  return outcome === ROLLED_BACK ? refuse("whose ack was rolled back") : outcome;
}
