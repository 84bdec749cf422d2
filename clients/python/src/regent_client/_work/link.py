"""Fits a worker's pops to its link, and finds the lease of a pop while its response arrives."""

import json
import math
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

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self._bytes_max: float = FIRST_BYTES_MAX
        # The broker would otherwise lease and read many messages that the response has no room for.
        self._messages_max = math.inf
        # Stands in for the lease of the response that is arriving, and has no lanes.
        self.lease: Lease | None = None
        self._started_at = self._ended_at = 0.0
        self._bytes = 0
        # The first bytes, until they contain the fields before the messages.
        self._head: bytes | None = b""

    def begin(self, batch: int) -> str:
        """Begins an attempt to pop, and returns its limits as parameters. If the previous response broke off, the next is smaller."""
        if self.lease:
            self._bytes_max = max(min(self._bytes_max, self._bytes / 2), BYTES_MIN)
        self.end()
        messages = min(batch, self._messages_max)
        return f"&batch={messages}&partitions={messages}&maxBytes={round(self._bytes_max)}"

    def on_data(self, chunk: bytes) -> None:
        self._ended_at = monotonic()
        if not self._bytes:
            self._started_at = self._ended_at
        self._bytes += len(chunk)
        if self._head is not None:
            self._read_head(self._head + chunk)

    def complete(self, lease: Lease, messages: int) -> None:
        """Learns from a complete response, and dates its lease by the start of the download or the latest renewal."""
        if size := self._bytes:
            lease.began(max(self._started_at, self.lease.expires_at - lease.seconds if self.lease else -math.inf))
            carried = size * DOWNLOAD_SECONDS / max(self._ended_at - self._started_at, DOWNLOAD_SECONDS / GROWTH_MAX)
            self._bytes_max = max(carried, BYTES_MIN if carried < size else self._bytes_max)
            is_limiting = carried < GROWTH_MAX * size and 2 * size > self._bytes_max
            self._messages_max = math.ceil(2 * messages * self._bytes_max / size) if is_limiting else math.inf
        self.end()

    def end(self) -> None:
        if lease := self.lease:
            lease.users = 0
        self.lease, self._bytes, self._head = None, 0, b""

    def _read_head(self, head: bytes) -> None:
        end = head.find(MESSAGES_BEGIN)
        self._head = head if end < 0 and len(head) <= HEAD_BYTES_MAX else None
        with suppress(ValueError, TypeError):
            if end >= 0 and (fields := json.loads(head[:end] + b"}")).get("leaseId"):
                lease = Lease(fields["leaseId"], False, fields.get("leaseSeconds", self._lease_seconds), self._started_at)
                lease.users = 1
                self.lease = lease
