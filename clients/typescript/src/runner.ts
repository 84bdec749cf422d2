import { AsyncResource } from "node:async_hooks";
import { NOT_STARTED, type Acks } from "./acks.js";
import { WAIT_MAX_MS } from "./backlog.js";
import { clock, nextTurn, sleep } from "./clock.js";
import type { WorkerContext } from "./context.js";
import { LeaseLostError, ungroup } from "./errors.js";
import type { Handler } from "./handler.js";
import { isLost, type Lane } from "./lease.js";
import { Outcomes } from "./outcomes.js";
import type { Pace } from "./pace.js";
import { Renewals } from "./renewals.js";
import { RunningJob, type Failure } from "./running-job.js";
import { TimeLimit } from "./time-limit.js";

/** Handlers that never wait for I/O would otherwise starve acks and renewals. */
const YIELD_MS = 10;
/** A turn of the event loop that takes this long shows that handlers block it. */
const BLOCKED_MS = 100;

/** One unit of a worker's concurrency. */
export interface Slot {
  yieldedAt: number;
}

/** The jobs of one lane in a call of the handler. */
export interface Part {
  lane: Lane;
  jobs: RunningJob[];
}

/** Calls the handler for the jobs of lanes, and interrupts it. */
export class Runner {
  readonly outcomes: Outcomes;
  readonly #calls = new Set<Part[]>();
  readonly #timeLimit: TimeLimit | undefined;

  constructor(
    private readonly worker: WorkerContext,
    private readonly handler: Handler,
    private readonly acks: Acks,
    private readonly renewals: Renewals,
    private readonly pace: Pace,
  ) {
    const { timeoutSeconds } = worker.settings;
    this.outcomes = new Outcomes(worker, acks);
    this.#timeLimit = timeoutSeconds ? new TimeLimit(worker, timeoutSeconds) : undefined;
  }

  async runLane(slot: Slot, lane: Lane): Promise<void> {
    const { deliveries } = lane;
    for (const [index, delivery] of deliveries.entries()) {
      for (let pause; (pause = this.pause(slot, [lane]));) await pause;
      const now = clock.now();
      const overlong = index > 0 && this.#isOverlong(lane, now);
      if (this.worker.stopping || overlong || isLost(lane, now)) return this.acks.add(lane, delivery, NOT_STARTED);
      const job = new RunningJob(this.worker, lane, index);
      const jobs = [job];
      const ending = await this.call([{ lane, jobs }], jobs);
      job.failure ??= ending?.thrown;
      const goesOn = ending !== undefined && (await this.outcomes.settle(lane, jobs));
      this.pace.record(clock.now() - now);
      if (!goesOn && index + 1 < deliveries.length) return this.pace.decay();
    }
  }

  interruptLost(now: number): void {
    // A handler's own ack ends the lease, which is no loss.
    const isGone = ({ lane, jobs }: Part) => isLost(lane, now) && jobs.every((job) => job.ownAck === "none");
    for (const parts of this.#calls) if (parts.some(isGone)) this.#interrupt(parts, new LeaseLostError("its lease was lost"));
  }

  /** Hands back the running jobs, without waiting for their handlers, and returns their lanes. */
  abandonAll(): Lane[] {
    const reason = new LeaseLostError("the shutdown deadline has passed");
    for (const parts of this.#calls) {
      this.#interrupt(parts, reason);
      for (const { lane, jobs } of parts) {
        for (const job of jobs) job.abandon(reason);
        void this.outcomes.settle(lane, jobs);
      }
    }
    const lanes = [...this.#calls].flat().map((part) => part.lane);
    this.#calls.clear();
    return lanes;
  }

  /** Slow jobs must not keep other partitions waiting behind a lane that was taken for quick ones, or urgent jobs behind any lane. */
  #isOverlong({ lease, deliveries }: Lane, now: number): boolean {
    const { source, concurrency } = this.worker.settings;
    return (deliveries.length > concurrency || source.kind === "namespace") && now - lease.receivedAt > WAIT_MAX_MS[source.kind];
  }

  /** A batch is interrupted as a whole, because its handler may return at the signal of any job. */
  #interrupt(parts: Part[], reason: Error): void {
    const jobs = parts.flatMap((part) => part.jobs).filter((job) => !job.signal.aborted);
    if (jobs[0]) this.worker.http.log.warn(`${jobs.length > 1 ? "the batch of " : ""}job ${jobs[0].id} was interrupted: ${reason.message}`);
    for (const job of jobs) job.interrupt(reason);
  }

  /** What a call must wait for. Ask again afterwards, because other handlers may have blocked the event loop meanwhile. */
  pause(slot: Slot, lanes: Lane[]): Promise<unknown> | undefined {
    const now = clock.now();
    if (now - slot.yieldedAt > YIELD_MS) return this.#yield(slot, now);
    for (const { lease } of lanes) {
      if (now < lease.startAt) return sleep(lease.startAt - now);
      const renewal = this.renewals.pending(lease, now);
      if (renewal) return renewal.then(() => (slot.yieldedAt = -Infinity));
    }
    return undefined;
  }

  async #yield(slot: Slot, since: number): Promise<void> {
    await nextTurn();
    const now = clock.now();
    const urgent = now - since > BLOCKED_MS ? Renewals.urgent(now) : [];
    if (urgent.length > 0) await Promise.all(urgent);
    else slot.yieldedAt = now;
  }

  /** Returns undefined if the shutdown has already handed the jobs back. */
  async call(parts: Part[], jobs: RunningJob[]): Promise<{ thrown?: Failure } | undefined> {
    // In a scope of its own, a handler's `AsyncLocalStorage.enterWith` does not reach later jobs.
    const start = () => new AsyncResource("RegentJob").runInAsyncScope(this.handler, undefined, jobs);
    let thrown: Failure | undefined;
    this.#calls.add(parts);
    try {
      await (this.#timeLimit ? this.#timeLimit.run(jobs, start) : start());
    } catch (error) {
      thrown = { error: ungroup(error) };
    }
    for (const job of jobs) job.endCall();
    return this.#calls.delete(parts) ? { thrown } : undefined;
  }
}
