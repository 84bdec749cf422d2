import inspect
import math
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, NamedTuple, Self, TypedDict

from .._codec import Codec
from .._filter import Filter, filter_text
from .._json import Json
from .._known_options import check_options
from .._message import milliseconds
from .._values import plain, switch

DEFAULT_GROUP = "__QUEUE_MODE__"
DELAY_MAX = timedelta(days=30)
RETRY_DELAYS = (*(2 * 5**n for n in range(9)), DELAY_MAX)
# The share by which a delay is shortened at most, as the broker does with its own.
JITTER_MAX = 0.2
SIZE_MAX = 10_000
SWITCHES = ("until_empty", "newest_only", "halve")
Around = Callable[[Any], AbstractContextManager[object] | AbstractAsyncContextManager[object]]
SourceKind = Literal["queue", "namespace"]
# The application may have seeded the shared generator.
_random = random.SystemRandom()


class Source(NamedTuple):
    kind: SourceKind
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


class WorkOptions(TypedDict, total=False):
    group: str | None
    """Every group receives each message once. Default: the queue's default group."""
    where: Filter | None
    """The group receives only messages with these headers, and completes the others unseen. All its workers need the same filter."""
    concurrency: int
    """How many handlers run at a time. Default: 1."""
    start: Literal["all", "new"]
    """Whether a new group receives the messages that already exist. Default: `all`, unless another group has finished jobs there."""
    lease_seconds: int
    """How soon the jobs of a dead worker run again. A live worker renews its leases. Default: the queue's `lease_time` if set, or 30."""
    shutdown_seconds: float
    """How long running jobs may take to finish at shutdown. Default: 25."""
    timeout_seconds: float | None
    """After this time a handler is interrupted, and its job fails. Default: no limit."""
    retry_limit: float | None
    """The retries before a dead letter, or `math.inf`. Default: the queue's if set, else 3, or no limit in a named, ordered partition."""
    retry_delays: Sequence[float | timedelta] | None
    """Seconds before each retry. The last repeats, and `[]` means none. Default: the queue's `retry_delay` if set, or 2, 10, 50, ..."""
    max_deliveries: int | None
    """A job that loses its lease this often becomes a dead letter. 0 means never.

    Default: the queue's if set. Otherwise 5, after which a named partition of an ordered queue is paused instead.
    """
    around: Around | None
    """A function of the job, or of a batch's list of jobs, that returns a context manager in which the handler runs."""
    until_empty: bool
    """Return when no job is ready or running: "empty" if none is left, and otherwise "pending"."""
    newest_only: bool
    """Run only the newest job of each partition. It needs an ordered queue and a named group, whose first pop fixes the choice."""


class BatchOptions(WorkOptions, total=False):
    size: int
    """The most jobs in a batch. Default: 100."""
    wait: float | timedelta
    """For how many seconds a job may wait for its batch to fill. Default: 0."""
    halve: bool
    """Whether a batch that raises runs again in halves, so that only a job that raises alone fails. Default: True."""


