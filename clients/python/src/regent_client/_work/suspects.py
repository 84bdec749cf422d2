"""A suspect is a job that may have crashed its process.

A crash expires the leases of all workers in the process, so a harmless job would reach `max_deliveries` together with the culprit.
The broker separates the suspects of one queue, and this module those of different ones.
"""

import math
import random
import threading
from weakref import WeakSet

from .._json import Json
from .lease import Lease
from .options import Plan

# A suspect that must wait is handed back, because a crash would also count against a job that is merely held.
WAITS_ITS_TURN: Json = {"status": "retry", "started": False, "delayMs": 2000}
# Time for other suspects to be handed back. It is random, or two suspects that expired together could meet again and again.
START_DELAY_SECONDS = (0.1, 0.4)

# Each call of `work` can have its own thread.
_lock = threading.Lock()
_workers: "WeakSet[Suspects]" = WeakSet()
# The application may have seeded the shared generator.
_random = random.SystemRandom()


class Suspects:
    """The suspects that one worker holds."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        # The worker starts no job before this time.
        self.start_at = -math.inf
        # Each lease, with its queue if the worker serves a namespace.
        self._admitted: dict[Lease, str | None] = {}
        with _lock:
            _workers.add(self)

    def admit(self, lease: Lease, deliveries: list[Json], now: float) -> bool:
        """Whether the jobs of a pop may run. The lease must already have its users."""
        if len(deliveries) > 1 or not _is_suspect(deliveries[0]):
            return True
        queue = deliveries[0].get("queue")
        with _lock:
            for worker in _workers:
                worker._admitted = {held: name for held, name in worker._admitted.items() if held.users and now < held.expires_at}
                if any(worker is not self or name != queue for name in worker._admitted.values()):
                    return False
            self._admitted[lease] = queue
            if len(_workers) > 1 or self._plan.source.kind == "namespace":
                self.start_at = now + _random.uniform(*START_DELAY_SECONDS)
        return True


def _is_suspect(delivery: Json) -> bool:
    """The broker also isolates a job that merely keeps failing, which has crashed no process."""
    return bool(delivery.get("suspect") and delivery["attempt"] > delivery["failures"] + 1)
