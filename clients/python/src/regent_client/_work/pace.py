# The worker takes about this many seconds of work in advance.
AHEAD = 0.1
BATCH_MAX = 1000


class Pace:
    """Decides how many jobs to pop, from the speed of recent jobs. Slow jobs are taken only for free slots."""

    def __init__(self, concurrency: int) -> None:
        self.ordered = True
        self._concurrency = concurrency
        self._mean = AHEAD
        # A decaying count of finished jobs. It limits batches after a quiet time, and when handlers compete for the CPU.
        self._recent = 0

    def record(self, seconds: float) -> None:
        self._mean += (seconds - self._mean) / 8
        self._recent += 1

    def decay(self) -> None:
        self._recent //= 2

    def stop_prefetching(self) -> None:
        self._recent = 0

    def batch(self, free_slots: int, waiting: int) -> int:
        """The size of the next pop, or 0 if it should wait."""
        per_slot = int(AHEAD / max(self._mean, 1e-6))
        # An ordered batch may come from one partition, and then runs in one slot.
        if self.ordered:
            return free_slots and min(max(free_slots, min(per_slot, self._recent)), BATCH_MAX)
        ahead = min(per_slot * self._concurrency, self._recent, BATCH_MAX)
        return 0 if waiting > ahead / 2 else min(free_slots + ahead - waiting, BATCH_MAX)