@dataclass(frozen=True)
class Plan:
    """A queue or namespace with its handler and checked options."""

    source: Source
    codec: Codec
    handler: Callable[[Any], Any]
    is_batch: bool = False
    size: int = 1
    wait: float = 0
    halve: bool = True
    group: str = DEFAULT_GROUP
    # The filter as JSON.
    where: str | None = None
    concurrency: int = 1
    start: str | None = None
    lease_seconds: int = 30
    # Whether `lease_seconds` is only the default, which gives way to a lease time that was set on the queue.
    prefers_lease_time: bool = False
    shutdown_seconds: float = 25
    timeout_seconds: float = math.inf
    # None leaves each of these three to the queue, and then to the default.
    retry_limit: float | None = None
    retry_delays: Sequence[float | timedelta] | None = None
    max_deliveries: int | None = None
    around: Around | None = None
    until_empty: bool = False
    newest_only: bool = False

    @classmethod
    def of(cls, source: Source, codec: Codec, handler: Callable[[Any], Any], options: Mapping[str, Any], is_batch: bool = False) -> Self:
        """An option that is None has its default, because it usually comes from a variable that is not set."""
        check_options("a worker", options, (BatchOptions if is_batch else WorkOptions).__annotations__)
        given = {name: plain(value) for name, value in options.items()}
        given = {name: value for name, value in given.items() if value is not None and (name, value) != ("group", "")}
        for name, value in given.items():
            if name in SWITCHES:
                given[name] = switch(name, value)
            elif name in ("lease_seconds", "max_deliveries") and isinstance(value, bool):
                given[name] = int(value)
        if isinstance(given.get("wait"), timedelta):
            given["wait"] = given["wait"].total_seconds()
        given["where"] = filter_text(given.get("where"))
        given["prefers_lease_time"] = "lease_seconds" not in given
        return cls(source, codec, handler, is_batch, given.pop("size", 100 if is_batch else 1), **given)

    def __post_init__(self) -> None:
        if not callable(self.handler):
            raise TypeError("the first argument of work must be the handler")
        if inspect.isgeneratorfunction(self.handler) or inspect.isasyncgenfunction(self.handler):
            raise TypeError("the handler is a generator, whose code would never run")
        delays, limit = () if self.retry_delays is None else self.retry_delays, self.retry_limit
        for name, is_valid, expected in (
            ("group", isinstance(self.group, str), "a string"),
            ("start", self.start in (None, "all", "new"), "'all' or 'new'"),
            ("concurrency", isinstance(self.concurrency, int) and self.concurrency > 0, "a positive integer"),
            ("lease_seconds", isinstance(self.lease_seconds, int) and self.lease_seconds > 0, "a positive integer"),
            ("max_deliveries", self.max_deliveries is None or _is_count(self.max_deliveries), "an integer of 0 or more"),
            ("retry_limit", limit in (None, math.inf) or _is_count(limit), "an integer of 0 or more, or math.inf"),
            ("size", isinstance(self.size, int) and 0 < self.size <= SIZE_MAX, f"an integer from 1 to {SIZE_MAX}"),
            ("wait", _is_delay(self.wait), "from 0 seconds to 30 days"),
            ("shutdown_seconds", isinstance(self.shutdown_seconds, int | float) and self.shutdown_seconds >= 0, "0 or more"),
            ("timeout_seconds", isinstance(self.timeout_seconds, int | float) and self.timeout_seconds > 0, "a positive number"),
            ("retry_delays", isinstance(delays, Sequence) and all(map(_is_delay, delays)), "a list of delays from 0 seconds to 30 days"),
            ("around", self.around is None or callable(self.around), "a function that returns a context manager"),
        ):
            if not is_valid:
                raise ValueError(f"{name} must be {expected}, not {getattr(self, name)!r}")
        if self.start == "new" and self.group == DEFAULT_GROUP:
            raise ValueError("start='new' needs a named group")
        if self.newest_only and self.source.kind == "namespace":
            raise ValueError("newest_only needs a single queue, not a namespace")
        if self.newest_only and self.group == DEFAULT_GROUP:
            raise ValueError("newest_only needs a named group")

    @property
    def sent_retry_limit(self) -> float | str | None:
        return "unlimited" if self.retry_limit == math.inf else self.retry_limit

    def retry_delay_ms(self, failures: int) -> int:
        delays = RETRY_DELAYS if self.retry_delays is None else self.retry_delays
        return milliseconds(delays[min(failures, len(delays) - 1)]) if delays else 0

    def delay_fields(self, failures: int) -> Json:
        """The delay in a nack. The worker's own outranks the queue's, which outranks the fallback."""
        delay_ms = self.retry_delay_ms(failures)
        own = {} if self.retry_delays is None else {"delayMs": round(delay_ms * _random.uniform(1 - JITTER_MAX, 1))}
        return {**own, "fallbackDelayMs": delay_ms}


def _is_count(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 0


def _is_delay(value: object) -> bool:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    return isinstance(seconds, int | float) and 0 <= seconds <= DELAY_MAX.total_seconds()
