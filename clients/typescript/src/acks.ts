import { Batcher, jsonArray } from "./batcher.js";
import { clock, sleep } from "./clock.js";
import type { WorkerContext } from "./context.js";
import { errorText } from "./error-text.js";
import { DeadLetter, RetryLater, UnavailableError } from "./errors.js";
import type { Delivery, Lane, Lease } from "./lease.js";
import type { Postponements } from "./postponements.js";
import type { Failure } from "./running-job.js";
import { retryLimitOf, type Settings } from "./work-options.js";

/** What became of a job that was not completed. */
export interface Nack {
  status: "failed" | "retry" | "dlq";
  error?: string;
  delayMs?: number;
  fallbackDelayMs?: number;
  /** Whether this job has run. Either value also says that the later jobs of its lane have not. */
  started?: boolean;
  /** Tells the broker that a rejection is expected, and is no sign of a late worker. */
  probe?: true;
}

type Code = "retryable" | "already_completed" | "lease_lost" | "rejected";
export type Verdict = Code | "accepted";

interface Result {
  error?: string | null;
  /** It comes with an error. */
  code: Code;
}

interface Ack {
  json: string;
  lane: Lane;
  /** That of a completed job. */
  offset?: number;
  /** Set if the sender expects a rejection, which then says nothing about the lane. */
  resolve?: (verdict: Verdict) => void;
  isDone: boolean;
}

export const NOT_STARTED: Nack = { status: "retry", started: false };
export const INTERRUPTED: Nack = { status: "retry" };
const RETRY_INTERVAL_MS = 500;
/** Acks for which nothing waits leave this long after the previous request. */
const PERIOD_MS = 20;
/** The broker shortens its own retry delays by up to this share too, so that jobs which failed together do not return together. */
const JITTER = 0.2;

export function nackFor({ error: thrown, isShared }: Failure, failures: number, { retryDelaysMs, isSet }: Settings): Nack {
  if (thrown instanceof RetryLater) return { status: "retry", delayMs: Math.ceil(thrown.delayMs) };
  if (thrown instanceof DeadLetter && !isShared) return { status: "dlq", error: errorText(thrown) };
  const fallbackDelayMs = retryDelaysMs[failures] ?? retryDelaysMs.at(-1) ?? 0;
  const delayMs = isSet.retryDelaysMs ? Math.ceil(fallbackDelayMs * (1 - JITTER * Math.random())) : undefined;
  return { status: "failed", error: errorText(thrown), delayMs, fallbackDelayMs };
}

/** Sends a worker's acks in the background and in order, and repeats those that failed for a transient reason. */
export class Acks {
  unconfirmed = 0;
  readonly #batcher = new Batcher<Ack>((acks) => this.#flush(acks), { waitMs: () => this.#sentAt + PERIOD_MS - clock.now() });
  /** These acks can wait for an open transaction, and must not hold up the others. */
  readonly #lockedBatcher = new Batcher<Ack>((acks) => this.#flush(acks));
  #latest: Ack | undefined;
  #sentAt = -Infinity;

  constructor(
    private readonly worker: WorkerContext,
    private readonly postponements: Postponements,
  ) {}

  /** A rejection marks the lane as lost. */
  add(lane: Lane, delivery: Delivery, nack?: Nack): void {
    this.#enqueue(lane, delivery, nack);
  }

