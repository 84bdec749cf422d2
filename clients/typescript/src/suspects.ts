import { clock } from "./clock.js";
import type { WorkerContext } from "./context.js";
import type { Delivery, Lease } from "./lease.js";

/** A suspect that must wait is handed back, because a crash would also count against a job that is merely held. */
export const WAITS_ITS_TURN = { status: "retry", started: false, delayMs: 2000 } as const;
/** Time for other suspects to be handed back. It is random, or two suspects that expired together could meet again and again. */
const START_DELAY_MIN_MS = 100;
const START_DELAY_MAX_MS = 400;

/**
 * A suspect is a job that may have crashed its process. A crash expires the leases of all workers in the process, so a harmless job would
 * reach `maxDeliveries` together with the culprit. The broker separates the suspects of one queue, and this class those of different ones.
 */
export class Suspects {
  static #workers = 0;
  static #admitted: { worker: WorkerContext; queue: string | undefined; lease: Lease }[] = [];

  constructor(private readonly worker: WorkerContext) {
    Suspects.#workers++;
    worker.closed.addEventListener("abort", () => {
      Suspects.#workers--;
      Suspects.#admitted = Suspects.#admitted.filter((one) => one.worker !== worker);
    });
  }

  /** Whether the jobs of a pop may run. */
  admit(lease: Lease, deliveries: Delivery[]): boolean {
    const [delivery] = deliveries;
    // The broker also calls a job that keeps failing a suspect. Only a run without an outcome can have been a crash.
    if (!delivery?.suspect || deliveries.length > 1 || delivery.attempt <= delivery.failures + 1) return true;
    const [{ worker }, { queue }, now] = [this, delivery, clock.now()];
    Suspects.#admitted = Suspects.#admitted.filter((one) => one.lease.users > 0 && now < one.lease.expiresAt);
    if (Suspects.#admitted.some((one) => one.worker !== worker || one.queue !== queue)) return false;
    Suspects.#admitted.push({ worker, queue, lease });
    if (Suspects.#workers > 1 || worker.settings.source.kind === "namespace") {
      lease.startAt = now + START_DELAY_MIN_MS + Math.random() * (START_DELAY_MAX_MS - START_DELAY_MIN_MS);
    }
    return true;
  }
}
