"""Lets concurrent pushes share requests. Each queue sends one at a time, which keeps their order and delays no other.

Timers have a line of their own, because the broker cannot spool them in an outage, and they must not hold up the pushes that it can.
So have cancellations, which the broker accepts while scheduling is paused or over its quota.
"""

import json
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import count, islice
from typing import Any

from ._api import Api, Response, Steps, read_object, read_rows
from ._clock import monotonic
from ._crowding import Crowding, has_just_returned, note_return
from ._errors import Cancelled, PushError, RequestError, UnavailableError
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
        # The outage in which the call gave up. It also fails the later calls, because the call's repetition would be stored after them.
        self.outage: UnavailableError | None = None

    def fail(self, error: Exception) -> None:
        self.outcome, self.outage = error, error if isinstance(error, UnavailableError) else None

    def abandon(self) -> None:
        """The caller no longer waits, and may repeat the call by itself, so no further attempt sends it."""
        if self.outcome is None:
            self.outcome = []

    def receive(self, rows: list[Json]) -> None:
        self.outcome = rows

    def rows(self) -> list[Json]:
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome or []


class Timers(Call):
    def __init__(self, operations: list[Json]) -> None:
        super().__init__(operations)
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
        if call.outage:
            # A repetition can arrive while the failure still passes from thread to thread, and must be sent.
            fails_until = call.fails_until or next(self._positions)
            for later in following:
                if later.position < fails_until:
                    later.fail(call.outage)
                    later.fails_until = max(later.fails_until, fails_until)
        return list(filter(self._is_first, following))

    def _is_first(self, call: Call) -> bool:
        return all(self.calls[name][0] is call for name in call.names)


class Push(Call):
    """The messages without a key of one `push` or `push_many`."""

    def __init__(self, messages: Sequence[Message[Any]]) -> None:
        self.may_wait = not has_just_returned(monotonic())
        super().__init__([message.item for message in messages if "timerKey" not in message.item])
        self._messages = messages
        # The latest row of each message, once the broker has refused to spool some of them.
        self._rows: list[Json] = []

    def receive(self, rows: list[Json]) -> None:
        """Keeps the messages that the broker has refused to spool for the next attempt."""
        answers = iter(rows)
        self._rows = [next(answers) if _is_not_spooled(row) else row for row in self._rows] or rows
        if any(map(_is_not_spooled, rows)):
            again = [item for item, row in zip(json.loads(f"[{self.json}]"), rows, strict=True) if _is_not_spooled(row)]
            self.json, self.count = encode(again)[1:-1], len(again)
        else:
            self.outcome = self._rows

    def fail(self, error: Exception) -> None:
        super().fail(error)
        if not all(map(_is_not_spooled, self._rows)):
            # The caller learns from the results which messages were stored.
            self.outcome = self._rows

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
    finished: list[Call] = []
    outage = None
    while waiting and (outage or waiting[0].outcome is not None):
        finished.append(call := waiting.popleft())
        if outage and call.outcome is None:
            call.fail(outage)
        outage = outage or call.outage
    return finished


def send_batch(api: Api, batch: list[Call]) -> Steps[None]:
    """Gives each call its outcome."""
    try:
        yield from _send(api, batch)
    except Exception as error:
        batch = _unfinished(batch)
        # A single call can also cause a 403, with a message for another queue or a timer that is too far ahead.
        if len(batch) > 1 and isinstance(error, RequestError) and error.status in (400, 403, 413):
            # Nothing was stored. Halving finds the calls that caused the error, so that only those fail.
            first, second = batch[: len(batch) // 2], batch[len(batch) // 2 :]
            yield from send_batch(api, first)
            if outage := next((call.outage for call in first if call.outage), None):
                for call in _unfinished(second):
                    call.fail(outage)
            else:
                yield from send_batch(api, second)
        else:
            for call in batch:
                call.fail(error)


def _send(api: Api, batch: list[Call]) -> Steps[None]:
    """Each attempt sends what is unfinished at that moment."""
    is_timers, sent = bool(batch[0].names), batch

    def body() -> str:
        nonlocal sent
        if not (sent := _unfinished(batch)):
            raise Cancelled
        entries = ",".join([call.json for call in sent])
        if is_timers:
            return f'{{"operations":[{entries}]}}'
        return f'{{"items":[{entries}]}}' if api.spool_ordered else f'{{"spoolOrdered":false,"items":[{entries}]}}'

    def read(response: Response) -> None:
        rows = read_object("results")(response)["results"] if is_timers else read_rows(sum(call.count for call in sent), "status")(response)
        remaining = iter(rows)
        for call in sent:
            call.receive(list(islice(remaining, call.count)))
        if refused := next(filter(_is_not_spooled, rows), None):
            raise UnavailableError(f"the broker cannot store a push now: {refused.get('error')}", response.status)

    yield from api.send("POST", "/api/v1/timers" if is_timers else "/api/v1/push", body, read, "other" if is_timers else "push")


def _unfinished(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.outcome is None]


def _is_not_spooled(row: Json) -> bool:
    return row.get("code") == "not_spooled"
