"""Producers and workers for Regent. `Regent` is the blocking client, and `AsyncRegent` is the one for asyncio."""

from ._asyncio import AsyncQueue, AsyncRegent
from ._blocking import Job, Queue, Regent
from ._errors import (
    AuthError,
    DeadLetter,
    PushError,
    RegentError,
    RequestError,
    RetryLater,
    TooLargeError,
    TransactionError,
    UnavailableError,
)
from ._job import AsyncJob
from ._message import Message, PushResult

__all__ = [
    "AsyncJob",
    "AsyncQueue",
    "AsyncRegent",
    "AuthError",
    "DeadLetter",
    "Job",
    "Message",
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
]
