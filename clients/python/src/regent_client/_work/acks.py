import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from .._api import Api, read_rows
from .._errors import UnavailableError
from .._json import Json, encode, fitting
from .._log import log
from .exchange import Exchange
from .lease import Lane
from .options import Plan
from .pace import BATCH_MAX
from .postponements import Postponements

RETRY_SECONDS = 0.5
# Acks that nothing waits for leave this long after the previous request.
INTERVAL_SECONDS = 0.02


class Ack(NamedTuple):
    json: str
    lane: Lane
    added_at: float
    is_check: bool
    # The job's offset, if the handler's own ack of a later job can overtake this ack.
    overtakable: int | None


class Acks:
    """Acks share requests, and one request is under way at a time, which keeps their order.

    A check is a nack for a job that its handler has acknowledged. `checked` learns its code, which is None if the broker accepted it.
    """

    def __init__(self, api: Api, plan: Plan, postponements: Postponements, checked: Callable[[Lane, str | None, float], None]) -> None:
        self._api, self._plan, self._postponements, self._checked = api, plan, postponements, checked
        limit = {} if plan.retry_limit is None else {"retryLimit": plan.sent_retry_limit}
        self._nack_fields = {"keepLease": True, "keepOrder": True, **limit}
        # The number of acks that wait for the pause of their partition.
        self._held = 0
        self._waiting: deque[Ack] = deque()
        self._sent: list[Ack] = []
        self._send_at = 0.0
        # Whether one of the waiting acks must not wait for the interval.
        self._is_urgent = False
        self._sent_at = -math.inf

    def __len__(self) -> int:
        return self._held + len(self._waiting) + len(self._sent)

    @property
    def oldest_at(self) -> float:
        """When the oldest unconfirmed ack was added, apart from those that wait for a pause."""
        return (self._sent or self._waiting)[0].added_at if self._sent or self._waiting else math.inf

    @property
    def due_at(self) -> float:
        """When the next request leaves, unless something else happens first."""
        if self._sent or not self._waiting:
            return math.inf
        return self._send_at if self._is_urgent else max(self._send_at, self._sent_at + INTERVAL_SECONDS)

    def add(self, lane: Lane, delivery: Json, nack: Json | None, now: float, is_check: bool = False) -> None:
        lane.lease.users += 1
        self._held += 1
        if not self._postponements:
            return self._enqueue(lane, delivery, nack, is_check, now)
        # Before the pause, the broker would deliver the jobs that are handed back again.
        self._postponements.after_pause(delivery["partitionId"], partial(self._enqueue, lane, delivery, nack, is_check), now)

    def _enqueue(self, lane: Lane, delivery: Json, nack: Json | None, is_check: bool, now: float) -> None:
        nack = nack and self._postponements.shorten(delivery, nack)
        id, outcome, overtakable = encode(delivery["transactionId"]), "", None
        if nack:
            outcome = f",{encode(self._nack_fields | nack)[1:-1]}"
        elif lane.deliveries:
            # The broker does not count a probe as late if the handler's own ack has ended the lease first.
            outcome, overtakable = ',"probe":true', delivery["offset"]
        # The offset names the message exactly, even if its id repeats or has expired.
        position = f'"partitionId":"{delivery["partitionId"]}","offset":{delivery.get("offset", "null")}'
        json = f'{{"transactionId":{id},{position},"leaseId":"{lane.lease.id}"{outcome}}}'
        self._held -= 1
        self._waiting.append(Ack(json, lane, now, is_check, overtakable))
        # Unconfirmed acks keep their lease in need of renewals, and too many of them stop the worker's pops.
        if nack or not lane.lease.acks_may_wait or lane.lease.is_due(now) or len(self._waiting) >= BATCH_MAX:
            self._is_urgent = True

    def hurry(self) -> None:
        self._is_urgent = bool(self._waiting)

    def postpone(self, until: float) -> None:
        self._send_at = max(self._send_at, until)

    def exchange(self, now: float) -> Exchange | None:
        if now < self.due_at:
            return None
        self._sent = [self._waiting.popleft() for _ in range(fitting(ack.json for ack in self._waiting))]
        self._sent_at = now
        # Acks that did not fit into this request follow it immediately.
        self.hurry()
        body = f'{{"consumerGroup":{encode(self._plan.group)},"acknowledgments":[{",".join([ack.json for ack in self._sent])}]}}'
        read = read_rows(len(self._sent), "success")
        total = max(ack.lane.lease.seconds for ack in self._sent)
        return Exchange(self._api.send("POST", "/api/v1/ack/batch", body, read, "work", total=total), self._answered)

    def _answered(self, answer: list[Json] | Exception, now: float) -> None:
        sent, self._sent = self._sent, []
        code = "retryable" if isinstance(answer, UnavailableError) else "rejected"
        results = answer if isinstance(answer, list) else [{"success": False, "code": code, "error": str(answer)}] * len(sent)
        again, errors = [], []
        for ack, result in zip(sent, results, strict=True):
            outcome = None if result["success"] else result.get("code", "rejected")
            if outcome == "retryable":
                again.append(ack)
                continue
            if outcome and ack.overtakable is not None and ack.lane.has_own_ack_after(ack.overtakable):
                outcome = "already_completed"
            if outcome not in (None, "already_completed") and not ack.is_check:
                errors.append(result["error"])
            self._close(ack, outcome, now)
        if again:
            self._waiting.extendleft(reversed(again))
            self.postpone(now + RETRY_SECONDS)
            while self._waiting and self._waiting[0].added_at + self._waiting[0].lane.lease.seconds < now:
                errors.append("the broker could not store them in time")
                self._close(self._waiting.popleft(), "retryable", now)
        if errors:
            log.warning("%d acks were rejected, so their jobs may run again: %s", len(errors), errors[0])

    def _close(self, ack: Ack, code: str | None, now: float) -> None:
        ack.lane.lease.users -= 1
        if ack.is_check:
            self._checked(ack.lane, code, now)
        elif code not in (None, "already_completed", "retryable"):
            ack.lane.lost = True
