"""The blocking client. It runs the asyncio client in a background thread, and SQL in the thread of the caller."""

import atexit
import inspect
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait
from contextlib import closing
from datetime import timedelta
from typing import Any, Self, Unpack, overload

from . import _sql
from ._asyncio import AsyncQueue, AsyncRegent, ScheduleOptions
from ._http import ClientOptions
from ._job import AsyncJob, BaseJob
from ._message import BaseQueue, Message, MessageOptions, PushResult, T
from ._signals import Stop, signals
from ._threads import HandlerThreads, background
from ._worker import TICK_SECONDS, Worker, WorkOptions


class Regent:
    """A client that threads and forked processes can share. It takes the arguments of `AsyncRegent`. Closing it is optional."""

    def __init__(self, url: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        self._create: Callable[[], AsyncRegent] = lambda: AsyncRegent(url, **options)
        # A child keeps its parent's client without using it, because closing it would disturb the parent's connections.
        self._clients = {os.getpid(): self._create()}
        _open.add(self)
        weakref.finalize(self, _close_soon, self._clients).atexit = False

    @property
    def _client(self) -> AsyncRegent:
        return self._clients.get(os.getpid()) or self._clients.setdefault(os.getpid(), self._create())

    @overload
    def queue(self, name: str) -> "Queue[Any]": ...
    @overload
    def queue(self, name: str, payload: type[T]) -> "Queue[T]": ...
    def queue(self, name: str, payload: type[T] | None = None) -> "Queue[T]":
        """A queue whose payloads have the given type: a JSON type, a TypedDict, a dataclass of JSON values or a Pydantic model."""
        return Queue(self, name, payload)

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls any route, such as `/api/v1/dlq?queue=mail`. Methods other than GET are retried only after a 429."""
        return background().run(self._client.request(method, path, body))

    def close(self) -> None:
        if closed := _close_soon(self._clients):
            closed.result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


_open: weakref.WeakSet[Regent] = weakref.WeakSet()


def _close_soon(clients: dict[int, AsyncRegent]) -> Future[None] | None:
    client = clients.get(os.getpid())
    return background().start(client._http.close()) if client and client._http.is_open else None


@atexit.register
def _close_all() -> None:
    for client in list(_open):
        client.close()


class Job(BaseJob[T]):
    """A job of a blocking handler."""

    def __init__(self, job: AsyncJob[T]) -> None:
        super().__init__(job._delivery)
        self._job = job
        self.lease_lost = threading.Event()
        """Set when the lease is lost or the shutdown deadline passes. Another worker may then run the job."""

    def ack(self, connection: object) -> None:
        """Completes the job in your SQL transaction. Call it last, and commit before the handler returns."""
        self._job._own_ack = "tried"
        _sql.ack(self._delivery).run(connection)
        self._job._own_ack = "done"

    def ack_and_push(self, *messages: Message[Any]) -> None:
        """Completes the job and pushes the messages, all in one commit."""
        background().run(self._job.ack_and_push(*messages))


class Queue(BaseQueue[T]):
    def __init__(self, regent: Regent, name: str, payload: type[T] | None) -> None:
        super().__init__(name, payload)
        self._regent = regent

    @property
    def _queue(self) -> AsyncQueue[T]:
        return self._regent._client.queue(self.name)

    def declare(self, **options: float | str | timedelta) -> None:
        """Creates the queue if necessary, and sets options such as `ordered=False, retry_delay="5s"`. The others keep their values."""
        background().run(self._queue.declare(**options))

    def push(self, data: T, *, connection: object = None, **options: Unpack[MessageOptions]) -> PushResult:
        """Pushes one message, in the transaction of `connection` if there is one. Pushes of several threads share a request."""
        return self.push_many([self.message(data, **options)], connection=connection)[0]

    def push_many(self, messages: Iterable[T | Message[T]], *, connection: object = None) -> list[PushResult]:
        """Pushes up to 100,000 payloads or prepared messages in one request, and returns a result for each."""
        items = self._items(messages)
        if connection is None:
            return background().run(self._regent._client._producer.push(self.name, items))
        _sql.push(items).run(connection)
        return _sql.staged(items)

    def schedule(self, name: str, cron: str, data: T, **options: Unpack[ScheduleOptions]) -> None:
        """Pushes `data` whenever the cron expression matches. It replaces the schedule of the same name, so it is safe at every start."""
        background().run(self._queue.schedule(name, cron, data, **options))

    def unschedule(self, name: str) -> None:
        background().run(self._queue.unschedule(name))

    def work(self, handler: Callable[[Job[T]], object], *, stop: Stop | None = None, **options: Unpack[WorkOptions]) -> None:
        """Runs jobs in threads until the event `stop` is set. Without `stop`, a call in the main thread handles SIGINT and SIGTERM.

        A handler completes its job by returning, and fails it by raising. The worker outlasts outages, but raises `RequestError` if the
        broker refuses it.
        """
        if not callable(handler):
            raise TypeError("the first argument of work must be the handler")

        def call(job: Job[T]) -> None:
            job.data = self._parse(job.data)
            if inspect.iscoroutine(result := handler(job)):
                result.close()
                raise worker.abort(TypeError("the handler is a coroutine function, so use it with AsyncRegent"))

        async def run(inner: AsyncJob[T]) -> None:
            job = Job(inner)
            await threads.run(lambda: call(job), job.lease_lost)

        with closing(HandlerThreads()) as threads, signals.unless(stop) as should_stop:
            worker = Worker(self._regent._client._http, self.name, run, should_stop, **options)
            running = background().start(worker.run())
            try:
                # The timeout lets this thread handle a signal that the kernel delivered to another.
                while not running.done():
                    wait([running], TICK_SECONDS)
            except BaseException as error:
                worker.abort(RuntimeError(f"the caller was interrupted by {error!r}"))
                wait([running])
                raise
            running.result()
