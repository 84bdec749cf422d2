/** The worker takes about this much work in advance. */
const AHEAD_MS = 100;
export const BATCH_MAX = 1000;

/** Decides how many jobs to pop, from the speed of recent jobs. Slow jobs are taken only for free slots. */
export class Pace {
  ordered = true;
  #meanMs = AHEAD_MS;
  /** A decaying count of finished jobs. It limits batches after a quiet time, and when handlers compete for the CPU. */
  #recent = 0;

  constructor(private readonly concurrency: number) {}

  record(durationMs: number): void {
    this.#meanMs += (durationMs - this.#meanMs) / 8;
    this.#recent++;
  }

  decay(): void {
    this.#recent >>= 1;
  }

  /** Takes nothing in advance until further jobs have finished. */
  reset(): void {
    this.#recent = 0;
  }

  /** The size of the next pop, or 0 if it should wait. */
  batch(freeSlots: number, waiting: number): number {
    const perSlot = Math.floor(AHEAD_MS / this.#meanMs);
    // An ordered batch may come from one partition, and then runs in one slot.
    if (this.ordered) return freeSlots && Math.min(Math.max(freeSlots, Math.min(perSlot, this.#recent)), BATCH_MAX);
    const ahead = Math.min(perSlot * this.concurrency, this.#recent, BATCH_MAX);
    return waiting > ahead / 2 ? 0 : Math.min(freeSlots + ahead - waiting, BATCH_MAX);
  }
}
