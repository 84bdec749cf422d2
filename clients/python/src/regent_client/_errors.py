from collections.abc import Sequence
from datetime import timedelta

from ._message import PushResult, milliseconds
from ._values import switch


class RegentError(Exception):
    """The base class of the errors that the client raises."""


class RequestError(RegentError):
    """The broker refused a request, and would refuse it again."""

    def __init__(self, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.status = status


class AuthError(RequestError):
    """The token is missing, invalid or not allowed to make the request (401 or 403)."""


class TooLargeError(RequestError):
    """The request body is too large (413)."""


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
    """The broker rolled back `ack_and_push`, the worker has given the job up, or `require_transaction` refused a connection.

    `reason` is `duplicate`, `ack_rejected`, `no_transaction` or another.
    """

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class RetryLater(Exception):
    """Raise this in a handler to run the job again after `delay` seconds, without using up a retry.

    With `whole_partition`, no worker of the group starts another job of the same partition meanwhile.
    """

    # A subclass may have its own constructor.
    whole_partition = False

    def __init__(self, delay: float | timedelta, *, whole_partition: bool = False) -> None:
        super().__init__(delay)
        self.whole_partition = switch("whole_partition", whole_partition)
        self.delay_ms = milliseconds(delay)
        if not 0 <= self.delay_ms <= milliseconds(timedelta(days=30)):
            raise ValueError(f"delay must be from 0 to 30 days, not {delay}")


class DeadLetter(Exception):
    """Raise this in a handler to make the job a dead letter immediately."""
