import { clock } from "./clock.js";

/** A message as a pop returns it. */
export interface Delivery {
  transactionId: string;
  partition: string;
  partitionId: string;
  leaseId: string;
  consumerGroup: string;
  createdAt: string;
  headers?: Record<string, string>;
  data: unknown;
  offset: number;
  attempt: number;
  failures: number;
  /** Whether the broker delivers the job alone, because it keeps failing or losing its lease. */
  suspect?: boolean;
  skipped?: number;
  deadLettersBefore?: number;
  /** Only in a pop by namespace. */
  queue?: string;
  /** `Infinity` if there is none. */
  retryLimit: number;
}

/** Jobs that run one after another: a partition's part of a pop, or a single job of an unordered queue. */
export interface Lane {
  /** Lanes with the same key must not run at the same time. */
  readonly key: string;
  readonly lease: Lease;
  readonly deliveries: [Delivery, ...Delivery[]];
  /** The worker no longer holds these jobs, although the lease may continue for other lanes. */
  lost: boolean;
  /** The first job for which a batch handler has called `fail`. */
  firstFailed?: number;
  /** The latest job that the handler has tried to acknowledge by itself. */
  ownAckOffset?: number;
  /** An abandoned handler has called `ack`, and its transaction may still be open. */
  mayBeLocked?: boolean;
}

/** Even if renewals take very long, jobs get this much time to start between two of them. */
const RENEWAL_GAP_MS = 100;

/** The lease of one pop. Times are those of `clock.now()`. */
export class Lease {
  expiresAt: number;
  renewAt: number;
  /** The lease may have expired before its response arrived. Its jobs start only after a renewal has succeeded. */
  isDoubtful: boolean;
  /** Its jobs do not start earlier. */
  startAt = -Infinity;
  /** The number of unfinished lanes and unconfirmed acks. The lease is renewed until none is left. */
  users = 0;
  /** In a namespace, that of the jobs' queues. */
  priority = 0;
  /** Whether the broker knows of nothing that waits for its acks. */
  acksMayWait = false;
  /** When the latest successful renewal was sent. */
  renewedAt: number | undefined;
  /** When the latest of its lanes ended. */
  laneEndedAt: number;
  /** Actions that are needed only if the lease outlives the lane that added them. */
  readonly beforeRenewal: (() => void)[] = [];

  /** A lease is only as young as its request, because the response can have been held up for any time. */
  constructor(
    readonly id: string,
    readonly ordered: boolean,
    readonly durationMs: number,
    readonly receivedAt = clock.now(),
    requestedAt = receivedAt,
  ) {
    this.laneEndedAt = receivedAt;
    // A long poll looks the same as a late response, and its lease is new, so only the broker can tell.
    this.isDoubtful = receivedAt - requestedAt > durationMs / 3;
    this.expiresAt = (this.isDoubtful ? receivedAt : requestedAt) + durationMs;
    this.renewAt = this.isDoubtful ? -Infinity : receivedAt + durationMs / 3;
  }

  /** Records a renewal. A lease that has ended stays so, because its handlers have been interrupted. */
  extend(sentAt: number, now: number): void {
    if (this.expiresAt === -Infinity) return;
    this.isDoubtful = false;
    this.renewedAt = sentAt;
    this.expiresAt = sentAt + this.durationMs;
    this.renewAt = Math.max(sentAt + this.durationMs / 3, now + RENEWAL_GAP_MS);
  }

  end(): void {
    this.expiresAt = -Infinity;
  }

  split(deliveries: Delivery[]): Lane[] {
    const lanes: Lane[] = [];
    const partitions = new Map<string, Lane>();
    for (const delivery of deliveries) {
      const { partitionId, offset } = delivery;
      const known = this.ordered ? partitions.get(partitionId) : undefined;
      if (known) {
        known.deliveries.push(delivery);
        continue;
      }
      const key = this.ordered ? partitionId : `${partitionId}/${offset}`;
      const lane: Lane = { key, lease: this, deliveries: [delivery], lost: false };
      lanes.push(lane);
      if (this.ordered) partitions.set(partitionId, lane);
    }
    this.users += lanes.length;
    return lanes;
  }
}

/** Whether the lane's first job has failed before. */
export function isRetry(lane: Lane): boolean {
  return Boolean(lane.deliveries[0].failures);
}

export function isLost(lane: Lane, now: number): boolean {
  return lane.lost || now > lane.lease.expiresAt;
}
