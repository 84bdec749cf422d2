import base64
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

from ._json import Json, encode
from ._values import Name, plain, switch, text

T = TypeVar("T")
ORIGINAL_ID = "queen-original-transaction-id"
# The broker adds this header to a message from SQS, and refuses it from a handler that passes its job's headers on.
SQS_ATTRIBUTES = "queen-send"
WAIT = "queen-wait"
# A payload of bytes travels as a string in base64, which this header announces.
ENCODING = "payload-encoding"
Bytes = bytes | bytearray | memoryview


class MessageOptions(TypedDict, total=False):
    partition: Name | None
    """On an ordered queue, the messages of one partition run one after another."""
    id: Name | None
    """A partition stores each id once within the queue's deduplication window. Default: a new UUID."""
    headers: Mapping[str, str] | None
    delay: float | timedelta | None
    """Seconds until the message is delivered."""
    run_at: datetime | None
    """When the message is delivered, instead of `delay`. It needs a time zone."""
    key: Name | None
    """Names a message with `delay` or `run_at`. Until it is due, a push with the same key replaces it, and `queue.cancel` removes it."""
    wait_for_earlier: bool
    """Runs the job only when its group has finished all earlier jobs of its partition. See `job.dead_letters_before`."""


class Message(Generic[T]):
    """A message that is ready to be pushed. Create it with `queue.message`."""

    __slots__ = ("_capture", "_data", "_route", "item")

    def __init__(
        self,
        queue: str,
        data: T,
        *,
        partition: Name | None = None,
        id: Name | None = None,
        headers: Mapping[str, str] | None = None,
        delay: float | timedelta | None = None,
        run_at: datetime | None = None,
        key: Name | None = None,
        wait_for_earlier: bool = False,
    ) -> None:
        # Lets a job that a test has made report its `ack_and_push` to the message's client.
        self._capture: Callable[[Message[Any]], None] | None = None
        # The payload as the application gave it, for a test that captures the push.
        self._data = data
        self._route: object = None
        # An id such as False or () comes from an expression like `is_new and name`. Of the false values, only zero is an id.
        is_zero = id == 0 and id is not False
        id = text("id", id) if id is not None and (id or is_zero) else None
        self.item: Json = {"queue": queue if type(queue) is str else plain(queue), "transactionId": id or _uuid7(), "payload": data}
        if partition is not None and (partition := text("partition", partition)):
            self.item["partition"] = partition
        if (headers or wait_for_earlier is not False) and (kept := _headers(headers, switch("wait_for_earlier", wait_for_earlier))):
            self.item["headers"] = kept
        if isinstance(data, Bytes):
            self.item["payload"] = base64.b64encode(bytes(data)).decode()
            self.item.setdefault("headers", {})[ENCODING] = "base64"
        if delay and (delay_ms := milliseconds(delay, "delay")) > 0:
            self.item["delayMs"] = delay_ms
        if run_at is not None:
            if not isinstance(run_at, datetime) or run_at.utcoffset() is None:
                raise ValueError(f"run_at must be a datetime with a time zone, not {run_at!r}")
            if delay is not None:
                raise ValueError("pass either delay or run_at, not both")
            self.item["deliverAt"] = run_at.astimezone(UTC).isoformat()
        if key is not None:
            self.item["timerKey"] = key_of(key)
            if delay is None and run_at is None:
                raise ValueError("key needs delay or run_at, because only a message that is not yet due can be replaced")
            if run_at is None:
                self.item.setdefault("delayMs", 0)


class PushResult(NamedTuple):
    """A `buffered` message is on the broker's disk until the database returns. A `staged` one commits with your transaction.

    The status `failed` occurs only in a `PushError`.
    """

    id: str
    status: Literal["queued", "duplicate", "buffered", "staged", "failed"]
    error: str | None = None


def _headers(given: Mapping[str, str] | None, waits: bool) -> dict[str, str]:
    headers = {text("a header's name", name): text(f"the header {name}", value) for name, value in dict(given or ()).items()}
    if encoding_of(headers) is not None:
        raise ValueError(f"the header {ENCODING} is reserved; push bytes, and the client sets it")
    headers.pop(SQS_ATTRIBUTES, None)
    # A handler passes on the headers of a replayed job, and the broker refuses those that the replay added.
    if headers.pop(ORIGINAL_ID, None) is not None:
        headers.pop("queen-only-group", None)
    return {**headers, WAIT: "earlier"} if waits else headers


def encoding_of(headers: Mapping[str, str]) -> str | None:
    return next((value for name, value in headers.items() if name.lower() == ENCODING), None) if headers else None


def visible(headers: Mapping[str, str]) -> Mapping[str, str]:
    """The headers that the application sees. A handler may pass them on, and the others describe only their own message."""
    return {name: value for name, value in headers.items() if name.lower() not in (WAIT, ENCODING)}


def check_routes(messages: Sequence[Message[Any]], route: object) -> None:
    """A request has one broker and one tenant, so the message of another client would reach the wrong queue."""
    for message in messages:
        if message._route not in (route, None):
            raise ValueError(f"the message for {message.item['queue']} comes from a client with another url, token or tenant")


def timers(messages: Sequence[Message[Any]]) -> list[Json]:
    """The timer operations for the messages that have a key. Of several with the same key, the last one counts."""
    latest = {(one.item["queue"], one.item["timerKey"]): one.item for one in messages if "timerKey" in one.item}
    # The job's id cannot identify a repeated request, because two real changes may share it.
    return [{**timer(item), "kind": "once", "requestId": _uuid7()} for item in latest.values()]


def timer(item: Json) -> Json:
    kept: Json = {name: item[name] for name in ("queue", "timerKey", "partition", "headers", "delayMs", "deliverAt") if name in item}
    return {"op": "schedule", "txn": item["transactionId"], "payload": base64.b64encode(encode(item["payload"]).encode()).decode(), **kept}


def key_of(key: Name, option: str = "key") -> str:
    if not isinstance(key, Name) or isinstance(key, bool) or not (name := text(option, key)):
        raise ValueError(f"{option} must be a string that is not empty, a number or a UUID, not {key!r}")
    return name


def milliseconds(duration: float | timedelta, option: str = "a duration") -> int:
    duration = plain(duration)
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not hasattr(seconds, "__float__"):
        raise TypeError(f"{option} must be a number of seconds or a timedelta, not {duration!r}")
    if not math.isfinite(seconds):
        raise ValueError(f"{option} must be finite, not {duration!r}")
    return math.ceil(1000 * seconds)


def _uuid7() -> str:
    """The broker deduplicates ids most cheaply if they contain their creation time."""
    now, random = f"{time.time_ns() // 1_000_000:012x}", os.urandom(9).hex()
    return f"{now[:8]}-{now[8:]}-7{random[:3]}-8{random[3:6]}-{random[6:]}"
