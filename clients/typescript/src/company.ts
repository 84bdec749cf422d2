import { afterMicrotasks, clock } from "./clock.js";

/** While calls have company, a request starts this long after the previous one. */
const PERIOD_MS = 8;
/** One burst must not look like a steady stream. */
const ARRIVALS_MAX = 3;
/** The mean number of calls that arrive during a request, at which the waits begin and end. */
const CROWDED_FROM = 1.5;
const CROWDED_UNTIL = 0.75;
const RETRY_MS = 1000;
const IDLE_MS = 100;

/**
 * Decides whether a request waits for further calls. That pays only while calls arrive faster than responses, and independently of them.
 * Callers that await their responses all end up in one request after a wait. None then arrives during that request, which ends the waits.
 */
export class Company {
  /** Whether the callers that were just answered are running. Their next calls must not wait. */
  isAnswering = false;
  #arrivals = 0;
  #meanArrivals = 0;
  #isCrowded = false;
  #startedAt = -Infinity;
  #retryAt = -Infinity;

  waitMs(now = clock.now()): number {
    return this.#isCrowded ? this.#startedAt + PERIOD_MS - now : 0;
  }

  noteCall(): void {
    this.#arrivals++;
  }

  noteRequest(now = clock.now()): void {
    if (now - this.#startedAt > IDLE_MS) [this.#meanArrivals, this.#isCrowded] = [0, false];
    this.#startedAt = now;
    this.#arrivals = 0;
  }

  /** Call this from a microtask, before the callers get their results. */
  noteResponse(now = clock.now()): void {
    if (now < this.#retryAt) return;
    this.#meanArrivals += (Math.min(this.#arrivals, ARRIVALS_MAX) - this.#meanArrivals) / 8;
    if (this.#meanArrivals >= CROWDED_FROM) this.#isCrowded = true;
    else if (this.#isCrowded && this.#meanArrivals < CROWDED_UNTIL) {
      // Without this pause, a fixed number of callers would drift apart and be collected again all the time.
      [this.#meanArrivals, this.#isCrowded, this.#retryAt] = [0, false, now + RETRY_MS];
    }
    this.isAnswering = this.#isCrowded;
    if (this.isAnswering) afterMicrotasks(() => (this.isAnswering = false));
  }
}
