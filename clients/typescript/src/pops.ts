import { clock, sleep } from "./clock.js";
import type { WorkerContext } from "./context.js";
import type { Finding } from "./drain.js";
import { FilterMismatchError, RegentError, RequestError } from "./errors.js";
import { Lease, type Delivery, type Lane } from "./lease.js";
import { Link } from "./link.js";
import type { Renewals } from "./renewals.js";
import { field } from "./responses.js";
import { retryLimitOf, type Settings } from "./work-options.js";

export const POLL_MS = 20_000;
/** With `untilEmpty`, a pop still waits briefly, because a push from SQL needs a moment to reach its queue. */
const SHORT_POLL_MS = 500;
const RESPONSE_MS = 10_000;
const LOGGED_QUEUES_MAX = 10_000;
/** While a higher priority waits, lower ones get one in this many slots. */
const SLOTS_PER_LOW_PRIORITY_SLOT = 5;
const TOO_OLD = "the broker is too old: this client needs Regent 0.8.0 or newer to run a worker";
const IGNORES_FILTER = "the broker ignores the worker's filter: upgrade all brokers to Regent 0.9.0 or newer before you use where";
/** While its group has another filter, a worker polls with these delays, and repeats its error at this interval. */
const MISMATCH_DELAY_MIN_MS = 250;
const MISMATCH_DELAY_MAX_MS = 5000;
const MISMATCH_ERROR_MS = 60_000;

/** A retry limit of null means none. A message has its own only where that differs from the response's. */
interface Popped {
  leaseId: string;
  messages: (Omit<Delivery, "retryLimit"> & { retryLimit?: number | null })[];
  ordered: boolean;
  conflation?: boolean;
  filtered?: boolean;
  /** Only if the pop has left the choice to the queue. */
  leaseSeconds?: number;
  truncated?: boolean;
  unfinished?: "none" | "waiting" | "arriving";
  retryLimit?: number | null;
  /** Only in a pop by namespace. */
  priority?: number;
  higherPriority?: number;
  acksMayWait?: boolean;
}

export interface Pop {
  lease: Lease;
  deliveries: Delivery[];
  /** The response had no room for further jobs of an ordered partition, which no pop can get until these are done. */
  isTruncated: boolean;
}

/** Pops for a worker, and stops it if the broker or the group cannot do what it asks. */
export class Pops {
  /** What the latest pop has found. */
  finding: Finding = "pending";
  readonly #path: string;
  readonly #startedAt = clock.now();
  readonly #waitMs: number;
  readonly #link: Link;
  readonly #loggedQueues = new Set<string>();
  /** The highest priority that had jobs at the latest pop by namespace. */
  #topPriority = 0;
  /** The latest lease whose jobs were taken ahead of a higher priority. */
  #takenAhead: Lease | undefined;
  /** Since when every pop has reported jobs that are on their way. */
  #arrivingSince = Infinity;
  #hasPopped = false;
  #mismatchLoggedAt = -Infinity;

  constructor(
    private readonly worker: WorkerContext,
    renewals: Renewals,
  ) {
    const { source, group, where, start, leaseSeconds, maxDeliveries, isSet, untilEmpty, newestOnly } = worker.settings;
    const retryLimit = retryLimitOf(worker.settings);
    this.#waitMs = untilEmpty ? SHORT_POLL_MS : POLL_MS;
    this.#link = new Link(leaseSeconds, (lease) => renewals.add(lease));
    const query = [
      `consumerGroup=${encodeURIComponent(group)}&subscriptionMode=${start ?? "all&guardStart=true"}`,
      `conflation=${Boolean(newestOnly)}&strictConflation=true`,
      `leaseSeconds=${leaseSeconds}${isSet.leaseSeconds ? "" : "&preferLeaseTime=true"}&details=true`,
      `keepOrder=true${retryLimit === undefined ? "" : `&retryLimit=${retryLimit}`}`,
      `fallbackMaxDeliveries=${maxDeliveries}${isSet.maxDeliveries ? `&deliveryLimit=${maxDeliveries}` : ""}`,
      `wait=true&timeout=${this.#waitMs}${untilEmpty ? "&reportUnfinished=true" : ""}`,
    ];
    if (where) query.push(`where=${encodeURIComponent(where)}`);
    const name = encodeURIComponent(source.name);
    this.#path = `/api/v1/pop${source.kind === "queue" ? `/queue/${name}?` : `?namespace=${name}&`}${query.join("&")}`;
  }

