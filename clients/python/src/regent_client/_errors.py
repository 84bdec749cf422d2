from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import TypeVar

from ._message import PushResult, milliseconds
from ._values import plain, switch

RETRY_DELAY_MAX = timedelta(days=30)
Raised = TypeVar("Raised", bound=BaseException | None)


class RegentError(Exception):
    """The base class of the errors that the client raises."""


class RequestError(RegentError):
    """The broker refused a request, and would refuse it again. `code` is the broker's error code, if it sent one."""

    def __init__(self, message: str, status: int = 400, code: str | None = None) -> None:
        super().__init__(message)
        self.status, self.code = status, code


class AuthError(RequestError):
    """The token is missing, invalid or not allowed to make the request (401 or 403)."""


class MissingPermissionError(AuthError):
    """The token lacks `permission`, such as `push:orders` (403)."""

    def __init__(self, message: str, permission: str = "") -> None:
        super().__init__(message, 403, "missing_permission")
        self.permission = permission


class FilterMismatchError(RequestError):
    """A worker's filter differs from `where`, which is that of its group (409). `queue.set_filter` changes the latter."""

    def __init__(self, message: str, where: Mapping[str, str | Sequence[str]] | None = None) -> None:
        super().__init__(message, 409, "filter_mismatch")
        self.where = where


class TooLargeError(RequestError):
    """The request's body (413), URL (414) or headers (431) are too large."""


class UnavailableError(RegentError):
    """The broker was unreachable, overloaded or without its database. The request may have taken effect."""

    def __init__(self, message: str, status: int | None = None, retry_after: float = 0) -> None:
        super().__init__(message)
        self.status, self.retry_after = status, retry_after


class Cancelled(UnavailableError):
    """The client itself has ended a request."""

    def __init__(self, message: str = "the request was cancelled") -> None:
        super().__init__(message)


class TokenError(UnavailableError):
    """The token function failed, so no request was sent."""


class PushError(RegentError):
    """Some messages may not have been stored. `results` has one entry per message. Pushing again with the same ids is safe."""

    def __init__(self, message: str, results: Sequence[PushResult] = ()) -> None:
        super().__init__(message)
        self.results = results


class TransactionError(RegentError):
    """The broker rolled back `ack_and_push`, the worker has given the job up, or a connection was outside the call's transaction.

    `reason` is `duplicate`, `ack_rejected`, `no_transaction` or another.
    """

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class RetryLater(Exception):
    """Raise this in a handler to run the job again after `delay` seconds, without using up a retry.

    A negative delay counts as 0, and one above 30 days as 30 days.
    With `whole_partition`, no worker of the group starts another job of the same partition meanwhile.
    """

    # A subclass may have its own constructor.
    whole_partition = False

    def __init__(self, delay: float | timedelta, *, whole_partition: bool = False) -> None:
        super().__init__(delay)
        self.whole_partition = switch("whole_partition", whole_partition)
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else plain(delay)
        # The delay often comes from another server's `Retry-After`, and an error would fail the job.
        if hasattr(seconds, "__float__"):
            seconds = min(max(seconds, 0), RETRY_DELAY_MAX.total_seconds())
        self.delay_ms = milliseconds(seconds, "delay")


class DeadLetter(Exception):
    """Raise this in a handler to make the job a dead letter immediately."""


def ungroup(raised: Raised) -> Raised | RetryLater | DeadLetter:
    """Replaces a group that holds only `RetryLater` and `DeadLetter`, as a `TaskGroup` raises it, by the one that decides."""
    if not isinstance(raised, BaseExceptionGroup):
        return raised
    members = list(_members(raised))
    hopeless = [member for member in members if isinstance(member, DeadLetter)]
    later = [member for member in members if isinstance(member, RetryLater)]
    if not all(isinstance(member, DeadLetter | RetryLater) for member in members):
        return raised
    if hopeless:
        return hopeless[0]
    return RetryLater(
        timedelta(milliseconds=max(one.delay_ms for one in later)), whole_partition=any(one.whole_partition for one in later)
    )


def _members(raised: BaseException) -> Iterator[BaseException]:
    pending = [raised]
    while pending:
        if isinstance(error := pending.pop(), BaseExceptionGroup):
            pending += reversed(error.exceptions)
        else:
            yield error