  /** Sends a nack for a job that may be complete, and returns the broker's verdict. That is `retryable` if there was none. */
  probe(lane: Lane, delivery: Delivery, nack: Nack): Promise<Verdict> {
    return new Promise((resolve) => this.#enqueue(lane, delivery, { ...nack, probe: true }, resolve));
  }

  /** Returns a condition that holds once the present acks are done, apart from those that can wait for a transaction or a pause. */
  barrier(): () => boolean {
    const latest = this.#latest;
    return () => !latest || latest.isDone;
  }

  /** Sends the acks that are waiting for further ones. */
  hurry(): void {
    this.#batcher.hurry();
  }

  #enqueue(lane: Lane, delivery: Delivery, nack: Nack | undefined, resolve?: Ack["resolve"]): void {
    lane.lease.users++;
    this.unconfirmed++;
    // Before the pause, the broker would deliver the jobs that are handed back again.
    this.postponements.afterPause(delivery, () => {
      const json = this.#json(lane, delivery, this.postponements.shorten(delivery, nack));
      const ack: Ack = { lane, offset: nack ? undefined : delivery.offset, resolve, json, isDone: false };
      if (lane.mayBeLocked) return this.#lockedBatcher.add(ack);
      this.#latest = ack;
      this.#batcher.add(ack);
      if (nack || !this.#mayWait(lane.lease)) this.hurry();
    });
  }

  /** The offset names the message exactly, even if its id repeats or has expired. */
  #json(lane: Lane, delivery: Delivery, nack?: Nack): string {
    const { transactionId, partitionId, leaseId, offset } = delivery;
    const ack = { transactionId, partitionId, leaseId, offset };
    if (nack) return JSON.stringify({ ...ack, ...nack, keepLease: true, keepOrder: true, retryLimit: retryLimitOf(this.worker.settings) });
    // The handler's own ack of a later job can overtake this one and end the lease. The broker must not report that as a late ack.
    return JSON.stringify(delivery === lane.deliveries.at(-1) ? ack : { ...ack, probe: true });
  }

  /** The next pop waits for the acks in a namespace and with `untilEmpty`. An ack also makes a renewal that is due unnecessary. */
  #mayWait(lease: Lease): boolean {
    const { settings, stopping } = this.worker;
    return lease.acksMayWait && settings.source.kind === "queue" && !settings.untilEmpty && !stopping && clock.now() < lease.renewAt;
  }

  async #flush(acks: Ack[]): Promise<void> {
    this.#sentAt = clock.now();
    const deadline = this.#sentAt + longestLeaseMs(acks);
    try {
      for (let rest = await this.#send(acks); rest.length > 0; rest = await this.#send(rest)) {
        if (clock.now() > deadline) throw new UnavailableError("the broker could not store acks, so their jobs will run again");
        await sleep(RETRY_INTERVAL_MS, undefined, { signal: this.worker.closed });
      }
    } catch (error) {
      this.worker.report(error);
    }
    for (const ack of acks) {
      ack.isDone = true;
      ack.lane.lease.users--;
      ack.resolve?.("retryable");
    }
    if (this.#latest?.isDone) this.#latest = undefined;
    this.unconfirmed -= acks.length;
    this.worker.wake();
  }

  /** Returns the acks to send again. */
  async #send(acks: Ack[]): Promise<Ack[]> {
    const { http, settings, closed } = this.worker;
    const body = `{"consumerGroup":${JSON.stringify(settings.group)},"acknowledgments":${jsonArray(acks)}}`;
    const accepts = (results: unknown) => Array.isArray(results) && results.length === acks.length;
    const options = { purpose: "work", accepts, totalMs: longestLeaseMs(acks), signal: closed } as const;
    const results = await http.send<Result[]>("POST", "/api/v1/ack/batch", body, options);
    const again: Ack[] = [];
    const rejections = new Set<Result["error"]>();
    acks.forEach((ack, index) => {
      const result = results[index] as Result;
      const verdict = result.error ? result.code : "accepted";
      if (verdict === "retryable") {
        again.push(ack);
      } else if (ack.resolve) {
        ack.resolve(verdict);
      } else if (verdict !== "accepted" && verdict !== "already_completed" && !isCovered(ack)) {
        ack.lane.lost = true;
        rejections.add(result.error);
      }
    });
    if (rejections.size > 0) http.log.warn(`acks were rejected, so their jobs may run again: ${[...rejections].slice(0, 3).join("; ")}`);
    return again;
  }
}

/** An ack is worth repeating for as long as its lease would keep the job from other workers. */
function longestLeaseMs(acks: Ack[]): number {
  return acks.reduce((longest, { lane }) => Math.max(longest, lane.lease.durationMs), 0);
}

/** Whether the handler has acknowledged a later job of the lane by itself. That ack completes this job too, or is refused as well. */
function isCovered({ lane, offset }: Ack): boolean {
  return offset !== undefined && offset < (lane.ownAckOffset ?? -1);
}
