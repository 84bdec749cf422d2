import math
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any

from .._job import BaseJob
from .._json import Json

# New jobs wait at most this long for a late renewal.
HOLD_SECONDS = 2
# The worker notes these in a delivery whose batch has raised: the half in which it runs again, and what was passed to `job.fail`.
HALF, ERROR = "_half", "_error"


class Lease:
    """The lease of one pop."""

    def __init__(self, id: str, ordered: bool, seconds: float, now: float, stalled: float = 0) -> None:
        self.id, self.ordered, self.seconds = id, ordered, seconds
        self.received_at, self.expires_at = now, now + seconds
        # The response may have waited unread for as long as the process was stalled.
        self._confirmed_at = now - stalled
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
        return not self.renewing and self._confirmed_at + self.seconds / 3 < now < self.expires_at

    def holds_jobs(self, now: float) -> bool:
        """Whether the renewal is so late that no job should start before it. Handlers that block keep requests from getting out."""
        if now < self._confirmed_at + self.seconds / 2:
            return False
        self._late_since = min(self._late_since, now)
        return now < self._late_since + HOLD_SECONDS

    def began(self, at: float) -> None:
        """The lease is older than its response, which took time to arrive."""
        self._confirmed_at, self.expires_at = min(self._confirmed_at, at), at + self.seconds

    def renewed(self, sent_at: float) -> None:
        self._confirmed_at, self.expires_at, self._late_since = sent_at, sent_at + self.seconds, math.inf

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
    # The job that they check has no retry left.
    is_last_check: bool = False

    @property
    def has_begun(self) -> bool:
        return len(self.deliveries) < self.length

    @property
    def half(self) -> object:
        """The half of a failed batch to which the next job belongs, if any."""
        return self.deliveries[0].get(HALF) if self.deliveries else None

    def is_lost(self, now: float) -> bool:
        return self.lost or now > self.lease.expires_at
