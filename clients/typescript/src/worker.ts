import { setMaxListeners } from "node:events";
import { setImmediate as nextTurn } from "node:timers/promises";
import { inspect } from "node:util";
import { createAck, HAND_BACK, nackFor, sendAcks, type Ack, type Nack } from "./acks.js";
import { Batcher } from "./batcher.js";
import { UnavailableError } from "./errors.js";
import type { Http } from "./http.js";
import { RunningJob } from "./job.js";
import { hasRepeatedIds, Lease, type Delivery, type Lane } from "./lease.js";
import { BATCH_MAX, Pace } from "./pace.js";

export interface WorkOptions {
  /** Every group receives each message once. Default: the queue's default group. */
  group?: string;
  /** How many jobs run at a time. Default: 1. */
  concurrency?: number;
  /** Whether a new, named group receives the messages that already exist. Default: `all`. */
  start?: "all" | "new";
  /** How soon the jobs of a dead worker run again. A live worker renews its leases. Default: 30. */
  leaseSeconds?: number;
  /** How long running jobs may take to finish at shutdown. Default: 25. */
  shutdownSeconds?: number;
  /** Stops the worker. Without it, SIGINT and SIGTERM do. */
  signal?: AbortSignal;
}

const POLL_MS = 20_000;
/** The pause after an empty pop that did not wait, as in pop maintenance mode. */
const POLL_PAUSE_MS = 500;
const TICK_MS = 250;
/** Jobs that have waited this long for a slot are handed back to other workers. */
const WAIT_MAX_MS = 1000;
/** A pop this young may be about to return jobs, which would stay leased if it were aborted. */
const POP_GRACE_MS = 1000;
const LAST_ACKS_MS = 4000;
/** Handlers that never wait for I/O would otherwise starve acks and renewals. */
const YIELD_MS = 10;

interface Slot<T> {
  lane?: Lane;
  job?: RunningJob<T>;
  yieldedAt: number;
}

export class Worker<T> {
  readonly #options: Required<Omit<WorkOptions, "signal">>;
  readonly #leaseMs: number;
  readonly #pace: Pace;
  readonly #leases = new Set<Lease>();
  readonly #slots = new Set<Slot<T>>();
  readonly #waiting: Lane[] = [];
  readonly #acks = new Batcher<Ack>((acks) => this.#sendAcks(acks));
  readonly #polling = new AbortController();
  readonly #closed = new AbortController();
  #polledAt = 0;
  #stoppedAt: number | undefined;
  #failure: { error: unknown } | undefined;
  #wake: (() => void) | undefined;

