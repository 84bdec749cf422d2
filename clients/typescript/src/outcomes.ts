import { INTERRUPTED, nackFor, NOT_STARTED, type Acks, type Nack, type Verdict } from "./acks.js";
import { clock } from "./clock.js";
import type { WorkerContext } from "./context.js";
import { errorDetails } from "./error-text.js";
import { RegentError, RetryLater } from "./errors.js";
import { isRetry, type Lane } from "./lease.js";
import type { Failure, RunningJob } from "./running-job.js";

/** A job that keeps postponing itself by 0 would otherwise run as fast as the broker can deliver it. */
const REPEATED_DELAY_MIN_MS = 100;
/** A job without a retry limit has no last failure, so the one after this many retries is logged as an error. */
const QUIET_RETRIES = 3;

/** Turns the end of a handler into acks. On an ordered queue, an ack also completes the earlier jobs of its lane. */
export class Outcomes {
  /** The jobs of a batch can share a failure, which is logged once at each level. */
  readonly #logged = { warn: new WeakSet<Failure>(), error: new WeakSet<Failure>() };

  constructor(
    private readonly worker: WorkerContext,
    private readonly acks: Acks,
  ) {}

  /** Acknowledges the consecutive jobs of a lane that one call of the handler had. Returns whether the lane can go on. */
  async settle(lane: Lane, jobs: RunningJob[]): Promise<boolean> {
    // An interrupted handler may have returned early, so its job is not complete.
    const unfinished = jobs.find((job) => job.failure ?? job.interrupted);
    const finished = unfinished ? jobs.slice(0, jobs.indexOf(unfinished)) : jobs;
    const covered = finished.findLastIndex((job) => job.ownAck === "staged" || job.ownAck === "committed") + 1;
    const last = finished[covered - 1];
    if (last?.ownAck === "staged" && !(await this.#confirm(last, finished.slice(0, covered)))) return false;
    for (const job of finished.slice(covered)) this.acks.add(lane, job.delivery);
    if (unfinished) this.#release(unfinished, jobs);
    return !unfinished;
  }

  #release(job: RunningJob, jobs: RunningJob[]): void {
    const { lane, failure, interrupted } = job;
    // The broker may hold the lease a moment longer. An ack would then keep the loss from counting towards maxDeliveries.
    if (interrupted && clock.now() > lane.lease.expiresAt) return;
    const nack = interrupted || !failure ? INTERRUPTED : this.#nack(job, failure);
    if (failure && nack.error) this.#log(job, failure, nack.status === "dlq");
    const isWhole = failure?.error instanceof RetryLater && failure.error.wholePartition;
    if (isWhole && nack.delayMs) this.worker.postpone(job.delivery, nack.delayMs);
    const outcome = { ...nack, started: this.#started(job) };
    if (job.ownAck === "none") this.acks.add(lane, job.delivery, outcome);
    else void this.acks.probe(lane, job.delivery, outcome);
    // A nack releases the rest of the lane, unless it is rejected because the handler's own ack has committed.
    for (const { index, ownAck } of jobs) {
      const next = lane.deliveries[index + 1];
      if (next && index >= job.index && ownAck !== "none") void this.acks.probe(lane, next, NOT_STARTED);
    }
  }

  /** Only the broker knows whether an ack from SQL has committed. If it has not, the next job's ack would complete these jobs. */
  async #confirm(last: RunningJob, jobs: RunningJob[]): Promise<boolean> {
    const { lane } = last;
    const next = lane.deliveries[last.index + 1];
    if (!next && !last.ackError) {
      // This saves a request. A job that was rolled back returns when its lease expires, unless other jobs keep that alive.
      lane.lease.beforeRenewal.push(() => void this.#failUncommitted(last, jobs));
      return true;
    }
    const verdicts = await this.#failUncommitted(last, jobs);
    if (verdicts.every((verdict) => verdict === "already_completed")) return true;
    // If the broker cannot tell, the next pop shows where the partition stands.
    if (next && verdicts.includes("rejected")) void this.acks.probe(lane, next, NOT_STARTED);
    return false;
  }

  async #failUncommitted(last: RunningJob, jobs: RunningJob[]): Promise<Verdict[]> {
    const failure = { error: new RegentError("the transaction that called job.ack did not commit", { cause: last.ackError }) };
    const probe = (job: RunningJob) =>
      this.acks.probe(job.lane, job.delivery, { ...this.#nack(job, failure), started: this.#started(job) });
    const verdicts = await Promise.all(jobs.map(probe));
    const failed = jobs[verdicts.indexOf("accepted")];
    if (failed) this.#log(failed, failure);
    return verdicts;
  }

  #nack(job: RunningJob, failure: Failure): Nack {
    const nack = nackFor(failure, job.failures, this.worker.settings);
    const isRepeated = nack.status === "retry" && job.attempt > job.failures + 1;
    return isRepeated ? { ...nack, delayMs: Math.max(nack.delayMs ?? 0, REPEATED_DELAY_MIN_MS) } : nack;
  }

  /** A batch has also started the later jobs of an ordered lane, unless this job ran alone as a retry. */
  #started({ lane, index }: RunningJob): true | undefined {
    return this.worker.settings.batch && lane.lease.ordered && !(isRetry(lane) && index === 0) ? undefined : true;
  }

  /** Error trackers collect errors, so only a failure that needs attention has that level. */
  #log(job: RunningJob, failure: Failure, isDeadLetter = false): void {
    const isLast = isDeadLetter || job.isLastAttempt;
    const level = isLast || (job.delivery.retryLimit === Infinity && job.failures === QUIET_RETRIES) ? "error" : "warn";
    if (this.#logged[level].has(failure)) return;
    this.#logged[level].add(failure);
    const failed = isLast ? "failed, and is not retried" : level === "error" ? "keeps failing, and is retried without limit" : "failed";
    this.worker.http.log[level](`job ${job.id} of queue ${job.queue} ${failed}: ${errorDetails(failure.error)}`);
  }
}
