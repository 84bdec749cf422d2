import dataclasses
import json
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar, Unpack

T = TypeVar("T")
Json = dict[str, Any]


class MessageOptions(TypedDict, total=False):
    partition: str | None
    """On an ordered queue, the messages of one partition run one after another."""
    id: str | None
    """A partition stores each id once within the queue's deduplication window. Default: a new UUID."""
    headers: Mapping[str, str] | None
    delay: float | timedelta | None
    """Seconds until the message is delivered."""


class Message(Generic[T]):
    """A message that is ready to be pushed. Create it with `queue.message`."""

    __slots__ = ("item",)

    def __init__(
        self,
        queue: str,
        data: T,
        *,
        partition: str | None = None,
        id: str | None = None,
        headers: Mapping[str, str] | None = None,
        delay: float | timedelta | None = None,
    ) -> None:
        self.item: Json = {"queue": queue, "transactionId": id or _uuid7(), "payload": data}
        if partition is not None:
            self.item["partition"] = partition
        if headers:
            self.item["headers"] = dict(headers)
        if delay and milliseconds(delay) > 0:
            self.item["delayMs"] = milliseconds(delay)


class PushResult(NamedTuple):
    """A `buffered` message is on the broker's disk until the database returns. A `staged` one commits with your transaction.

    The status `failed` occurs only in a `PushError`.
    """

    id: str
    status: Literal["queued", "duplicate", "buffered", "staged", "failed"]
    error: str | None = None


class BaseQueue(Generic[T]):
    def __init__(self, name: str, payload: type[T] | None) -> None:
        self.name, self._parse = name, _parser(payload)

    def message(self, data: T, **options: Unpack[MessageOptions]) -> Message[T]:
        """Prepares a message for `push_many` or `job.ack_and_push`."""
        return Message(self.name, data, **options)

    def _items(self, messages: Iterable[T | Message[T]]) -> list[Json]:
        return [(one if isinstance(one, Message) else Message(self.name, one)).item for one in messages]


def milliseconds(duration: float | timedelta) -> int:
    return math.ceil(1000 * (duration.total_seconds() if isinstance(duration, timedelta) else duration))


def _uuid7() -> str:
    """The broker deduplicates ids most cheaply if they contain their creation time."""
    now, random = f"{time.time_ns() // 1_000_000:012x}", os.urandom(9).hex()
    return f"{now[:8]}-{now[8:]}-7{random[:3]}-8{random[3:6]}-{random[6:]}"


def _parser(payload: Any) -> Callable[[Any], Any]:
    if hasattr(payload, "model_validate_json"):
        return lambda data: payload.model_validate_json(encode(data))
    if hasattr(payload, "__dataclass_fields__"):
        return lambda data: payload(**data)
    return lambda data: data


def _plain(value: Any) -> Any:
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if hasattr(value, "__dataclass_fields__"):
        return dataclasses.asdict(value)
    raise TypeError(f"{type(value).__name__} is not a JSON value, a dataclass or a Pydantic model")


encode = json.JSONEncoder(separators=(",", ":"), allow_nan=False, default=_plain).encode
