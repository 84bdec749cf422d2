"""A task starts only when its creator next waits, which may be for a savepoint. Rolling that back would undo the task's statement.

So a call notes the connection's savepoint before its coroutine starts, and raises if the statement would run in another one.
"""

import asyncio
import inspect
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, NamedTuple, TypeVar, cast

from ._drivers import savepoint_of
from ._errors import TransactionError

Method = TypeVar("Method", bound=Callable[..., Any])


class Pinned(NamedTuple):
    connection: object
    savepoint: object
    caller: object


def pins_connection(method: Method) -> Method:
    """Replaces the argument `connection` of a coroutine method by a `Pinned`, at the moment of the call."""
    position = list(inspect.signature(method).parameters).index("connection")

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        if kwargs.get("connection") is not None:
            kwargs["connection"] = _pin(kwargs["connection"])
        elif len(args) > position:
            args = (*args[:position], _pin(args[position]), *args[position + 1 :])
        return method(*args, **kwargs)

    # Frameworks and mocks await only what they recognize as a coroutine function.
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(call)
    else:
        call.__code__ = call.__code__.replace(co_flags=call.__code__.co_flags | inspect.CO_COROUTINE)  # type: ignore[attr-defined]
    return cast(Method, call)


def unpin(given: object, is_checked: bool) -> tuple[object, Callable[[], None]]:
    """Returns the connection, and a function that raises unless it is still in the savepoint of the call."""
    pinned = given if isinstance(given, Pinned) else _pin(given)
    connection = pinned.connection
    # A caller that awaits the coroutine itself has chosen the moment.
    savepoint = savepoint_of(connection) if pinned.caller is _current_task() else pinned.savepoint

    def check() -> None:
        if is_checked and savepoint_of(connection) != savepoint:
            problem = f"a savepoint or transaction of this {type(connection).__name__} began or has ended before the call had finished"
            raise TransactionError(f"{problem}; await each call before you begin or end one", "no_transaction")

    return connection, check


def _pin(connection: object) -> Pinned:
    return Pinned(connection, savepoint_of(connection), _current_task())


def _current_task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None
