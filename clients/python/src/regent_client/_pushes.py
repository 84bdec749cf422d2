"""Lets concurrent pushes share requests. Each queue sends one at a time, which keeps their order, needs no timer and delays no other."""

from collections import deque
from collections.abc import Sequence
from itertools import islice
from time import monotonic
from typing import Any

from ._api import Api, Steps, read_object, read_rows
from ._errors import PushError, RequestError, UnavailableError
from ._json import Json, encode, fitting
from ._message import Message, PushResult, timers

TIMERS_PER_REQUEST = 100


class Push:
    """One call of `push` or `push_many`. Its messages without a key always travel in one request."""

    def __init__(self, messages: Sequence[Message[Any]], seconds: float) -> None:
        items = [message.item for message in messages if "timerKey" not in message.item]
        self._messages = messages
        self.json, self.count, self.timers = encode(items)[1:-1], len(items), timers(messages)
        self.deadline = monotonic() + seconds
        self.outcome: list[Json] | Exception | None = None if items else []

    def results(self) -> list[PushResult]:
        if isinstance(self.outcome, Exception):
            raise self.outcome
        rows, results = iter(self.outcome or ()), []
        for message in self._messages:
            row = {"transaction_id": message.item["transactionId"], "status": "queued"} if "timerKey" in message.item else next(rows)
            results.append(PushResult(row["transaction_id"], row["status"], row.get("error")))
        for result in results:
            if result.status == "failed":
                raise PushError(f"the push of {result.id} failed: {result.error}", results)
        return results


def next_batch(waiting: deque[Push]) -> list[Push]:
    return list(islice(waiting, fitting(push.json for push in waiting)))


def remove_finished(waiting: deque[Push], now: float) -> list[Push]:
    """After a failed request, it also fails the overdue calls, which would otherwise pile up for as long as an outage lasts."""
    finished: list[Push] = []
    while waiting:
        if waiting[0].outcome is None:
            if not (finished and isinstance(finished[-1].outcome, UnavailableError) and waiting[0].deadline < now):
                break
            waiting[0].outcome = finished[-1].outcome
        finished.append(waiting.popleft())
    return finished


def send_batch(api: Api, batch: list[Push]) -> Steps[None]:
    """Gives each call its outcome."""
    body, read = f'{{"items":[{",".join([push.json for push in batch])}]}}', read_rows(sum(push.count for push in batch), "status")
    try:
        rows = iter((yield from api.send("POST", "/api/v1/push", body, read, "push")))
        for push in batch:
            push.outcome = list(islice(rows, push.count))
    except Exception as error:
        if len(batch) > 1 and isinstance(error, RequestError) and error.status in (400, 409, 413):
            # Nothing was stored. Halving finds the calls that caused the error, so that only those fail.
            yield from send_batch(api, batch[: len(batch) // 2])
            yield from send_batch(api, batch[len(batch) // 2 :])
        else:
            for push in batch:
                push.outcome = error


def send_timers(api: Api, operations: list[Json]) -> Steps[list[Json]]:
    results = []
    for start in range(0, len(operations), TIMERS_PER_REQUEST):
        body = encode({"operations": operations[start : start + TIMERS_PER_REQUEST]})
        results += (yield from api.send("POST", "/api/v1/timers", body, read_object("results")))["results"]
    return results
