import { clock, nextTurn } from "./clock.js";
import type { WorkerContext } from "./context.js";
import { errorText } from "./error-text.js";
import { UnavailableError } from "./errors.js";
import type { Delivery, Lane } from "./lease.js";
import { pathSegment } from "./values.js";

/** A partition's acks wait for its pause. */
const TIMEOUT_MS = 5000;
/** Concurrent pauses shorten that wait. Each needs a connection, in the broker also one to the database. */
const CONCURRENT_MAX = 8;
/** The pause holds the job, so that a resume releases it too. Without any delay, the broker would count the job as stuck. */
const PAUSED_DELAY_MS = 1000;

/** Pauses the partitions that handlers have postponed as a whole. */
export class Postponements {
  /** All are keyed by the partition's id. */
  readonly #unsent = new Map<string, { delivery: Delivery; delayMs: number }>();
  readonly #open = new Set<string>();
  readonly #ends = new Map<string, number>();
  /** The actions that wait for each unsent or open pause. */
  readonly #waiting = new Map<string, (() => void)[]>();
  /** Until when each job has postponed its partition. */
  readonly #asked = new WeakMap<Delivery, number>();
  #hasWarned = false;

  constructor(private readonly worker: WorkerContext) {}

  add(delivery: Delivery, delayMs: number): void {
    const [id, now] = [delivery.partitionId, clock.now()];
    this.#asked.set(delivery, now + delayMs);
    if (now + delayMs <= Math.max(this.#ends.get(id) ?? now, now)) return;
    this.#unsent.set(id, { delivery, delayMs });
    this.#ends.set(id, now + delayMs);
    if (!this.#waiting.has(id)) this.#waiting.set(id, []);
    // The jobs of a batch share one request for each partition.
    void nextTurn().then(() => this.#sendMore());
  }

  /** Runs `action` when the partition's pause has been stored or has failed, or immediately if there is none. */
  afterPause({ partitionId }: Delivery, action: () => void): void {
    const waiting = this.#waiting.get(partitionId);
    if (waiting) waiting.push(action);
    else action();
  }

  /** Call this after the pause. If that has failed, the job keeps its own delay. */
  shorten<Nack extends { delayMs?: number }>(delivery: Delivery, nack?: Nack): Nack | undefined {
    if (!nack?.delayMs) return nack;
    const isHeld = (this.#ends.get(delivery.partitionId) ?? -Infinity) >= (this.#asked.get(delivery) ?? Infinity);
    return isHeld ? { ...nack, delayMs: Math.min(nack.delayMs, PAUSED_DELAY_MS) } : nack;
  }

  covers(lane: Lane): boolean {
    const end = this.#ends.get(lane.deliveries[0].partitionId);
    return end !== undefined && clock.now() < end;
  }

  /** Call this at each new pop. It cannot lease jobs of a partition that is already paused, and an operator may resume that partition. */
  forget(): void {
    for (const id of this.#ends.keys()) if (!this.#waiting.has(id)) this.#ends.delete(id);
  }

  #sendMore(): void {
    for (const [id, { delivery, delayMs }] of this.#unsent) {
      if (this.#open.size === CONCURRENT_MAX) return;
      if (this.#open.has(id)) continue;
      this.#unsent.delete(id);
      void this.#pause(delivery, delayMs);
    }
  }

  async #pause(delivery: Delivery, delayMs: number): Promise<void> {
    const ended = [delivery.partitionId];
    this.#open.add(delivery.partitionId);
    try {
      await this.#send(delivery, delayMs);
      this.#hasWarned = false;
    } catch (error) {
      this.#warn(delivery, error);
      if (error instanceof UnavailableError) {
        // Each further pause would wait as long.
        ended.push(...this.#unsent.keys());
        this.#unsent.clear();
      }
      for (const id of ended) this.#ends.delete(id);
    }
    this.#open.delete(delivery.partitionId);
    for (const id of ended) {
      if (this.#unsent.has(id) || this.#open.has(id)) continue;
      for (const action of this.#waiting.get(id) ?? []) action();
      this.#waiting.delete(id);
    }
    this.#sendMore();
  }

  async #send({ queue, partition }: Delivery, delayMs: number): Promise<void> {
    const { http, settings, closed } = this.worker;
    const where = `queues/${pathSegment(queue ?? settings.source.name)}/partitions/${pathSegment(partition)}`;
    const path = `/api/v1/consumer-groups/${pathSegment(settings.group)}/${where}/pause`;
    await http.send("POST", path, JSON.stringify({ delayMs }), { totalMs: TIMEOUT_MS, signal: closed });
  }

  #warn({ queue, partition }: Delivery, error: unknown): void {
    const { http, settings, closed } = this.worker;
    if (this.#hasWarned || closed.aborted) return;
    this.#hasWarned = true;
    const where = `partition ${partition} of queue ${queue ?? settings.source.name}`;
    http.log.warn(`only single jobs are postponed, because the worker could not pause ${where}: ${errorText(error)}`);
  }
}
