"""The threads behind the blocking client."""

import asyncio
import os
import queue
import selectors
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from ._message import T


class LoopThread:
    """An event loop in a background thread. It renews leases while handlers block."""

    def __init__(self) -> None:
        # A forked child would share an epoll instance with its parent, and unregister the parent's sockets when it exits.
        self._loop = asyncio.SelectorEventLoop(getattr(selectors, "PollSelector", selectors.SelectSelector)())
        # Nor should the child report its parent's connections as unclosed.
        pid = os.getpid()
        self._loop.set_exception_handler(lambda loop, context: loop.default_exception_handler(context) if os.getpid() == pid else None)
        threading.Thread(target=self._loop.run_forever, name="regent-client", daemon=True).start()

    def start(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        future = self.start(work)
        try:
            return future.result()
        finally:
            future.cancel()


_loops: dict[int, LoopThread] = {}


def background() -> LoopThread:
    """The loop of this process. A forked child, such as a Gunicorn worker, inherits no thread and needs its own."""
    pid = os.getpid()
    return _loops.get(pid) or _loops.setdefault(pid, LoopThread())


@dataclass(slots=True)
class Call:
    function: Callable[[], object]
    waiter: asyncio.Future[None]
    has_returned: bool = False
    error: Exception | None = None


class HandlerThreads:
    """Runs handlers in daemon threads. Those of a ThreadPoolExecutor would keep the process alive past the shutdown deadline."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Call | None] = queue.SimpleQueue()
        self._returned: deque[Call] = deque()
        self._will_collect = False
        self._threads = self._busy = 0

    async def run(self, function: Callable[[], object], interrupted: threading.Event) -> None:
        if self._busy == self._threads:
            threading.Thread(target=self._serve, name=f"regent-handler-{self._threads}", daemon=True).start()
            self._threads += 1
        self._busy += 1
        self._calls.put(call := Call(function, asyncio.Future()))
        try:
            await call.waiter
        except asyncio.CancelledError:
            # A thread cannot be cancelled, so it keeps its slot until it returns.
            interrupted.set()
            if not call.has_returned:
                call.waiter = asyncio.Future()
                await call.waiter
            raise
        if call.error:
            raise call.error

    def close(self) -> None:
        for _ in range(self._threads):
            self._calls.put(None)

    def _serve(self) -> None:
        while call := self._calls.get():
            try:
                call.function()
            except BaseException as error:
                # SystemExit would end the event loop.
                call.error = error if isinstance(error, Exception) else RuntimeError(f"the handler raised {error!r}")
            self._returned.append(call)
            # Waking the loop costs more than a quick job, so calls share that.
            if not self._will_collect:
                self._will_collect = True
                call.waiter.get_loop().call_soon_threadsafe(self._collect)

    def _collect(self) -> None:
        self._will_collect = False
        while self._returned:
            call = self._returned.popleft()
            call.has_returned = True
            self._busy -= 1
            if not call.waiter.done():
                call.waiter.set_result(None)
