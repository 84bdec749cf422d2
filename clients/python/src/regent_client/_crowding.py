"""Decides when a queue's pushes wait to share a request: only while they arrive faster than responses, and independently of them."""

import math
from contextvars import ContextVar

# In a crowded line, a request starts this long after the previous one.
PERIOD_SECONDS = 0.008
# A line is crowded from one mean number of pushes that arrive during a request, and until the other.
CROWDED_FROM, CROWDED_UNTIL = 1.5, 0.75
# A single burst counts as this many pushes at most.
ARRIVALS_MAX = 3
# If waiting has ended the arrivals, the callers depend on the responses, and must not be held up again soon.
RETRY_SECONDS = 1
IDLE_SECONDS = 0.1
# The number of lines whose state a producer keeps.
LINES_MAX = 256

# Each thread, task and greenlet has its own value.
_returned_at = ContextVar("regent_push_returned_at", default=-math.inf)


def note_return(now: float) -> None:
    _returned_at.set(now)


def has_just_returned(now: float) -> bool:
    """Whether the caller pushes in a loop, which every wait would slow down."""
    return now < _returned_at.get() + PERIOD_SECONDS


class Crowding:
    """Outlives its line, which ends whenever it is empty."""

    def __init__(self) -> None:
        self._arrivals, self._mean = 0, 0.0
        self._is_crowded = self._is_urgent = False
        self._started_at = self._ended_at = self._retry_at = -math.inf

    def arrive(self, may_wait: bool) -> None:
        if may_wait:
            self._arrivals += 1
        else:
            self._is_urgent = True

    def wait_seconds(self, now: float) -> float:
        """How long the next request waits, unless a call arrives that may not wait."""
        return max(self._started_at + PERIOD_SECONDS - now, 0) if self._is_crowded and not self._is_urgent else 0

    def start_request(self, now: float, is_full: bool) -> None:
        if now > self._ended_at + IDLE_SECONDS:
            self._mean, self._is_crowded = 0, False
        self._started_at, self._arrivals, self._is_urgent = now, 0, is_full

    def end_request(self, now: float) -> None:
        self._ended_at = now
        if now < self._retry_at:
            return
        self._mean += (min(self._arrivals, ARRIVALS_MAX) - self._mean) / 8
        if self._mean >= CROWDED_FROM:
            self._is_crowded = True
        elif self._is_crowded and self._mean < CROWDED_UNTIL:
            self._mean, self._is_crowded, self._retry_at = 0, False, now + RETRY_SECONDS
