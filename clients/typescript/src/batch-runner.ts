import { NOT_STARTED, type Acks } from "./acks.js";
import { clock, sleep } from "./clock.js";
import type { WorkerContext } from "./context.js";
import { errorDetails } from "./error-text.js";
import { DeadLetter, RetryLater } from "./errors.js";
import { Halves } from "./halves.js";
import { isLost, type Lane } from "./lease.js";
import type { Part, Runner, Slot } from "./runner.js";
import { RunningJob, type Failure } from "./running-job.js";

const BACKOFF_MIN_MS = 10;
const BACKOFF_MAX_MS = 1000;

/** Runs batches. One that throws keeps its leases and runs again in halves, so only a job that throws alone has failed. */
export class BatchRunner {
  readonly #batches = new Set<Halves>();
  /** In an outage every job throws alone. The backoff then lets about one a second fail, and the others stay in their batches. */
  #backoffMs = BACKOFF_MIN_MS;

  constructor(
    private readonly worker: WorkerContext,
    private readonly runner: Runner,
    private readonly acks: Acks,
  ) {}

  async run(slot: Slot, lanes: Lane[], onEnded: (lane: Lane) => void): Promise<void> {
    const jobs = lanes.flatMap((lane) => Array.from({ length: endOf(lane) }, (_, index) => new RunningJob(this.worker, lane, index)));
    const halves = new Halves(jobs, onEnded);
    this.#batches.add(halves);
    try {
      for (let next; (next = halves.peek()).length > 0;) {
        const nextLanes = next.map((job) => job.lane);
        for (let pause; (pause = this.runner.pause(slot, nextLanes));) await pause;
        await this.#runNext(halves);
      }
    } finally {
      this.#batches.delete(halves);
    }
  }

  /** At the shutdown deadline, hands back the halves that wait. The nacks of the abandoned calls have released the rest of their lanes. */
  handBackAll(abandoned: Lane[]): void {
    for (const halves of this.#batches) {
      for (const lane of abandoned) halves.end(lane);
      for (let jobs; (jobs = halves.take()).length > 0;) for (const part of partsOf(jobs)) this.#handBack(halves, part);
    }
  }

  async #runNext(halves: Halves): Promise<void> {
    const parts: Part[] = [];
    for (const part of partsOf(halves.take())) {
      if (this.worker.stopping || isLost(part.lane, clock.now())) this.#handBack(halves, part);
      else parts.push(part);
    }
    const jobs = parts.flatMap((part) => part.jobs);
    for (const part of parts) part.jobs.reduce((previous, job) => (job.follow(previous), job));
    const runnable = jobs.filter((job) => !job.blocked);
    const ending = await this.runner.call(parts, jobs);
    if (!ending) return;
    const { thrown } = ending;
    if (thrown && this.#halve(halves, jobs, runnable.length, thrown)) return;
    if (thrown) for (const job of jobs) job.failure ??= thrown;
    else if (runnable.some((job) => !job.abandonedBy && !job.interrupted)) this.#backoffMs = BACKOFF_MIN_MS;
    await Promise.all(parts.map((part) => this.#settle(halves, part)));
    if (thrown && runnable.length === 1) await this.#backOff(runnable[0] as RunningJob, thrown);
  }

  /** Returns whether the jobs run again. */
  #halve(halves: Halves, jobs: RunningJob[], runnable: number, thrown: Failure): boolean {
    if (runnable < 2 || thrown.error instanceof RetryLater || jobs.some((job) => job.interrupted)) return false;
    if (!jobs.some((job) => job.mayRunAgain && !job.blocked)) return false;
    if (jobs.some((job) => job.ownAck !== "none")) {
      // Only the broker knows which of these acks have committed. It delivers the other jobs again, and they then run alone.
      const shared = { ...thrown, isShared: true };
      for (const job of jobs) if (job.mayRunAgain) job.failure ??= shared;
      return false;
    }
    const { log } = this.worker.http;
    if (!jobs[0]?.isRepeat) log.warn(`a batch of ${runnable} jobs threw, and runs again in halves: ${errorDetails(thrown.error)}`);
    // In a namespace, a batch can also have jobs of a queue without retries.
    for (const job of jobs) if (!job.mayRunAgain) job.block(thrown);
    halves.split(jobs);
    return true;
  }

  async #settle(halves: Halves, { lane, jobs }: Part): Promise<void> {
    const next = (jobs.at(-1) as RunningJob).index + 1;
    const goesOn = await this.runner.outcomes.settle(lane, jobs);
    if (goesOn && next < endOf(lane)) return;
    const leftOut = lane.deliveries[next];
    if (goesOn && leftOut) this.acks.add(lane, leftOut, NOT_STARTED);
    halves.end(lane);
  }

  #handBack(halves: Halves, { lane, jobs }: Part): void {
    const first = jobs[0] as RunningJob;
    if (first.isRepeat) {
      first.interrupted = !first.failure;
      void this.runner.outcomes.settle(lane, [first]);
    } else this.acks.add(lane, first.delivery, NOT_STARTED);
    halves.end(lane);
  }

  async #backOff(job: RunningJob, { error }: Failure): Promise<void> {
    if (!job.mayRunAgain || job.failures > 0 || job.interrupted || error instanceof DeadLetter || error instanceof RetryLater) return;
    const { settings, stopping, closed } = this.worker;
    const delayMs = Math.min(this.#backoffMs, settings.retryDelaysMs[0] ?? 0);
    this.#backoffMs = Math.min(2 * this.#backoffMs, BACKOFF_MAX_MS);
    if (delayMs > 0 && !stopping) await sleep(delayMs, undefined, { signal: closed }).catch(() => undefined);
  }
}

/** A job that waits for earlier ones must not share their batch, so the lane's part of a batch ends before it. */
function endOf({ deliveries }: Lane): number {
  const end = deliveries.findIndex((delivery, index) => index > 0 && delivery.deadLettersBefore !== undefined);
  return end < 0 ? deliveries.length : end;
}

function partsOf(jobs: RunningJob[]): Part[] {
  const parts: Part[] = [];
  for (const job of jobs) {
    const last = parts.at(-1);
    if (last?.lane === job.lane) last.jobs.push(job);
    else parts.push({ lane: job.lane, jobs: [job] });
  }
  return parts;
}
