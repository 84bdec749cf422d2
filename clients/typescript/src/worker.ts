import { setMaxListeners } from "node:events";
import { Acks, NOT_STARTED } from "./acks.js";
import { Backlog, WAIT_MAX_MS } from "./backlog.js";
import { BatchRunner } from "./batch-runner.js";
import { clearInterval, clearTimeout, clock, nextTurn, setInterval, setTimeout } from "./clock.js";
import type { Services, WorkerContext } from "./context.js";
import type { Drain } from "./drain.js";
import { UnavailableError } from "./errors.js";
import type { Handler } from "./handler.js";
import type { Http } from "./http.js";
import type { Delivery, Lane } from "./lease.js";
import { BATCH_MAX, Pace } from "./pace.js";
import { POLL_MS, Pops, type Pop } from "./pops.js";
import { Postponements } from "./postponements.js";
import type { Receipts } from "./receipts.js";
import { Renewals } from "./renewals.js";
import { Runner, type Slot } from "./runner.js";
import { Suspects, WAITS_ITS_TURN } from "./suspects.js";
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
  readonly http: Http;
  readonly receipts: Receipts;
  readonly #pace: Pace;
  readonly #backlog: Backlog;
  readonly #runner: Runner;
  readonly #batches: BatchRunner;
  readonly #postponements = new Postponements(this);
  readonly #acks = new Acks(this, this.#postponements);
  readonly #polling = new AbortController();
  readonly #closed = new AbortController();
  readonly #renewals = new Renewals(this);
  readonly #suspects = new Suspects(this);
  #freeSlots: number;
  #polledAt = 0;
  #stoppedAt: number | undefined;
  #batchTimer: NodeJS.Timeout | undefined;
  #wake: (() => void) | undefined;

  /** A worker with `untilEmpty` has a `drain`. `onFatal` must stop the worker. */
  constructor(
    services: Services,
    readonly settings: Settings,
    handler: Handler,
    private readonly drain: Drain | undefined,
    private readonly onFatal: (error: unknown) => void,
  ) {
    this.http = services.http;
    this.receipts = services.receipts;
    this.#freeSlots = settings.concurrency;
    this.#pace = new Pace(settings.concurrency);
    this.#backlog = new Backlog(settings.batch, WAIT_MAX_MS[settings.source.kind]);
    this.#runner = new Runner(this, handler, this.#acks, this.#renewals, this.#pace);
    this.#batches = new BatchRunner(this, this.#runner, this.#acks);
    setMaxListeners(0, this.closed);
  }

  /** Returns whether the worker has ended because it found no more jobs. */
  async run(): Promise<boolean> {
    const ticker = setInterval(() => this.#tick(), TICK_MS);
    let isEmpty = false;
    this.drain?.join(this);
    try {
      isEmpty = await this.#poll();
    } catch (error) {
      if (!this.#polling.signal.aborted) this.onFatal(error);
    }
    await this.#shutDown();
    clearInterval(ticker);
    clearTimeout(this.#batchTimer);
    this.#closed.abort();
    this.drain?.leave(this);
    return isEmpty;
  }

  stop(): void {
    this.#stoppedAt ??= clock.now();
    this.#acks.hurry();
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

  postpone(delivery: Delivery, delayMs: number): void {
    this.#postponements.add(delivery, delayMs);
    this.#handBack(this.#backlog.remove((lane) => this.#postponements.covers(lane)));
  }

  wake(): void {
    this.#wake?.();
  }

  get idle(): boolean {
    return this.#backlog.isEmpty && this.#acks.unconfirmed === 0;
  }

  async #until(condition: () => boolean, deadline = Infinity): Promise<void> {
    while (!condition() && clock.now() < deadline) await new Promise<void>((resolve) => (this.#wake = resolve));
    this.#wake = undefined;
  }

  #demand(): number {
    const { batch } = this.settings;
    if (this.#acks.unconfirmed > UNCONFIRMED_ACKS_MAX) return 0;
    if (batch) return this.#freeSlots && Math.max(batch.size - this.#backlog.jobs, 0);
    return this.#pace.batch(this.#freeSlots, this.#backlog.jobs);
  }

  async #poll(): Promise<boolean> {
    const pops = new Pops(this, this.#renewals);
    for (;;) {
      await this.#until(() => this.stopping || this.#demand() > 0);
      // Jobs that finish in the same turn of the event loop share a pop.
      await nextTurn();
      // Until their acks arrive, urgent jobs still hold their partitions and slots, and the pop would get jobs of a lower priority.
      if (this.settings.source.kind === "namespace") await this.#until(this.#acks.barrier(), clock.now() + ACKS_BEFORE_POP_MS);
      if (this.stopping) return false;
      const batch = this.#demand();
      if (batch === 0) continue;
      const endPop = this.drain?.beginPop(this);
      this.#polledAt = clock.now();
      this.#postponements.forget();
      const popped = await pops.next(batch, this.#backlog.open, this.#polling.signal);
      if (popped?.deliveries.length !== batch) this.#pace.decay();
      if (popped) this.#accept(popped);
      endPop?.(pops.finding);
      if (this.drain?.isEmpty(this)) {
        if (await this.#awaitOthers(this.drain)) return true;
      } else if (!popped) await this.#afterEmptyPop();
    }
  }

  /** Returns true if the other workers find no jobs either. */
  async #awaitOthers(drain: Drain): Promise<boolean> {
    await this.#until(() => this.stopping || drain.isDone || !drain.isEmpty(this));
    return drain.isDone && !this.stopping;
  }

  async #afterEmptyPop(): Promise<void> {
    this.#backlog.flush ||= this.settings.untilEmpty;
    this.#dispatch();
    if (clock.now() - this.#polledAt > POLL_MS / 2) return;
    await this.#until(() => this.stopping || this.drain?.isIdle === true, clock.now() + POLL_PAUSE_MS);
  }

  #accept({ lease, deliveries, isTruncated }: Pop): void {
    const lanes = lease.split(deliveries);
    this.#renewals.add(lease);
    this.#backlog.flush = isTruncated;
    this.#pace.ordered = lease.ordered;
    const isAdmitted = this.#suspects.admit(lease, deliveries);
    for (const lane of lanes) {
      if (this.stopping || !isAdmitted || this.#postponements.covers(lane)) {
        lease.users--;
        this.#acks.add(lane, lane.deliveries[0], isAdmitted ? NOT_STARTED : WAITS_ITS_TURN);
      } else this.#backlog.add(lane);
    }
    this.#dispatch();
  }

  /** Fills the free slots, and sets the timer for a batch that is not yet full. */
  #dispatch(): void {
    const now = clock.now();
    while (this.#freeSlots > 0 && now >= this.#backlog.dueAt) void this.#runSlot();
    clearTimeout(this.#batchTimer);
    if (this.#freeSlots > 0 && this.#backlog.jobs > 0) this.#batchTimer = setTimeout(() => this.#dispatch(), this.#backlog.dueAt - now);
  }

  async #runSlot(): Promise<void> {
    const slot: Slot = { yieldedAt: -Infinity };
    this.#freeSlots--;
    for (let lanes; (lanes = this.#backlog.take(clock.now()))[0];) {
      try {
        await (this.settings.batch ? this.#runBatch(slot, lanes) : this.#runner.runLane(slot, lanes[0]));
      } catch (error) {
        this.report(error);
      }
      if (!this.settings.batch) this.#backlog.finish(lanes[0]);
      // The next tick would come too late to keep a slow job out of the slot that an urgent one needs.
      if (this.settings.source.kind === "namespace") this.#handBackOverdue(clock.now());
      if (this.#wake && this.#demand() > 0) this.#wake();
    }
    this.#freeSlots++;
    this.#dispatch();
    this.wake();
  }

  /** Halving can take minutes in an outage, so each lane is released as soon as it is settled. */
  async #runBatch(slot: Slot, lanes: Lane[]): Promise<void> {
    const open = new Set(lanes);
    const finish = (lane: Lane) => open.delete(lane) && this.#backlog.finish(lane);
    await this.#batches.run(slot, lanes, finish).finally(() => lanes.forEach(finish));
  }

  #handBack(lanes: Lane[]): void {
    for (const lane of lanes) this.#acks.add(lane, lane.deliveries[0], NOT_STARTED);
  }

  #handBackOverdue(now: number): void {
    if (!this.#backlog.isOverdue(now)) return;
    // Taking the jobs in advance again would hold their partitions' slots.
    this.#pace.reset();
    // In a namespace, the jobs that were popped later may have a lower priority, and must not overtake the overdue ones.
    this.#handBack(this.#backlog.evict(this.settings.source.kind === "namespace" ? Infinity : now));
  }

  #tick(): void {
    const now = clock.now();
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
    const deadline = (this.#stoppedAt ??= clock.now()) + this.settings.shutdownSeconds * 1000;
    // Only now is no pop open that could take these jobs again.
    this.#handBack(this.#backlog.evict(Infinity));
    await this.#until(() => this.#backlog.isEmpty, deadline);
    this.#batches.handBackAll(this.#runner.abandonAll());
    await this.#until(() => this.#acks.unconfirmed === 0, Math.max(deadline, clock.now() + LAST_ACKS_MS));
    if (this.#acks.unconfirmed > 0) this.http.log.warn("stopped before all acks were confirmed, so some jobs may run again");
  }
}
