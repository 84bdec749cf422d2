import { clock } from "./clock.js";
import type { WorkerContext } from "./context.js";
import type { Lease } from "./lease.js";
import { hasField } from "./responses.js";

/** Keeps a worker's leases alive for as long as they are in use. */
export class Renewals {
  /** Those of all running workers, which share one event loop. */
  static readonly #all = new Set<Renewals>();
  /** Each lease, with its renewal if one is under way. */
  readonly #leases = new Map<Lease, Promise<void> | undefined>();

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
    for (const [lease, renewal] of this.#leases) {
      if (lease.users === 0 || now > lease.expiresAt) {
        lease.end();
        this.#leases.delete(lease);
      } else if (!renewal && now > lease.renewAt) {
        this.#leases.set(lease, this.#renew(lease));
      }
    }
  }

  /** The renewal that a job must wait for, if one is due. Handlers that block the event loop would otherwise keep it from being sent. */
  pending(lease: Lease, now: number): Promise<void> | undefined {
    if (now <= lease.renewAt) return undefined;
    this.renewDue(now);
    return this.#leases.get(lease);
  }

  async #renew(lease: Lease): Promise<void> {
    const { http, closed } = this.worker;
    const sentAt = clock.now();
    const body = JSON.stringify({ seconds: lease.durationMs / 1000 });
    const options = { purpose: "work", accepts: hasField("success"), totalMs: lease.expiresAt - sentAt, signal: closed } as const;
    for (const action of lease.beforeRenewal.splice(0)) action();
    try {
      const { success } = await http.send<{ success: boolean }>("POST", `/api/v1/lease/${lease.id}/extend`, body, options);
      if (success) lease.extend(sentAt, clock.now());
      else lease.end();
    } catch (error) {
      // The request has already been retried for as long as the lease allows.
      lease.renewAt = Infinity;
      this.worker.report(error);
    }
    if (this.#leases.has(lease)) this.#leases.set(lease, undefined);
  }
}
