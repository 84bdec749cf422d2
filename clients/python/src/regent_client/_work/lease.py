import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

from .._job import BaseJob
from .._json import Json

# New jobs wait at most this long for a late renewal.
HOLD_SECONDS = 2
# The worker notes these in a delivery whose batch has raised: the half in which it runs again, and what was passed to `job.fail`.
HALF, ERROR = "_half", "_error"


class Lease:
    """The lease of one pop. It is only as young as its request, because the response may have waited in the network or unread."""

    def __init__(self, id: str, ordered: bool, seconds: float, requested_at: float, now: float) -> None:
        self.id, self.ordered, self.seconds, self.received_at = id, ordered, seconds, now
        # After a long poll or a late response, only a renewal can tell whether the worker still holds the jobs.
        self.is_in_doubt = now - requested_at > seconds / 3
        self.expires_at = (now if self.is_in_doubt else requested_at) + seconds
        self._due_at = now if self.is_in_doubt else now + seconds / 3
        self._late_since = math.inf
        self.renewing = False
        # In a namespace, that of the jobs' queues.
        self.priority = 0
        # Whether the acks that complete its jobs may wait to share a request.
        self.acks_may_wait = False
        # When the latest of its lanes ended.
        self.lane_ended_at = now
        # The number of unfinished lanes and unconfirmed acks. The lease is renewed until none is left.
        self.users = 0
        # Lanes that ended with an ack from SQL. If that rolled back, its jobs return when the lease expires, which a renewal would prevent.
        self.unchecked: list[tuple[Lane, list[BaseJob[Any]]]] = []

    def split(self, deliveries: list[Json]) -> list["Lane"]:
        parts: dict[Hashable, deque[Json]] = {}
        for one in deliveries:
            key = one["partitionId"] if self.ordered else (one["partitionId"], one.get("offset", one["id"]))
            parts.setdefault(key, deque()).append(one)
        self.users += len(parts)
        return [Lane(self, key, part, len(part)) for key, part in parts.items()]

    def is_due(self, now: float) -> bool:
        return not self.renewing and self._due_at <= now < self.expires_at

    def holds_jobs(self, now: float) -> bool:
        """Whether the renewal is so late that no job should start before it. Handlers that block keep requests from getting out."""
        if now < self._due_at + self.seconds / 6:
            return False
        self._late_since = min(self._late_since, now)
        return now < self._late_since + HOLD_SECONDS

    def renewed(self, sent_at: float) -> None:
        self._due_at, self.expires_at = sent_at + self.seconds / 3, sent_at + self.seconds
        self.is_in_doubt, self._late_since = False, math.inf

    def end(self) -> None:
        self.expires_at = -math.inf


@dataclass(eq=False, slots=True)
class Lane:
    """Jobs that run one after another: a partition's part of a pop, or a single job of an unordered queue."""

    lease: Lease
    # Lanes with the same key never run side by side.
    key: Hashable
    # The jobs that have not started.
    deliveries: deque[Json]
    length: int
    # The worker no longer holds these jobs, although the lease may continue for other lanes.
    lost: bool = False
    # The number of unanswered acks that tell whether the handler's own ack has committed.
    checks: int = 0
    # Whether the failure of the job that they check is logged as an error.
    is_alarming: bool = False
    # The jobs that have started.
    jobs: list[BaseJob[Any]] = field(default_factory=list)

    @property
    def has_begun(self) -> bool:
        return len(self.deliveries) < self.length

    @property
    def half(self) -> object:
        """The half of a failed batch to which the next job belongs, if any."""
        return self.deliveries[0].get(HALF) if self.deliveries else None

    def has_own_ack_after(self, offset: int) -> bool:
        """Whether a handler has acknowledged a later job by itself, which completes the job at `offset` too."""
        return any(job._own_ack != "none" and job._delivery["offset"] > offset for job in reversed(self.jobs))

    def is_lost(self, now: float) -> bool:
        return self.lost or now > self.lease.expires_at
