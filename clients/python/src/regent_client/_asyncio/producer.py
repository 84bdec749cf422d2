import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial

from .._api import Api, Steps
from .._clock import call_later, monotonic
from .._crowding import LINES_MAX, Crowding
from .._errors import Cancelled
from .._pushes import Call, KeyOrder, Line, send_batch

Key = tuple[asyncio.AbstractEventLoop, str, type[Call]]
# A new task needs a turn of the loop to reach its push, and another for each `gather` or `TaskGroup` in between.
START_TURNS = 10
# A request whose callers have all left gets this long to end, so that the next push does not overtake it.
DESERTED_SECONDS = 1


class Producer:
    """A task sends the waiting pushes of each loop and queue, so that a cancelled caller does not affect the others."""

    def __init__(self, api: Api, run: Callable[[Steps[None]], Awaitable[None]]) -> None:
        self._api, self._run = api, run
        self._lines: dict[Key, Line] = {}
        self._crowding = lru_cache(LINES_MAX)(lambda *_: Crowding())
        # The event that ends the wait of each crowded line.
        self._waits: dict[Key, asyncio.Event] = {}
        self._tasks: dict[Key, asyncio.Task[None]] = {}
        self._batches: dict[Key, list[Call]] = {}
        # The tasks that were cancelled because nobody waited for their request.
        self._aborted: set[asyncio.Task[None]] = set()
        self._orders: dict[asyncio.AbstractEventLoop, KeyOrder] = {}
        self._held: dict[Call, Key] = {}
        self._finished: dict[Call, asyncio.Future[None]] = {}

    async def send(self, queue: str, push: Call) -> None:
        key = (loop := asyncio.get_running_loop(), queue, type(push))
        finished = self._finished[push] = loop.create_future()
        if not push.names or self._orders.setdefault(loop, KeyOrder()).enter(push):
            self._join(key, push)
        else:
            self._held[push] = key
        try:
            await finished
        except asyncio.CancelledError:
            push.abandon()
            if not push.names and (task := self._tasks.get(key)):
                call_later(DESERTED_SECONDS, partial(self._abort_if_deserted, key, task))
            raise

    def _abort_if_deserted(self, key: Key, task: asyncio.Task[None]) -> None:
        """A connection that is slow to open would deliver the pushes long after their callers gave up, and hold up the next broker."""
        if not task.done() and not task.cancelling() and all(call.outcome is not None for call in self._batches.get(key, ())):
            self._aborted.add(task)
            task.cancel()

    async def flush(self) -> None:
        """Waits for this loop's pushes, including those whose tasks have been created but have not started."""
        while True:
            for _ in range(START_TURNS):
                await asyncio.sleep(0)
            tasks = [task for (loop, *_), task in list(self._tasks.items()) if loop is asyncio.get_running_loop()]
            if not tasks:
                return
            await asyncio.wait(tasks)

    def _join(self, key: Key, push: Call) -> None:
        if key not in self._lines:
            # The cache must not keep a closed loop alive.
            self._lines[key] = Line(self._crowding(id(key[0]), key[1], key[2].__name__))
        self._lines[key].join(push)
        if key not in self._tasks:
            self._start(key)
        elif not push.may_wait and key in self._waits:
            self._waits[key].set()

    def _start(self, key: Key) -> None:
        self._tasks[key] = asyncio.create_task(self._send_next(key))
        self._tasks[key].add_done_callback(lambda _: self._sent(key))

    async def _send_next(self, key: Key) -> None:
        line = self._lines[key]
        if seconds := line.crowding.wait_seconds(monotonic()):
            due = self._waits[key] = asyncio.Event()
            timer = call_later(seconds, due.set)
            try:
                await due.wait()
            finally:
                timer.cancel()
                del self._waits[key]
        batch = self._batches[key] = line.start_request()
        await self._run(send_batch(self._api, batch))

    def _sent(self, key: Key) -> None:
        task, line = self._tasks.pop(key), self._lines[key]
        is_cancelled = task.cancelled() and task not in self._aborted
        self._aborted.discard(task)
        self._batches.pop(key, None)
        if error := Cancelled() if is_cancelled else not task.cancelled() and task.exception():
            for push in line:
                if push.outcome is None:
                    push.fail(error if isinstance(error, Exception) else Cancelled())
        finished = line.end_request()
        if line:
            self._start(key)
        else:
            del self._lines[key]
        self._finish(key[0], finished, is_cancelled)

    def _finish(self, loop: asyncio.AbstractEventLoop, finished: list[Call], is_cancelled: bool) -> None:
        """Wakes the callers, and lets the changes that have waited for these calls join their lines."""
        order, waiting = self._orders.get(loop, KeyOrder()), deque(finished)
        while waiting:
            if not (future := self._finished.pop(push := waiting.popleft())).cancelled():
                future.set_result(None)
            for released in order.leave(push) if push.names else ():
                # A loop that cancels its tasks is about to close, and would not run a new one.
                if is_cancelled:
                    released.fail(Cancelled())
                if released.outcome is None:
                    self._join(self._held.pop(released), released)
                else:
                    del self._held[released]
                    waiting.append(released)
        if not order.calls:
            self._orders.pop(loop, None)
