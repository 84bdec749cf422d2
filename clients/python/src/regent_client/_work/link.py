"""Fits a worker's pops to its link, and finds the lease of a pop while its response arrives."""

import json
from contextlib import suppress

from .._clock import monotonic
from .lease import Lease

# A response should take about this long to arrive.
DOWNLOAD_SECONDS = 5
FIRST_BYTES_MAX = 2 << 20
BYTES_MIN = 16 << 10
# Buffers make a short download look faster than the link is.
GROWTH_MAX = 8
MESSAGES_BEGIN = b',"messages":['
HEAD_BYTES_MAX = 64 << 10


class Link:
    """The sender of a pop calls `begin` and `on_data`, perhaps in its own thread. Meanwhile, the worker only reads `lease`."""

    def __init__(self, lease_seconds: float, now: float) -> None:
        self._lease_seconds = lease_seconds
        self._bytes_max: float = FIRST_BYTES_MAX
        # Stands in for the lease of the response that is arriving, and has no lanes.
        self.lease: Lease | None = None
        self._requested_at = self._started_at = self._ended_at = now
        self._bytes = 0
        # The first bytes, until they contain the fields before the messages.
        self._head: bytes | None = b""

    def begin(self, now: float) -> int:
        """Begins an attempt to pop, and returns its `maxBytes`. If the previous response broke off, the next is smaller."""
        if self.lease:
            self._bytes_max = max(min(self._bytes_max, self._bytes / 2), BYTES_MIN)
        self.end()
        self._requested_at = now
        return round(self._bytes_max)

    def on_data(self, chunk: bytes) -> None:
        self._ended_at = monotonic()
        if not self._bytes:
            self._started_at = self._ended_at
        self._bytes += len(chunk)
        if self._head is not None:
            self._read_head(self._head + chunk)

    def complete(self) -> float:
        """Learns from a complete response. Returns when its lease was last requested, by the pop or by a renewal during the download."""
        requested_at, lease = self._requested_at, self.lease
        if lease and not lease.is_in_doubt:
            requested_at = max(requested_at, lease.expires_at - lease.seconds)
        if size := self._bytes:
            carried = size * DOWNLOAD_SECONDS / max(self._ended_at - self._started_at, DOWNLOAD_SECONDS / GROWTH_MAX)
            self._bytes_max = max(carried, BYTES_MIN if carried < size else self._bytes_max)
        self.end()
        return requested_at

    def end(self) -> None:
        if lease := self.lease:
            lease.users = 0
        self.lease, self._bytes, self._head = None, 0, b""

    def _read_head(self, head: bytes) -> None:
        end = head.find(MESSAGES_BEGIN)
        self._head = head if end < 0 and len(head) <= HEAD_BYTES_MAX else None
        with suppress(ValueError, TypeError):
            if end >= 0 and (fields := json.loads(head[:end] + b"}")).get("leaseId"):
                seconds = fields.get("leaseSeconds", self._lease_seconds)
                lease = Lease(fields["leaseId"], False, seconds, self._requested_at, self._ended_at)
                lease.users = 1
                self.lease = lease
