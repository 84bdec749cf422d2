import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol


class Stop(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool: ...


class Signals:
    """Lets SIGINT and SIGTERM stop all workers of the process. Python allows only one handler, which the main thread must install."""

    def __init__(self) -> None:
        self._received = 0
        self._listeners = 0
        self._previous: dict[int, Any] = {}

    def _receive(self, *_: object) -> None:
        self._received += 1

    @contextmanager
    def unless(self, stop: Stop | None) -> Iterator[Callable[[], bool]]:
        """Yields a function that tells whether to shut down. If the caller has its own `stop`, signals are left alone."""
        before = self._received
        listens = stop is None and threading.current_thread() is threading.main_thread()
        if listens:
            if self._listeners == 0:
                self._previous = {number: signal.signal(number, self._receive) for number in (signal.SIGINT, signal.SIGTERM)}
            self._listeners += 1
        try:
            yield stop.is_set if stop else lambda: self._received > before
        finally:
            if listens:
                self._listeners -= 1
                while self._listeners == 0 and self._previous:
                    number, handler = self._previous.popitem()
                    signal.signal(number, handler or signal.SIG_DFL)


signals = Signals()
