import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Literal, TypedDict

from ._json import Json
from ._known_options import check_options
from ._message import milliseconds
from ._values import plain

Duration = float | str | timedelta
# The broker would read a bare number as milliseconds here, although every other one in this client means seconds.
DurationWithUnit = Literal[0] | str | timedelta
IN_MILLISECONDS = ("retry_delay", "retry_delay_max", "min_pop_wait_time")


class QueueOptions(TypedDict, total=False):
    """The options of `declare`. The broker validates their values."""

    ordered: bool
    namespace: str
    task: str
    priority: int
    max_concurrency: int
    max_messages_per_second: float | str
    max_concurrency_per_partition: int
    max_rate_per_partition: float | str
    lease_time: Duration
    retry_limit: int
    retry_delay: DurationWithUnit
    retry_backoff: float
    retry_delay_max: DurationWithUnit
    max_deliveries: int
    dead_letter_queue: bool
    dlq_after_max_retries: bool
    dedup_window_seconds: Duration
    delayed_processing: Duration
    window_buffer: Duration
    min_pop_wait_time: DurationWithUnit
    encryption_enabled: bool
    retention_enabled: bool
    """A new or changed period turns it on, unless you pass it."""
    retention_seconds: Duration
    completed_retention_seconds: Duration
    keep_last_message: bool
    """Retention keeps the newest message of each partition."""
    retention_sink_hold: str
    retention_sink_hold_max_seconds: Duration
    max_wait_time_seconds: Duration
    max_stored_bytes: int | str
    dead_letter_retention_seconds: Duration
    group_expiry_seconds: Duration


def declaration(options: Mapping[str, object]) -> Json:
    """Checks the options of `declare`, and returns them as the broker needs them."""
    check_options("declare", options, QueueOptions.__annotations__)
    values = {name: plain(value) for name, value in options.items()}
    values |= {name: f"{milliseconds(value)}ms" for name, value in values.items() if isinstance(value, timedelta)}
    for name in IN_MILLISECONDS:
        if _lacks_unit(value := values.get(name)):
            raise ValueError(f"{name}={value!r} needs a unit; pass '{value}ms' for milliseconds, or a timedelta")
    # Only the broker can tell whether a period is new, and so turns retention on.
    if values.get("retention_seconds") or values.get("completed_retention_seconds"):
        values.setdefault("retention_enabled", "auto")
    return {re.sub("_(.)", lambda match: match[1].upper(), name): value for name, value in values.items()}


def _lacks_unit(value: object) -> bool:
    """Whether the value is a number other than 0, also as a text from an environment variable."""
    has_unit = isinstance(value, str) and re.search("[a-zA-Z:]", value)
    return not has_unit and re.search("[1-9]", str(value)) is not None
