import math
from collections import deque
from collections.abc import Callable, Hashable

from .._json import Json
from .lease import Lane


class Backlog:
    """The lanes that a worker holds, and the order in which their jobs start."""

    def __init__(self) -> None:
        self.ready: deque[Lane] = deque()
        # The number of jobs in the ready lanes.
        self.jobs = 0
        # The lanes whose next jobs are from a batch that has raised. They run first, and are never overdue.
        self.halves: deque[Lane] = deque()
        # The lanes that are ready or running.
        self.open: set[Lane] = set()
        # For the key of each open lane, the later lanes that wait for it, as they must after a lost lease.
        self._behind: dict[Hashable, list[Lane]] = {}

    def __bool__(self) -> bool:
        return bool(self._behind)

    def add(self, lane: Lane) -> None:
        if lane.key in self._behind:
            self._behind[lane.key].append(lane)
        else:
            self._behind[lane.key] = []
            self.open.add(lane)
            self.ready.append(lane)
            self.jobs += len(lane.deliveries)

    def resume(self, lane: Lane) -> None:
        if lane.half:
            self.halves.appendleft(lane)
        else:
            self.ready.appendleft(lane)
            self.jobs += len(lane.deliveries)

    def close(self, lane: Lane) -> None:
        """Forgets a lane that was taken or removed."""
        lane.lease.users -= 1
        self.open.remove(lane)
        for later in self._behind.pop(lane.key):
            self.add(later)

    def remove(self, condition: Callable[[Lane], bool]) -> list[Lane]:
        removed = [lane for lane in self.ready if condition(lane)]
        if removed:
            self.ready = deque(lane for lane in self.ready if not condition(lane))
            self.jobs -= sum(len(lane.deliveries) for lane in removed)
        return removed

    def due_at(self, size: int, wait: float) -> float:
        """When the next batch starts, unless more jobs arrive."""
        if self.halves:
            return -math.inf
        if not self.ready:
            return math.inf
        first = self.ready[0]
        return -math.inf if self.jobs >= size or first.has_begun else first.lease.received_at + wait

    def take(self, size: int, now: float) -> list[tuple[Lane, list[Json]]]:
        """Takes up to `size` jobs, and none from a lost lane.

        A job that has failed runs alone, so that one bad job cannot use up the retries of its whole batch.
        A job that waits for earlier ones runs after their batch.
        """
        parts: list[tuple[Lane, list[Json]]] = []
        room, lanes = size, self.halves or self.ready
        half = lanes[0].half
        while room and lanes and lanes[0].half is half:
            lane = lanes[0]
            taken: list[Json] = []
            is_lost, runs_alone = lane.is_lost(now), lane.deliveries[0]["failures"]
            if runs_alone and room < size:
                break
            lanes.popleft()
            self.jobs -= 0 if half else len(lane.deliveries)
            while room and lane.deliveries and lane.half is half and not is_lost:
                if taken and "deadLettersBefore" in lane.deliveries[0]:
                    break
                taken.append(lane.deliveries.popleft())
                room = 0 if runs_alone else room - 1
            parts.append((lane, taken))
        return parts