  async next(batch: number, held: Iterable<Lane>, signal: AbortSignal): Promise<Pop | undefined> {
    const { http, settings } = this.worker;
    for (let mismatches = 0; ; mismatches++) {
      try {
        return await this.#pop(batch, held, signal);
      } catch (error) {
        if (!(error instanceof FilterMismatchError)) throw explained(error, settings);
        // An old worker outlasts a deployment that has changed the filter, so that a rollback resumes it.
        if (!this.#hasPopped || settings.untilEmpty) throw error;
        if (clock.now() - this.#mismatchLoggedAt > MISMATCH_ERROR_MS) {
          this.#mismatchLoggedAt = clock.now();
          http.log.error(`the worker takes no jobs while its group has another filter: ${error.message}`);
        }
      } finally {
        this.#link.end();
      }
      await sleep(Math.min(MISMATCH_DELAY_MIN_MS * 2 ** mismatches, MISMATCH_DELAY_MAX_MS), undefined, { signal });
      if (this.worker.stopping) return undefined;
    }
  }

  async #pop(batch: number, held: Iterable<Lane>, signal: AbortSignal): Promise<Pop | undefined> {
    const { http, settings } = this.worker;
    const totalMs = settings.untilEmpty ? http.timeoutMs : Infinity;
    const { onData } = this.#link;
    const options = { purpose: "work", accepts: isPopped, totalMs, attemptMs: this.#waitMs + RESPONSE_MS, signal, onData } as const;
    const share = settings.source.kind === "namespace" ? `&lowPriorityBatch=${this.#lowPriorityBatch(held)}` : "";
    // Groups that were registered since this worker began have started together with it, and need no `start`.
    const age = () => (settings.start ? "" : `&workerAgeMs=${Math.ceil(clock.now() - this.#startedAt)}`);
    const path = () => this.#path + this.#link.begin(batch) + share + age();
    const popped = await http.send<Popped | undefined>("GET", path, undefined, options);
    this.#hasPopped = true;
    if (popped) this.#checkConflation(popped);
    this.finding = this.#findingOf(popped);
    if (!popped?.messages.length) return undefined;
    const deliveries = this.#deliveriesOf(popped);
    const durationMs = (popped.leaseSeconds ?? settings.leaseSeconds) * 1000;
    const lease = new Lease(popped.leaseId, popped.ordered, durationMs, clock.now(), this.#link.complete());
    lease.priority = popped.priority ?? 0;
    lease.acksMayWait = popped.acksMayWait === true;
    this.#topPriority = popped.higherPriority ?? lease.priority;
    if (popped.higherPriority !== undefined) this.#takenAhead = lease;
    return { lease, deliveries, isTruncated: popped.truncated === true };
  }

  #deliveriesOf(popped: Popped): Delivery[] {
    const { http, settings } = this.worker;
    if (popped.retryLimit === undefined || (!settings.isSet.leaseSeconds && popped.leaseSeconds === undefined)) {
      // The error stops the worker, which then hands these jobs back.
      this.worker.report(new RegentError(TOO_OLD));
    } else if (settings.where && !popped.filtered) {
      this.worker.report(new RegentError(IGNORES_FILTER));
    } else if (settings.retryLimit !== undefined && settings.retryLimit !== (popped.retryLimit ?? Infinity)) {
      http.log.warnOnce("the broker ignores the worker's retryLimit, which needs Regent 0.9.0 or newer");
    }
    for (const message of popped.messages) {
      message.retryLimit = (message.retryLimit === undefined ? popped.retryLimit : message.retryLimit) ?? Infinity;
      if (message.queue !== undefined) this.#logQueue(message.queue);
    }
    return popped.messages as Delivery[];
  }

  /** Only the broker's word counts as empty. It gives none during pop maintenance. */
  #findingOf(popped: Popped | undefined): Finding {
    this.#arrivingSince = popped?.unfinished === "arriving" ? Math.min(this.#arrivingSince, clock.now()) : Infinity;
    if (popped?.messages.length) return "jobs";
    if (popped?.unfinished === "none") return "empty";
    return popped?.unfinished === "arriving" && clock.now() - this.#arrivingSince < this.worker.http.timeoutMs ? "arriving" : "pending";
  }

  #lowPriorityBatch(held: Iterable<Lane>): number {
    const { concurrency, batch } = this.worker.settings;
    if (this.#takenAhead) {
      // One slot is more than the share of a small worker, so it leaves a gap in proportion to the time for which that slot was used.
      const { receivedAt, laneEndedAt } = this.#takenAhead;
      if (clock.now() < receivedAt + ((laneEndedAt - receivedAt) * SLOTS_PER_LOW_PRIORITY_SLOT) / concurrency) return 0;
    }
    const leases = Array.from(held, (lane) => lane.lease).filter((lease) => lease.priority < this.#topPriority);
    // The jobs of one pop fit into one batch.
    const used = batch ? new Set(leases).size : leases.length;
    return Math.max(Math.max(Math.floor(concurrency / SLOTS_PER_LOW_PRIORITY_SLOT), 1) - used, 0) * (batch?.size ?? 1);
  }

  /** A queue joins a namespace by its name alone, so the handler may get jobs that nobody meant for it. */
  #logQueue(queue: string): void {
    if (this.#loggedQueues.has(queue) || this.#loggedQueues.size >= LOGGED_QUEUES_MAX) return;
    this.#loggedQueues.add(queue);
    const { source, group } = this.worker.settings;
    this.worker.http.log.info(`namespace ${source.name}: group ${group} starts to serve queue ${queue}`);
  }

  #checkConflation({ conflation = false, messages }: Popped): void {
    const { http, settings } = this.worker;
    const { source, group, newestOnly } = settings;
    const place = `${source.kind} ${source.name}`;
    if (conflation !== Boolean(newestOnly)) {
      const problem = `the first pop of group ${group} on ${place} has fixed newestOnly as ${conflation}`;
      const keep = source.kind === "queue" ? "pass newestOnly: true" : "serve that queue alone with newestOnly: true";
      const remedies = conflation ? `${keep} to keep skipping jobs, or use a new group to run them all` : "remove it, or use a new group";
      this.worker.report(new RequestError(`${problem}; ${remedies}`, 409));
    }
    if (conflation && messages.some(({ partition, skipped }) => skipped && partition === "Default")) {
      http.log.warnOnce(`newestOnly skipped jobs of ${place} in the partition Default, which all jobs without a partition share`);
    }
  }
}

function explained(error: unknown, { start }: Settings): unknown {
  const isGuard = error instanceof RequestError && error.status === 409 && !start;
  return isGuard ? new RequestError(`the worker's new group needs the option start: ${error.message}`, error.status, error.code) : error;
}

function isPopped(body: unknown): boolean {
  return body === undefined || Array.isArray(field(body, "messages"));
}
