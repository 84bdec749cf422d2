import { clock } from "./clock.js";
import type { WorkerContext } from "./context.js";
import type { Lease } from "./lease.js";
import { hasField } from "./responses.js";

const LEASES_PER_REQUEST = 1000;
/** A batch that waits collects a lease with each pop. Its worker renews them at most this often in the time of one lease. */
const ROUNDS_PER_LEASE = 12;

interface Extended {
  success: boolean;
  /** Only if the request has named other leases. */
  ended?: string[];
  locked?: string[];
}

/** Keeps a worker's leases alive for as long as they are in use. Leases that are due together share a request. */
export class Renewals {
  /** Those of all running workers, which share one event loop. */
  static readonly #all = new Set<Renewals>();
  /** Each lease, with its renewal if one is under way. */
  readonly #leases = new Map<Lease, Promise<void> | undefined>();
  #sentAt = -Infinity;

  constructor(private readonly worker: WorkerContext) {
    Renewals.#all.add(this);
    worker.closed.addEventListener("abort", () => Renewals.#all.delete(this));
  }

  /** The renewals of all leases in this process that have less than half of their time left. */
  static urgent(now: number): Promise<void>[] {
    return [...Renewals.#all].flatMap((renewals) => {
      renewals.renewDue(now);
      return [...renewals.#leases].flatMap(([lease, renewal]) =>
        renewal && lease.expiresAt - now < lease.durationMs / 2 ? [renewal] : [],
      );
    });
  }

  add(lease: Lease): void {
    this.#leases.set(lease, undefined);
  }

  renewDue(now: number): void {
    const due: Lease[] = [];
    for (const [lease, renewal] of this.#leases) {
      if (lease.users === 0 || now > lease.expiresAt) {
        lease.end();
        this.#leases.delete(lease);
      } else if (!renewal && now > lease.renewAt) {
        due.push(lease);
      }
    }
    if (due.every((lease) => this.#mayWait(lease, now))) return;
    this.#sentAt = now;
    for (const durationMs of new Set(due.map((lease) => lease.durationMs))) {
      const alike = due.filter((lease) => lease.durationMs === durationMs);
      while (alike.length > 0) this.#start(alike.splice(0, LEASES_PER_REQUEST));
    }
  }

  /** The renewal that a job must wait for, if one is due. Handlers that block the event loop would otherwise keep it from being sent. */
  pending(lease: Lease, now: number): Promise<void> | undefined {
    if (now <= lease.renewAt) return undefined;
    if (!this.#mayWait(lease, now)) this.renewDue(now);
    return this.#leases.get(lease);
  }

  #mayWait(lease: Lease, now: number): boolean {
    const gapMs = Math.min(lease.durationMs / ROUNDS_PER_LEASE, this.worker.settings.batch?.waitMs ?? 0);
    return now < Math.min(this.#sentAt, lease.renewAt) + gapMs;
  }

  #start(leases: Lease[]): void {
    const renewal = this.#renew(leases).then((undecided) => {
      for (const lease of leases) if (this.#leases.has(lease)) this.#leases.set(lease, undefined);
      for (const lease of undecided) if (this.#leases.has(lease)) this.#start([lease]);
    });
    for (const lease of leases) this.#leases.set(lease, renewal);
  }

  /** Returns the leases that need a request of their own. */
  async #renew(leases: Lease[]): Promise<Lease[]> {
    const { http, closed } = this.worker;
    const sentAt = clock.now();
    const [first, ...others] = leases as [Lease, ...Lease[]];
    const body = JSON.stringify({ seconds: first.durationMs / 1000, otherLeaseIds: others[0] && others.map((lease) => lease.id) });
    const totalMs = Math.max(...leases.map((lease) => lease.expiresAt)) - sentAt;
    const options = { purpose: "work", accepts: hasField(others[0] ? "ended" : "success"), totalMs, signal: closed } as const;
    for (const lease of leases) for (const action of lease.beforeRenewal.splice(0)) action();
    try {
      const result = await http.send<Extended>("POST", `/api/v1/lease/${first.id}/extend`, body, options);
      const [ended, locked] = [new Set(result.ended ?? (result.success ? [] : [first.id])), new Set(result.locked)];
      for (const lease of leases) {
        if (ended.has(lease.id)) lease.end();
        else if (!locked.has(lease.id)) lease.extend(sentAt, clock.now());
      }
      return leases.filter((lease) => locked.has(lease.id));
    } catch (error) {
      // The request has already been retried for as long as the leases allow.
      for (const lease of leases) {
        lease.renewAt = Infinity;
        if (lease.isDoubtful) lease.end();
      }
      this.worker.report(error);
      return [];
    }
  }
}
