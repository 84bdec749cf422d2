"""Lets concurrent pushes share requests. Each queue sends one at a time, which keeps their order and delays no other.

Timers have a line of their own, because the broker cannot spool them in an outage, and they must not hold up the pushes that it can.
So have cancellations, which the broker accepts while scheduling is paused or over its quota.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import count, islice
from typing import Any

from ._api import Api, Steps, read_object, read_rows
from ._clock import monotonic
from ._crowding import Crowding, has_just_returned, note_return
from ._errors import PushError, RequestError, UnavailableError
from ._json import Json, encode, fitting
from ._message import Message, PushResult

TIMERS_PER_REQUEST = 100


class Call:
    """What one caller has to send, in a single request."""

    # Whether the call may wait for others to share its request.
    may_wait = False

    def __init__(self, entries: list[Json]) -> None:
        self.json, self.count = encode(entries)[1:-1], len(entries)
        # The queue and the key of each timer that the call changes.
        self.names: set[tuple[str, str]] = set()
        # The call's position among the changes of timers, and the position up to which an outage fails the changes behind it.
        self.position = self.fails_until = 0
        self.outcome: list[Json] | Exception | None = None if entries else []

    def rows(self) -> list[Json]:
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome or []


class Timers(Call):
    def __init__(self, operations: list[Json]) -> None:
        super().__init__(operations)
        self.operations = operations
        self.names = {(operation["queue"], operation["timerKey"]) for operation in operations}


class Cancellations(Timers):
    pass


class KeyOrder:
    """Holds a call back from its line until the earlier changes of its timers have ended, so that the last call wins."""

    def __init__(self) -> None:
        self.calls: dict[tuple[str, str], deque[Call]] = {}
        self._positions = count(1)

    def enter(self, call: Call) -> bool:
        """Returns whether the call may join its line now."""
        call.position = next(self._positions)
        for name in call.names:
            self.calls.setdefault(name, deque()).append(call)
        return self._is_first(call)

    def leave(self, call: Call) -> list[Call]:
        """Returns the calls that no longer wait. If the call gave up in an outage, those that were waiting then have failed too."""
        following: dict[Call, None] = {}
        for name in call.names:
            if call not in (calls := self.calls.get(name, deque())):
                continue
            was_first = calls[0] is call
            calls.remove(call)
            if not calls:
                del self.calls[name]
            elif was_first:
                following[calls[0]] = None
        if isinstance(call.outcome, UnavailableError):
            # A repetition can arrive while the failure still passes from thread to thread, and must be sent.
            fails_until = call.fails_until or next(self._positions)
            for later in following:
                if later.position < fails_until:
                    later.outcome, later.fails_until = call.outcome, max(later.fails_until, fails_until)
        return list(filter(self._is_first, following))

    def _is_first(self, call: Call) -> bool:
        return all(self.calls[name][0] is call for name in call.names)


class Push(Call):
    """The messages without a key of one `push` or `push_many`."""

    def __init__(self, messages: Sequence[Message[Any]]) -> None:
        self.may_wait = not has_just_returned(monotonic())
        super().__init__([message.item for message in messages if "timerKey" not in message.item])
        self._messages = messages

    def results(self) -> list[PushResult]:
        note_return(monotonic())
        rows, results = iter(self.rows()), []
        for message in self._messages:
            row = {"transaction_id": message.item["transactionId"], "status": "queued"} if "timerKey" in message.item else next(rows)
            results.append(PushResult(row["transaction_id"], row["status"], row.get("error")))
        for result in results:
            if result.status == "failed":
                raise PushError(f"the push of {result.id} failed: {result.error}", results)
        return results


class Line(deque[Call]):
    """The unfinished calls of one kind for one queue."""

    def __init__(self, crowding: Crowding) -> None:
        super().__init__()
        self.crowding = crowding

    def join(self, call: Call) -> None:
        self.append(call)
        self.crowding.arrive(call.may_wait)

    def start_request(self) -> list[Call]:
        batch = next_batch(self)
        self.crowding.start_request(monotonic(), is_full=len(batch) < len(self))
        return batch

    def end_request(self) -> list[Call]:
        """Returns the calls that have finished."""
        self.crowding.end_request(monotonic())
        return remove_finished(self)


def in_requests(operations: list[Json]) -> Iterator[Timers]:
    for start in range(0, len(operations), TIMERS_PER_REQUEST):
        kind = Cancellations if operations[start]["op"] == "cancel" else Timers
        yield kind(operations[start : start + TIMERS_PER_REQUEST])


def next_batch(waiting: deque[Call]) -> list[Call]:
    batch = list(islice(waiting, fitting(call.json for call in waiting)))
    timers = 0
    for index, call in enumerate(batch):
        if (timers := timers + len(call.names)) > TIMERS_PER_REQUEST:
            return batch[:index]
    return batch


def remove_finished(waiting: deque[Call]) -> list[Call]:
    """If a call gave up in an outage, it also fails the later ones, because the call's repetition would be stored after them."""
    finished: list[Call] = []
    while waiting:
        if waiting[0].outcome is None:
            if not (finished and isinstance(finished[-1].outcome, UnavailableError)):
                break
            waiting[0].outcome = finished[-1].outcome
        finished.append(waiting.popleft())
    return finished


def send_batch(api: Api, batch: list[Call]) -> Steps[None]:
    """Gives each call its outcome."""
    operations = [operation for call in batch if isinstance(call, Timers) for operation in call.operations]
    try:
        rows = iter((yield from (_send_timers(api, operations) if operations else _send_pushes(api, batch))))
        for call in batch:
            call.outcome = list(islice(rows, call.count))
    except Exception as error:
        # A single timer can also cause a 403, for example by being too far ahead.
        if len(batch) > 1 and isinstance(error, RequestError) and (error.status in (400, 413) or (operations and error.status == 403)):
            # Nothing was stored. Halving finds the calls that caused the error, so that only those fail.
            first, second = batch[: len(batch) // 2], batch[len(batch) // 2 :]
            yield from send_batch(api, first)
            if isinstance(first[-1].outcome, UnavailableError):
                for call in second:
                    call.outcome = first[-1].outcome
            else:
                yield from send_batch(api, second)
        else:
            for call in batch:
                call.outcome = error


def _send_pushes(api: Api, batch: list[Call]) -> Steps[Any]:
    body, read = f'{{"items":[{",".join([call.json for call in batch])}]}}', read_rows(sum(call.count for call in batch), "status")
    return api.send("POST", "/api/v1/push", body, read, "push")


def _send_timers(api: Api, operations: list[Json]) -> Steps[Any]:
    return (yield from api.send("POST", "/api/v1/timers", encode({"operations": operations}), read_object("results")))["results"]
