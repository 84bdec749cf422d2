"""mypy checks this file. An unnecessary `type: ignore` is an error, so each one asserts that its line is rejected."""

import math
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal, assert_type

from regent_client import AsyncQueue, AsyncRegent, JobStatus, Namespace, Queue, Regent


@dataclass
class Created:
    mail: str


@dataclass
class Deleted:
    user: int


Event = Created | Deleted
regent = Regent(spool_ordered=True)
events = assert_type(regent.queue("events", Event), Queue[Event])
assert_type(regent.queue("scans", bytes), Queue[bytes]).worker(print, retry_limit=math.inf)
assert_type(regent.queue("any"), Queue[Any])
assert_type(regent.queue("created", Created), Queue[Created])
assert_type(regent.queue("prices", parse=Decimal, dump=str), Queue[Decimal])
assert_type(regent.namespace("users", Created | Deleted), Namespace[Event])
assert_type(AsyncRegent().queue("events", Created | None), AsyncQueue[Created | None])

events.push(Deleted(7), partition=7, id=7)
assert_type(events.status(7, partition=7), JobStatus | None)
events.push("deleted")  # type: ignore[arg-type]
events.declare(ordered=False, retry_delay="5s", retry_limit=3)
events.declare(retry_limits=3)  # type: ignore[call-arg]
assert_type(events.work_batch(lambda jobs: jobs[0].is_last_attempt, halve=False), Literal["empty", "pending", "signal", "stopped"])
