/** A message as a pop returns it. */
export interface Delivery {
  transactionId: string;
  partition: string;
  partitionId: string;
  leaseId: string;
  consumerGroup: string;
  deliveryAttempt: number;
  createdAt: string;
  headers?: Record<string, string>;
  data: unknown;
}

/** Jobs that run one after another: a partition's part of a pop, or a single job of an unordered queue. */
export interface Lane {
  readonly lease: Lease;
  readonly deliveries: [Delivery, ...Delivery[]];
  /** The worker no longer holds these jobs, although the lease may continue for other lanes. */
  lost: boolean;
}

const UNORDERED_LEASE = /^.{14}7[89a-f].{12}0{8}$/;

/** The lease of one pop. Times are those of `performance.now()`. */
export class Lease {
  readonly ordered: boolean;
  readonly receivedAt = performance.now();
  expiresAt: number;
  renewing = false;
  /** The number of unfinished lanes and unconfirmed acks. The lease is renewed until none is left. */
  users = 0;

  constructor(
    readonly id: string,
    durationMs: number,
  ) {
    // The id is right even if the kind of the queue changes while the worker runs.
    this.ordered = !UNORDERED_LEASE.test(id);
    this.expiresAt = this.receivedAt + durationMs;
  }

  split(deliveries: Delivery[]): Lane[] {
    const lanes: Lane[] = [];
    const partitions = new Map<string, Lane>();
    for (const delivery of deliveries) {
      const known = this.ordered ? partitions.get(delivery.partitionId) : undefined;
      if (known) {
        known.deliveries.push(delivery);
        continue;
      }
      const lane: Lane = { lease: this, deliveries: [delivery], lost: false };
      lanes.push(lane);
      if (this.ordered) partitions.set(delivery.partitionId, lane);
    }
    this.users += lanes.length;
    return lanes;
  }
}

/** Whether an ack could be applied to the wrong message. Ids can repeat outside the deduplication window. */
export function hasRepeatedIds(deliveries: Delivery[]): boolean {
  const repeats = (key: (delivery: Delivery) => string) => new Set(deliveries.map(key)).size < deliveries.length;
  return repeats((one) => one.transactionId) && repeats((one) => one.partitionId + one.transactionId);
}
