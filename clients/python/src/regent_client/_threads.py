"""The threads behind the blocking client."""

import asyncio
import os
import queue
import selectors
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any

from ._message import T


class LoopThread:
    """An event loop in a background thread. It renews leases while handlers block."""

    def __init__(self) -> None:
        # A forked child would share an epoll instance with its parent, and unregister the parent's sockets when it exits.
        self._loop = asyncio.SelectorEventLoop(getattr(selectors, "PollSelector", selectors.SelectSelector)())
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


class HandlerThreads:
    """Runs handlers in daemon threads. Those of a ThreadPoolExecutor would keep the process alive past the shutdown deadline."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Callable[[], object], asyncio.Future[BaseException | None]] | None] = queue.SimpleQueue()
        self._threads = self._busy = 0

    async def run(self, call: Callable[[], object], interrupted: threading.Event) -> None:
        self._busy += 1
        if self._busy > self._threads:
            threading.Thread(target=self._serve, name=f"regent-handler-{self._threads}", daemon=True).start()
            self._threads += 1
        done: asyncio.Future[BaseException | None] = asyncio.Future()
        self._calls.put((call, done))
        try:
            error = await asyncio.shield(done)
        except asyncio.CancelledError:
            # A thread cannot be cancelled, so it keeps its slot until it returns.
            interrupted.set()
            await asyncio.shield(done)
            raise
        finally:
            self._busy -= 1
        if error:
            # SystemExit would end the event loop.
            raise error if isinstance(error, Exception) else RuntimeError(f"the handler raised {error!r}")

    def close(self) -> None:
        for _ in range(self._threads):
            self._calls.put(None)

    def _serve(self) -> None:
        for call, done in iter(self._calls.get, None):
            raised = None
            try:
                call()
            except BaseException as error:
                raised = error
            done.get_loop().call_soon_threadsafe(done.set_result, raised)
