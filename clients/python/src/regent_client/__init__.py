"""Producers and workers for Regent. `Regent` is the blocking client, and `AsyncRegent` is the one for asyncio."""

from ._asyncio.client import AsyncNamespace, AsyncQueue, AsyncRegent, AsyncWorker
from ._blocking.client import Namespace, Queue, Regent, Worker
from ._errors import (
    AuthError,
    DeadLetter,
    FilterMismatchError,
    MissingPermissionError,
    PushError,
    RegentError,
    RequestError,
    RetryLater,
    TooLargeError,
    TransactionError,
    UnavailableError,
)
from ._filter import Filter
from ._job import AsyncJob, Job
from ._message import Message, PushResult
from ._status import GroupStatus, JobStatus

__all__ = [
    "AsyncJob",
    "AsyncNamespace",
    "AsyncQueue",
    "AsyncRegent",
    "AsyncWorker",
    "AuthError",
    "DeadLetter",
    "Filter",
    "FilterMismatchError",
    "GroupStatus",
    "Job",
    "JobStatus",
    "Message",
    "MissingPermissionError",
    "Namespace",
    "PushError",
    "PushResult",
    "Queue",
    "Regent",
    "RegentError",
    "RequestError",
    "RetryLater",
    "TooLargeError",
    "TransactionError",
    "UnavailableError",
    "Worker",
]
