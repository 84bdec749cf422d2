import { setMaxListeners } from "node:events";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Acks, NOT_STARTED } from "./acks.js";
import { Backlog, WAIT_MAX_MS } from "./backlog.js";
import type { WorkerContext } from "./context.js";
import { UnavailableError } from "./errors.js";
import type { Handler } from "./handler.js";
import type { Http } from "./http.js";
import { hasRepeatedIds, isRetry, type Lane } from "./lease.js";
import { BATCH_MAX, Pace } from "./pace.js";
import { POLL_MS, Pops, type Pop } from "./pops.js";
import { Renewals } from "./renewals.js";
import { Runner, type Slot } from "./runner.js";
import type { Settings } from "./work-options.js";

/** The pause after an empty pop that did not wait, as in pop maintenance mode. */
const POLL_PAUSE_MS = 500;
const TICK_MS = 250;
/** A pop this young may be about to return jobs, which would stay leased if it were aborted. */
const POP_GRACE_MS = 1000;
const LAST_ACKS_MS = 4000;
const ACKS_BEFORE_POP_MS = 2000;
const UNCONFIRMED_ACKS_MAX = 3 * BATCH_MAX;

/** Decides when to pop, when to start jobs and when to end, for one group on a queue or namespace. */
export class Worker implements WorkerContext {
  readonly #pace: Pace;
  readonly #backlog: Backlog;
  readonly #runner: Runner;
  readonly #acks = new Acks(this);
  readonly #polling = new AbortController();
  readonly #closed = new AbortController();
  readonly #renewals = new Renewals(this);
  #freeSlots: number;
  #polledAt = 0;
  #tickedAt = 0;
  /** The longest time since the latest pop began in which the process was frozen or its event loop blocked. */
  #stallMs = 0;
  #stoppedAt: number | undefined;
  #batchTimer: NodeJS.Timeout | undefined;
  #wake: (() => void) | undefined;

  /** `onFatal` must stop the worker. */
  constructor(
    readonly http: Http,
    readonly settings: Settings,
    handler: Handler,
    private readonly onFatal: (error: unknown) => void,
  ) {
    this.#freeSlots = settings.concurrency;
    this.#pace = new Pace(settings.concurrency);
    this.#backlog = new Backlog(settings.batch, WAIT_MAX_MS[settings.source.kind]);
    this.#runner = new Runner(this, handler, this.#acks, this.#renewals, this.#pace);
    setMaxListeners(0, this.closed);
  }

