"""Tests without a broker: call a handler with a job made in the test, and assert what the code pushed."""

import copy
import threading
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypedDict, Unpack

from ._client import BaseRegent
from ._job import AsyncJob, BaseJob, Job
from ._json import encode
from ._known_options import check_options
from ._message import WAIT, Message, T, visible

__all__ = ["Pushed", "Pushes", "capture_pushes", "make_async_job", "make_job"]


class Pushed(NamedTuple):
    """A captured message. `delay` is in seconds."""

    queue: str
    data: Any
    id: str
    partition: str | None
    headers: Mapping[str, str]
    delay: float | None
    run_at: datetime | None
    key: str | None
    wait_for_earlier: bool = False


class Pushes(list[Pushed]):
    """The captured messages, in the order of their calls."""

    def __init__(self) -> None:
        super().__init__()
        self.cancelled: list[tuple[str, str]] = []
        """The queue and the key of each `cancel`."""

    def _push(self, message: Message[Any]) -> None:
        item = message.item
        self.append(
            Pushed(
                queue=item["queue"],
                data=bytes(message._data) if isinstance(message._data, memoryview) else copy.deepcopy(message._data),
                id=item["transactionId"],
                partition=item.get("partition"),
                headers=dict(visible(item.get("headers", {}))),
                delay=item["delayMs"] / 1000 if "delayMs" in item else None,
                run_at=datetime.fromisoformat(item["deliverAt"]) if "deliverAt" in item else None,
                key=item.get("timerKey"),
                wait_for_earlier=WAIT in item.get("headers", {}),
            )
        )

    def _cancel(self, queue: str, key: str) -> None:
        self.cancelled.append((queue, key))


@contextmanager
def capture_pushes(regent: BaseRegent) -> Iterator[Pushes]:
    """Records the client's pushes and cancellations instead of sending them, even if their transaction rolls back.

    `declare`, `set_filter` and `schedule` do nothing meanwhile.
    """
    pushes, previous = Pushes(), regent._capture
    regent._capture = pushes
    try:
        yield pushes
    finally:
        regent._capture = previous


class _JobFields(TypedDict, total=False):
    id: str
    queue: str
    partition: str
    headers: Mapping[str, str]
    attempt: int
    failures: int
    is_last_attempt: bool
    dead_letters_before: int
    created_at: datetime


def make_job(data: T, **fields: Unpack[_JobFields]) -> Job[T]:
    """A job for a blocking handler. Its `ack` does nothing, and `capture_pushes` sees the messages of its `ack_and_push`."""
    return _Job(data, fields)


def make_async_job(data: T, **fields: Unpack[_JobFields]) -> AsyncJob[T]:
    """Like `make_job`, for an asyncio handler."""
    return _AsyncJob(data, fields)


class _Job(Job[T]):
    def __init__(self, data: T, fields: _JobFields) -> None:
        _fill(self, data, fields)
        self.lease_lost = threading.Event()

    def ack(self, connection: object) -> None:
        pass

    def ack_and_push(self, *messages: Message[Any]) -> None:
        _record(messages)


class _AsyncJob(AsyncJob[T]):
    def __init__(self, data: T, fields: _JobFields) -> None:
        _fill(self, data, fields)

    async def ack(self, connection: object) -> None:
        pass

    async def ack_and_push(self, *messages: Message[Any]) -> None:
        _record(messages)


def _fill(job: BaseJob[T], data: T, fields: _JobFields) -> None:
    check_options("a test's job", fields, _JobFields.__annotations__)
    named = {"transactionId": fields.get("id", str(uuid.uuid4())), "createdAt": fields.get("created_at", datetime.now(UTC)).isoformat()}
    delivery = {"data": data, "partition": "Default", "attempt": 1, "failures": 0, "retryLimit": 0, **fields, **named}
    BaseJob.__init__(job, fields.get("queue", "test"), delivery)
    job.dead_letters_before = fields.get("dead_letters_before", 0)
    job.is_last_attempt = fields.get("is_last_attempt", False)


def _record(messages: Sequence[Message[Any]]) -> None:
    encode([message.item for message in messages])
    for message in messages:
        if message._capture:
            message._capture(message)
