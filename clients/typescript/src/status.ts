// The lookup of one job.
import { RequestError, UnavailableError } from "./errors.js";
import type { Http } from "./http.js";
import { pathSegment } from "./values.js";

/** How far one consumer group has got with a job. */
export interface GroupStatus {
  /** The default group is `__QUEUE_MODE__`. */
  consumerGroup: string;
  state: "pending" | "running" | "retrying" | "waiting" | "completed" | "dead_letter";
  attempts: number | null;
  failures: number | null;
  lastError: string | null;
  nextAttemptAt: Date | null;
  /** Why the job is not delivered, such as `paused` or `partition_limit`. */
  waitsFor: string | null;
}

export interface JobStatus {
  id: string;
  partition: string;
  createdAt: Date;
  /** It is empty until the job has entered the queue, and a group has popped from that queue. */
  groups: GroupStatus[];
  /** When a delayed job with this id will enter the queue. */
  deliverAt: Date | null;
  /** The key of that delayed job, for `queue.cancel`. */
  key: string | null;
  /** Whether a job with this id was committed from SQL, and has not yet entered the queue. */
  isStaged: boolean;
  /** Whether the broker could not search the whole backlog, so that `groups` may miss a replay or a dead letter. */
  isTruncated: boolean;
}

interface Found {
  createdAt: string;
  groups?: (Omit<GroupStatus, "nextAttemptAt" | "waitsFor"> & { nextAttemptAt: string | null; waitsFor?: string })[];
  deliverAt?: string | null;
  timerKey?: string | null;
  staged?: boolean;
  truncated?: boolean;
}

export async function lookUp(http: Http, queue: string, partition: string, id: string): Promise<JobStatus | null> {
  const path = `/api/v1/resources/queues/${pathSegment(queue)}/partitions/${pathSegment(partition)}/messages/${pathSegment(id)}`;
  let found: Found | undefined;
  try {
    found = await http.send<Found | undefined>("GET", `${path}?includeDelayed=true`);
  } catch (error) {
    // Any other 404 comes from a proxy, or from a search that gave up.
    if (error instanceof RequestError && error.status === 404 && error.message.endsWith('{"error":"Message not found"}')) return null;
    throw error;
  }
  if (!found?.groups) throw new UnavailableError(`GET ${path}: the response is not from a broker`);
  const groups = found.groups.map(({ consumerGroup, state, attempts, failures, lastError, nextAttemptAt, waitsFor = null }) => {
    return { consumerGroup, state, attempts, failures, lastError, nextAttemptAt: dateOf(nextAttemptAt), waitsFor };
  });
  const { createdAt, deliverAt, timerKey: key = null, staged: isStaged = false, truncated: isTruncated = false } = found;
  return { id, partition, createdAt: new Date(createdAt), groups, deliverAt: dateOf(deliverAt), key, isStaged, isTruncated };
}

function dateOf(text: string | null | undefined): Date | null {
  return text ? new Date(text) : null;
}