  /** Returns whether any job has run. */
  async run(): Promise<boolean> {
    const ticker = setInterval(() => this.#tick(), TICK_MS);
    try {
      await this.#poll();
    } catch (error) {
      if (!this.#polling.signal.aborted) this.onFatal(error);
    }
    await this.#shutDown();
    clearInterval(ticker);
    clearTimeout(this.#batchTimer);
    this.#closed.abort();
    return this.#runner.hasRun;
  }

  stop(): void {
    this.#stoppedAt ??= performance.now();
    this.#tick();
  }

  get stopping(): boolean {
    return this.#stoppedAt !== undefined;
  }

  get closed(): AbortSignal {
    return this.#closed.signal;
  }

  report(error: unknown): void {
    if (this.closed.aborted) return;
    if (error instanceof UnavailableError) this.http.log.warn(error.message);
    else this.onFatal(error);
  }

  wake(): void {
    this.#wake?.();
  }

  get #idle(): boolean {
    return this.#backlog.isEmpty && this.#acks.unconfirmed === 0;
  }

  async #until(condition: () => boolean, deadline = Infinity): Promise<void> {
    while (!condition() && performance.now() < deadline) await new Promise<void>((resolve) => (this.#wake = resolve));
    this.#wake = undefined;
  }

  #demand(): number {
    const { batch } = this.settings;
    if (this.#acks.unconfirmed > UNCONFIRMED_ACKS_MAX) return 0;
    if (batch && this.#pace.singles === 0) return this.#freeSlots && Math.max(batch.size - this.#backlog.jobs, 0);
    return this.#pace.batch(this.#freeSlots, this.#backlog.jobs);
  }

  async #poll(): Promise<void> {
    const pops = new Pops(this);
    for (;;) {
      await this.#until(() => this.stopping || this.#demand() > 0);
      // Jobs that finish in the same turn of the event loop share a pop.
      await nextTurn();
      // Until their acks arrive, urgent jobs still hold their partitions and slots, and the pop would get jobs of a lower priority.
      if (this.settings.source.kind === "namespace") await this.#until(this.#acks.barrier(), performance.now() + ACKS_BEFORE_POP_MS);
      if (this.stopping) return;
      const batch = this.#demand();
      if (batch === 0) continue;
      // A job that was unfinished when the pop began can hide the rest of its partition, or push further jobs.
      const wasIdle = this.#idle;
      this.#polledAt = this.#tickedAt = performance.now();
      this.#stallMs = 0;
      const popped = await pops.next(batch, this.#polling.signal);
      if (popped?.deliveries.length !== batch) this.#pace.decay();
      if (popped) this.#accept(popped);
      else if (this.settings.untilEmpty && wasIdle) return;
      if (!popped?.isUsable) await this.#afterEmptyPop();
    }
  }

  async #afterEmptyPop(): Promise<void> {
    const { untilEmpty } = this.settings;
    this.#backlog.flush ||= untilEmpty;
    this.#dispatch();
    if (performance.now() - this.#polledAt > POLL_MS / 2) return;
    await this.#until(() => this.stopping || (untilEmpty && this.#idle), performance.now() + POLL_PAUSE_MS);
  }

  #accept({ lease, deliveries, isUsable }: Pop): void {
    const lanes = lease.split(deliveries);
    const ambiguous = hasRepeatedIds(deliveries);
    this.#measureStall(lease.receivedAt);
    // The response may have lain unread while the lease expired. Its jobs then start only after a renewal has succeeded.
    if (this.#stallMs > lease.durationMs / 2) lease.renewAt = -Infinity;
    this.#renewals.add(lease);
    this.#backlog.flush = lease.ordered && this.#pace.singles > 0;
    this.#pace.ordered = lease.ordered;
    this.#pace.singles = ambiguous ? deliveries.length : Math.max(this.#pace.singles - 1, 0);
    if (ambiguous || !isUsable || this.stopping) {
      lease.users -= lanes.length;
      return this.#handBack(lanes);
    }
    for (const lane of lanes) this.#backlog.add(lane);
    this.#dispatch();
  }

  /** Fills the free slots, and sets the timer for a batch that is not yet full. */
  #dispatch(): void {
    const now = performance.now();
    while (this.#freeSlots > 0 && now >= this.#backlog.dueAt) void this.#runSlot();
    clearTimeout(this.#batchTimer);
    if (this.#freeSlots > 0 && this.#backlog.jobs > 0) this.#batchTimer = setTimeout(() => this.#dispatch(), this.#backlog.dueAt - now);
  }

  async #runSlot(): Promise<void> {
    const slot: Slot = { yieldedAt: -Infinity };
    this.#freeSlots--;
    for (let lanes; (lanes = this.#backlog.take(performance.now()))[0];) {
      try {
        await (this.settings.batch && !isRetry(lanes[0]) ? this.#runner.runBatch(slot, lanes) : this.#runner.runLane(slot, lanes[0]));
      } catch (error) {
        this.report(error);
      }
      for (const lane of lanes) this.#backlog.finish(lane);
      // The next tick would come too late to keep a slow job out of the slot that an urgent one needs.
      if (this.settings.source.kind === "namespace") this.#handBackOverdue(performance.now());
      if (this.#wake && this.#demand() > 0) this.#wake();
    }
    this.#freeSlots++;
    this.#dispatch();
    this.wake();
  }

  #handBack(lanes: Lane[]): void {
    for (const lane of lanes) this.#acks.add(lane, lane.deliveries[0], NOT_STARTED);
  }

  #handBackOverdue(now: number): void {
    if (!this.#backlog.isOverdue(now)) return;
    // Taking the jobs in advance again would hold their partitions' slots, and use up their rate.
    this.#pace.reset();
    // In a namespace, the jobs that were popped later may have a lower priority, and must not overtake the overdue ones.
    this.#handBack(this.#backlog.evict(this.settings.source.kind === "namespace" ? Infinity : now));
  }

  #measureStall(now: number): void {
    this.#stallMs = Math.max(this.#stallMs, now - this.#tickedAt - TICK_MS);
    this.#tickedAt = now;
  }

  #tick(): void {
    const now = performance.now();
    this.#measureStall(now);
    // Waiting for a slow broker must not shrink the batches, which would load it even more.
    if (this.#freeSlots < this.settings.concurrency) this.#pace.decay();
    if (this.stopping && now - this.#polledAt > POP_GRACE_MS) this.#polling.abort();
    this.#dispatch();
    if (!this.stopping) {
      this.#handBackOverdue(now);
      this.#handBack(this.#backlog.evict(now));
    }
    this.#renewals.renewDue(now);
    this.#runner.interruptLost(now);
    this.wake();
  }

  async #shutDown(): Promise<void> {
    const deadline = (this.#stoppedAt ??= performance.now()) + this.settings.shutdownSeconds * 1000;
    // Only now is no pop open that could take these jobs again.
    this.#handBack(this.#backlog.evict(Infinity));
    await this.#until(() => this.#backlog.isEmpty, deadline);
    this.#runner.abandonAll();
    await this.#until(() => this.#acks.unconfirmed === 0, Math.max(deadline, performance.now() + LAST_ACKS_MS));
    if (this.#acks.unconfirmed > 0) this.http.log.warn("stopped before all acks were confirmed, so some jobs may run again");
  }
}
