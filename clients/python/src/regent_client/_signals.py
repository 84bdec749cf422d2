import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple, Protocol

HANDLED = (signal.SIGINT, signal.SIGTERM)
Ending = Literal["empty", "pending", "signal", "stopped"]
"""Why `work` has returned: `until_empty` found no unfinished job, or only jobs that cannot run now, the process received SIGINT or
SIGTERM, or the event `stop` was set."""


class Stop(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool: ...


class Shutdown(NamedTuple):
    is_requested: Callable[[], bool]
    # Running jobs get no more time.
    is_urgent: Callable[[], bool]
    ending: Ending


class Signals:
    """Lets SIGINT and SIGTERM stop all workers of the process. Python allows only one handler, which the main thread must install."""

    def __init__(self) -> None:
        self._received = self._repeated = 0
        self._is_stopping = False
        self._listeners: set[object] = set()
        self._previous: dict[int, Any] = {}
        self._masks: dict[int, set[int]] = {}
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._leave_child_alone)

    @contextmanager
    def unless(self, stop: Stop | None) -> Iterator[Shutdown]:
        """If the caller has its own `stop`, signals are left alone."""
        received, repeated, listener = self._received, self._repeated, object()
        if stop is None and threading.current_thread() is threading.main_thread():
            if not self._listeners:
                self._previous = {number: signal.signal(number, self._receive) for number in HANDLED}
            self._listeners.add(listener)
        try:
            is_requested = stop.is_set if stop else lambda: self._received > received
            yield Shutdown(is_requested, lambda: self._repeated > repeated, "stopped" if stop else "signal")
        finally:
            if self._listeners == {listener}:
                self._restore()
            self._listeners.discard(listener)

    def _receive(self, number: int, _frame: object) -> None:
        self._received += 1
        if self._is_stopping and number == signal.SIGINT:
            self._repeated += 1
            # An exception also reaches a handler that blocks the event loop.
            raise KeyboardInterrupt
        self._is_stopping = True

    def _restore(self) -> None:
        self._is_stopping = False
        while self._previous:
            number, handler = self._previous.popitem()
            signal.signal(number, handler or signal.SIG_DFL)

    def _block(self) -> None:
        """A signal would be lost if it reached a new child before that has restored its handlers."""
        if self._previous:
            self._masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)

    def _unblock(self) -> None:
        if (mask := self._masks.pop(threading.get_ident(), None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _leave_child_alone(self) -> None:
        try:
            self._listeners.clear()
            self._restore()
        finally:
            self._unblock()


signals = Signals()