  constructor(
    private readonly http: Http,
    private readonly queue: string,
    private readonly handler: (job: RunningJob<T>) => unknown,
    { group = "__QUEUE_MODE__", concurrency = 1, start = "all", leaseSeconds = 30, shutdownSeconds = 25 }: WorkOptions,
  ) {
    for (const [name, value] of Object.entries({ concurrency, leaseSeconds })) {
      if (!Number.isInteger(value) || value < 1) throw new RangeError(`${name} must be a positive integer, not ${value}`);
    }
    if (!(shutdownSeconds >= 0)) throw new RangeError(`shutdownSeconds must be 0 or more, not ${shutdownSeconds}`);
    this.#options = { group, concurrency, start, leaseSeconds, shutdownSeconds };
    this.#leaseMs = leaseSeconds * 1000;
    this.#pace = new Pace(concurrency);
    setMaxListeners(0, this.#closed.signal);
  }

  async run(): Promise<void> {
    const ticker = setInterval(() => this.#tick(), TICK_MS);
    try {
      await this.#poll();
    } catch (error) {
      if (!this.#polling.signal.aborted) this.#fail(error);
    }
    await this.#shutDown();
    clearInterval(ticker);
    this.#closed.abort();
    if (this.#failure) throw this.#failure.error;
  }

  readonly stop = (): void => {
    this.#stoppedAt ??= performance.now();
    this.#tick();
  };

  get #stopping(): boolean {
    return this.#stoppedAt !== undefined;
  }

  #fail(error: unknown): void {
    if (this.#closed.signal.aborted) return;
    if (error instanceof UnavailableError) return this.http.warn(error.message);
    this.#failure ??= { error };
    this.stop();
  }

  async #until(condition: () => boolean, deadline = Infinity): Promise<void> {
    while (!condition() && performance.now() < deadline) await new Promise<void>((resolve) => (this.#wake = resolve));
    this.#wake = undefined;
  }

  #demand(): number {
    if (this.#acks.waiting.length > 2 * BATCH_MAX) return 0;
    return this.#pace.batch(this.#options.concurrency - this.#slots.size, this.#waiting.length);
  }

  async #poll(): Promise<void> {
    const { group, start, leaseSeconds } = this.#options;
    const query = `consumerGroup=${encodeURIComponent(group)}&subscriptionMode=${start}&leaseSeconds=${leaseSeconds}`;
    const path = `/api/v1/pop/queue/${encodeURIComponent(this.queue)}?${query}&wait=true&timeout=${POLL_MS}`;
    const limits = { totalMs: Infinity, attemptMs: POLL_MS + 10_000, signal: this.#polling.signal };
    for (;;) {
      await this.#until(() => this.#stopping || this.#demand() > 0);
      // Jobs that finish in the same turn of the event loop share a pop.
      await nextTurn();
      if (this.#stopping) return;
      const batch = this.#demand();
      if (batch === 0) continue;
      this.#polledAt = performance.now();
      const url = `${path}&batch=${batch}&partitions=${batch}`;
      const popped = await this.http.send<{ leaseId: string; messages: Delivery[] } | undefined>("GET", url, undefined, limits);
      if (popped?.messages.length !== batch) this.#pace.decay();
      if (popped?.messages.length) this.#accept(new Lease(popped.leaseId, this.#leaseMs), popped.messages);
      else if (performance.now() - this.#polledAt < POLL_MS / 2) await this.#until(() => this.#stopping, performance.now() + POLL_PAUSE_MS);
    }
  }

  #accept(lease: Lease, deliveries: Delivery[]): void {
    const lanes = lease.split(deliveries);
    const ambiguous = hasRepeatedIds(deliveries);
    this.#leases.add(lease);
    this.#pace.ordered = lease.ordered;
    this.#pace.singles = ambiguous ? deliveries.length : Math.max(this.#pace.singles - 1, 0);
    if (ambiguous || this.#stopping) return this.#handBack(lanes);
    this.#waiting.push(...lanes);
    while (this.#waiting.length > 0 && this.#slots.size < this.#options.concurrency) void this.#runSlot();
  }

  async #runSlot(): Promise<void> {
    const slot: Slot<T> = { yieldedAt: performance.now() };
    this.#slots.add(slot);
    while ((slot.lane = this.#waiting.shift())) {
      await this.#runLane(slot, slot.lane);
      slot.lane.lease.users--;
      if (this.#wake && this.#demand() > 0) this.#wake();
    }
    this.#slots.delete(slot);
    this.#wake?.();
  }

  async #runLane(slot: Slot<T>, lane: Lane): Promise<void> {
    const { lease, deliveries } = lane;
    for (const [index, delivery] of deliveries.entries()) {
      let now = performance.now();
      if (now - slot.yieldedAt > YIELD_MS) {
        await nextTurn();
        now = slot.yieldedAt = performance.now();
      }
      // A long lane was taken for quick jobs. If they turn out slow, it must not keep other partitions waiting.
      const overlong = index > 0 && deliveries.length > this.#options.concurrency && now - lease.receivedAt > WAIT_MAX_MS;
      if (this.#stopping || overlong || isLost(lane, now)) return this.#ack(lane, delivery, HAND_BACK);

      const job = (slot.job = new RunningJob<T>(this.http, delivery));
      let nack: Nack | undefined;
      try {
        await this.handler(job);
        // An interrupted handler may have returned early, so its job is not complete.
        if (job.interrupted) nack = HAND_BACK;
      } catch (error) {
        nack = job.interrupted ? HAND_BACK : nackFor(error);
        if (nack.error) this.http.warn(`job ${job.id} of queue ${this.queue} failed: ${inspect(error)}`);
      }
      // The shutdown has already handed this job back.
      if (!this.#slots.has(slot)) return;
      slot.job = undefined;
      this.#pace.record(performance.now() - now);
      if (nack || job.ownAck !== "done") this.#ack(lane, delivery, nack);
      if (!nack) continue;

      const next = deliveries[index + 1];
      if (next) this.#pace.decay();
      // A nack releases the rest of the lane, unless it is rejected because the handler's own ack has committed.
      if (next && job.ownAck !== "none") this.#ack(lane, next, HAND_BACK);
      return;
    }
  }

  #ack(lane: Lane, delivery: Delivery, nack?: Nack): void {
    lane.lease.users++;
    this.#acks.add(createAck(lane, delivery, nack));
  }

  #handBack(lanes: Lane[]): void {
    for (const lane of lanes) {
      this.#ack(lane, lane.deliveries[0], HAND_BACK);
      lane.lease.users--;
    }
  }

  async #sendAcks(acks: Ack[]): Promise<void> {
    try {
      await sendAcks(this.http, this.#options.group, acks, this.#leaseMs, this.#closed.signal);
    } catch (error) {
      this.#fail(error);
    }
    for (const ack of acks) ack.lane.lease.users--;
    this.#wake?.();
  }

  #tick(): void {
    const now = performance.now();
    // Waiting for a slow broker must not shrink the batches, which would load it even more.
    if (this.#slots.size > 0) this.#pace.decay();
    if (this.#stopping && now - this.#polledAt > POP_GRACE_MS) this.#polling.abort();
    const stale = this.#waiting.filter((lane) => this.#stopping || now - lane.lease.receivedAt > WAIT_MAX_MS);
    this.#handBack(this.#waiting.splice(0, stale.length));
    for (const lease of this.#leases) {
      if (lease.users === 0 || now > lease.expiresAt) this.#leases.delete(lease);
      else if (!lease.renewing && lease.expiresAt - now < (this.#leaseMs * 2) / 3) void this.#renew(lease);
    }
    for (const { lane, job } of this.#slots) {
      // A handler's own ack ends the lease, which is no loss.
      if (lane && job?.ownAck === "none" && isLost(lane, now)) job.abort("its lease was lost");
    }
    this.#wake?.();
  }

  async #renew(lease: Lease): Promise<void> {
    const sentAt = performance.now();
    const body = JSON.stringify({ seconds: this.#options.leaseSeconds });
    const limits = { totalMs: lease.expiresAt - sentAt, signal: this.#closed.signal };
    lease.renewing = true;
    try {
      const { success } = await this.http.send<{ success: boolean }>("POST", `/api/v1/lease/${lease.id}/extend`, body, limits);
      lease.expiresAt = success && this.#leases.has(lease) ? sentAt + this.#leaseMs : 0;
      lease.renewing = false;
    } catch (error) {
      this.#fail(error);
    }
  }

  async #shutDown(): Promise<void> {
    const deadline = (this.#stoppedAt ?? 0) + this.#options.shutdownSeconds * 1000;
    await this.#until(() => this.#slots.size === 0, deadline);
    for (const { lane, job } of this.#slots) {
      if (!lane || !job) continue;
      job.abort("the shutdown deadline has passed");
      this.#ack(lane, job.delivery, HAND_BACK);
    }
    this.#slots.clear();
    await this.#until(() => !this.#acks.draining, Math.max(deadline, performance.now() + LAST_ACKS_MS));
    if (this.#acks.draining) this.http.warn("stopped before all acks were confirmed, so some jobs may run again");
  }
}

function isLost(lane: Lane, now: number): boolean {
  return lane.lost || now > lane.lease.expiresAt;
}
