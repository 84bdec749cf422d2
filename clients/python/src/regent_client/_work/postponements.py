import math
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import NamedTuple

from .._api import Api, Steps, path_segment, read_any
from .._errors import RegentError, RequestError
from .._job import BaseJob
from .._json import Json, encode
from .._log import log
from .exchange import Exchange
from .lease import Lane
from .options import Plan

# A partition's acks wait for its pause.
TIMEOUT_SECONDS = 5
# Concurrent pauses shorten that wait. Each needs a connection, in the broker also one to the database.
CONCURRENT_MAX = 8
# The pause holds the job, so that a resume releases it too. Without any delay, the broker would count the job as stuck.
PAUSED_DELAY_MS = 1000
# The worker notes in a delivery until when it has postponed its partition.
ASKED = "_asked"


class Failure(NamedTuple):
    reason: str
    is_refusal: bool


class Postponements:
    """Pauses the partitions that handlers have postponed as a whole. It is true while a pause is unsent or open."""

    def __init__(self, api: Api, plan: Plan) -> None:
        self._api, self._plan = api, plan
        # All are keyed by the partition's id.
        self._unsent: dict[str, tuple[BaseJob[object], int]] = {}
        self._ends: dict[str, float] = {}
        self._open: set[str] = set()
        # The actions that wait for each unsent or open pause.
        self._waiting: dict[str, list[Callable[[float], None]]] = {}
        self._has_warned = False

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, job: BaseJob[object], delay_ms: int, now: float) -> None:
        id = job._delivery["partitionId"]
        job._delivery[ASKED] = now + delay_ms / 1000
        if now + delay_ms / 1000 > self._ends.get(id, now):
            self._unsent[id], self._ends[id] = (job, delay_ms), now + delay_ms / 1000
            self._waiting.setdefault(id, [])

    def after_pause(self, id: str, action: Callable[[float], None], now: float) -> None:
        """Calls `action` with the time when the partition's pause has been stored or has failed, or immediately if there is none."""
        if id in self._waiting:
            self._waiting[id].append(action)
        else:
            action(now)

    def shorten(self, delivery: Json, nack: Json) -> Json:
        """Call this after the pause. If that has failed, the job keeps its own delay."""
        is_held = self._ends.get(delivery["partitionId"], -math.inf) >= delivery.get(ASKED, math.inf)
        return {**nack, "delayMs": min(nack["delayMs"], PAUSED_DELAY_MS)} if is_held and "delayMs" in nack else nack

    def covers(self, lane: Lane, now: float) -> bool:
        return now < self._ends.get(lane.deliveries[0]["partitionId"], now)

    def forget(self) -> None:
        """Call this at each new pop. It cannot lease jobs of a partition that is already paused, and an operator may resume that one."""
        self._ends = {id: end for id, end in self._ends.items() if id in self._waiting}

    def exchanges(self) -> list[Exchange]:
        if not self._unsent:
            return []
        ids = list(islice((id for id in self._unsent if id not in self._open), CONCURRENT_MAX - len(self._open)))
        self._open.update(ids)
        return [Exchange(self._send(job, delay_ms), partial(self._answered, job)) for job, delay_ms in map(self._unsent.pop, ids)]

    def _send(self, job: BaseJob[object], delay_ms: int) -> Steps[Failure | None]:
        """Returns a failure instead of raising it, which would stop the worker."""
        try:
            group, queue, partition = map(path_segment, (self._plan.group, job.queue, job.partition))
            path = f"/api/v1/consumer-groups/{group}/queues/{queue}/partitions/{partition}/pause"
            yield from self._api.send("POST", path, encode({"delayMs": delay_ms}), read_any, total=TIMEOUT_SECONDS)
        except (RegentError, ValueError) as error:
            return Failure(str(error), isinstance(error, RequestError | ValueError))
        return None

    def _answered(self, job: BaseJob[object], failure: Failure | Exception | None, now: float) -> None:
        ended = [job._delivery["partitionId"]]
        self._open.remove(ended[0])
        if isinstance(failure, Failure):
            self._warn(job, failure.reason)
            if not failure.is_refusal:
                # Each further pause would wait as long.
                ended += self._unsent
                self._unsent.clear()
            for id in ended:
                self._ends.pop(id, None)
        self._has_warned = failure is not None
        for id in ended:
            if id not in self._unsent and id not in self._open:
                for action in self._waiting.pop(id, ()):
                    action(now)

    def _warn(self, job: BaseJob[object], reason: str) -> None:
        if not self._has_warned:
            where = f"partition {job.partition} of queue {job.queue}"
            log.warning("only single jobs are postponed, because the worker could not pause %s: %s", where, reason)
