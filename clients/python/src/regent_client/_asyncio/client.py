from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from types import UnionType
from typing import TYPE_CHECKING, Any, Self, Unpack, overload

from .. import _sql
from .._batch_ack import ack_batch_async
from .._client import BaseQueue, BaseRegent, BaseSource, ClientOptions, ScheduleOptions
from .._clock import monotonic
from .._codec import Dump, Parse
from .._filter import Filter
from .._job import AsyncJob
from .._json import Json
from .._message import Message, MessageOptions, PushResult, T, key_of, timers
from .._pushes import Push, in_requests
from .._queue_options import QueueOptions
from .._savepoints import pins_connection
from .._signals import Ending, Stop, signals
from .._status import JobStatus, look_up
from .._values import Name, switch
from .._work.consumer import Consumer
from .._work.crew import Crew
from .._work.options import BatchOptions, Plan, WorkOptions
from .producer import Producer
from .runner import Runner

if TYPE_CHECKING:
    from typing_extensions import TypeForm


class AsyncRegent(BaseRegent):
    """A client for asyncio, which several event loops can share.

    `url` is a broker, or several to fail over between. Default: `REGENT_URL`, or the local broker.
    """

    def __init__(self, url: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        # Users of the blocking client should not pay for importing aiohttp.
        from .transport import Transport

        super().__init__(url, options)
        self._transport = Transport(self._api.ssl_context)
        self._producer = Producer(self._api, self._transport.run)

    @overload
    def queue(self, name: str) -> "AsyncQueue[Any]": ...
    @overload
    def queue(self, name: str, payload: type[T], *, parse: Parse[T] | None = None, dump: Dump[T] | None = None) -> "AsyncQueue[T]": ...
    @overload
    def queue(
        self, name: str, payload: "TypeForm[T]", *, parse: Parse[T] | None = None, dump: Dump[T] | None = None
    ) -> "AsyncQueue[T]": ...
    @overload
    def queue(self, name: str, *, parse: Parse[T], dump: Dump[T] | None = None) -> "AsyncQueue[T]": ...
    @overload
    def queue(
        self, name: str, payload: UnionType | None = None, *, parse: Parse[Any] | None = None, dump: Dump[Any] | None = None
    ) -> "AsyncQueue[Any]": ...
    def queue(self, name: str, payload: Any = None, *, parse: Parse[Any] | None = None, dump: Dump[Any] | None = None) -> "AsyncQueue[Any]":
        """A queue whose payloads have the given type: a JSON type, bytes, a TypedDict, a dataclass, a Pydantic model or a union of them.

        For other types, `parse` turns JSON values into a payload, and `dump` turns a payload into JSON values.
        """
        return AsyncQueue(self, name, payload, parse, dump)

    @overload
    def namespace(self, name: str) -> "AsyncNamespace[Any]": ...
    @overload
    def namespace(self, name: str, payload: type[T], *, parse: Parse[T] | None = None) -> "AsyncNamespace[T]": ...
    @overload
    def namespace(self, name: str, payload: "TypeForm[T]", *, parse: Parse[T] | None = None) -> "AsyncNamespace[T]": ...
    @overload
    def namespace(self, name: str, *, parse: Parse[T]) -> "AsyncNamespace[T]": ...
    @overload
    def namespace(self, name: str, payload: UnionType | None = None, *, parse: Parse[Any] | None = None) -> "AsyncNamespace[Any]": ...
    def namespace(self, name: str, payload: Any = None, *, parse: Parse[Any] | None = None) -> "AsyncNamespace[Any]":
        """The queues of a namespace, such as `mail.urgent` and `mail.bulk` for `mail`. Its workers serve the highest `priority` first."""
        return AsyncNamespace(self, name, payload, parse)

    @pins_connection
    async def ack_batch(self, jobs: Iterable[AsyncJob[Any]], connection: object) -> None:
        """Completes jobs of a batch in your SQL transaction, with one statement. Call it last, and commit before the handler returns."""
        await ack_batch_async(jobs, connection, self._receipts, self._transport.run)

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls any route, such as `/api/v1/dlq?queue=mail`. Methods other than GET are retried only after a 429."""
        return await self._transport.run(self._request(method, path, body))

    async def work(self, *workers: "AsyncWorker", stop: Stop | None = None, until_empty: bool = False) -> Ending:
        """Runs several `queue.worker(...)` as `queue.work` runs one. They shut down together, also if one of them fails."""
        if not all(isinstance(worker, AsyncWorker) for worker in workers):
            raise TypeError("each argument of work must come from worker or batch_worker of a queue or namespace of AsyncRegent")
        now, until_empty = monotonic(), switch("until_empty", until_empty)
        consumers = {worker._consumer(until_empty, now): worker._client._transport.run for worker in workers}
        with signals.unless(stop) as shutdown:
            return await Runner(Crew(list(consumers), shutdown, now), consumers).run()

    async def close(self) -> None:
        await self._producer.flush()
        await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncWorker:
    """A queue with its handler, for `regent.work`. Create it with `queue.worker` or `queue.batch_worker`."""

    def __init__(self, client: AsyncRegent, plan: Plan) -> None:
        self._client, self._plan = client, plan

    def _consumer(self, until_empty: bool, now: float) -> Consumer:
        api, plan = self._client._api, replace(self._plan, until_empty=True) if until_empty else self._plan
        return Consumer(api, plan, partial(AsyncJob, api, self._client._receipts, self._client._transport.run), now)


class AsyncSource(BaseSource[T]):
    _client: AsyncRegent

    def worker(self, handler: Callable[[AsyncJob[T]], Awaitable[object]], **options: Unpack[WorkOptions]) -> AsyncWorker:
        """Prepares what `work` does, for `regent.work`."""
        return AsyncWorker(self._client, self._plan(handler, options))

    def batch_worker(self, handler: Callable[[list[AsyncJob[T]]], Awaitable[object]], **options: Unpack[BatchOptions]) -> AsyncWorker:
        """Prepares what `work_batch` does, for `regent.work`."""
        return AsyncWorker(self._client, self._plan(handler, options, is_batch=True))

    async def work(
        self, handler: Callable[[AsyncJob[T]], Awaitable[object]], *, stop: Stop | None = None, **options: Unpack[WorkOptions]
    ) -> Ending:
        """Runs jobs until it is cancelled, or the event `stop` is set. Without `stop`, SIGINT and SIGTERM stop it.

        A handler completes its job by returning, and fails it by raising. The worker outlasts outages, but raises `RequestError` if the
        broker refuses it. It returns why it has ended: "empty", "pending", "signal" or "stopped".
        """
        return await self._client.work(self.worker(handler, **options), stop=stop)

    async def work_batch(
        self, handler: Callable[[list[AsyncJob[T]]], Awaitable[object]], *, stop: Stop | None = None, **options: Unpack[BatchOptions]
    ) -> Ending:
        """Like `work`, but the handler receives a list. If it raises, the list runs again in halves. `job.fail` fails a single job."""
        return await self._client.work(self.batch_worker(handler, **options), stop=stop)


class AsyncQueue(BaseQueue[T], AsyncSource[T]):
    _client: AsyncRegent

    async def declare(self, **options: Unpack[QueueOptions]) -> None:
        """Creates the queue if necessary, and sets options such as `ordered=False, retry_delay="5s"`. The others keep their values."""
        await self._client._transport.run(self._declare(options))

    async def set_filter(self, group: str | None, where: Filter | None) -> bool:
        """Changes the filter of a group from now on, or removes it with None. Running workers with another one then take no more jobs.

        Returns whether it has changed, and false if the group does not exist yet.
        """
        return await self._client._transport.run(self._set_filter(group, where))

    @pins_connection
    async def push(self, data: T, *, connection: object = None, **options: Unpack[MessageOptions]) -> PushResult:
        """Pushes one message, in the transaction of `connection` if there is one. Concurrent pushes share a request."""
        return (await self._push([self._message(data, options)], connection))[0]

    @pins_connection
    async def push_many(self, messages: Iterable[T | Message[T]], *, connection: object = None) -> list[PushResult]:
        """Pushes up to 100,000 payloads or prepared messages, and returns a result for each. Those without a key share one request."""
        return await self._push(self._messages(messages), connection)

    async def _push(self, prepared: list[Message[T]], connection: object) -> list[PushResult]:
        client = self._client
        if client._capture is not None:
            return self._captured(prepared, connection)
        if connection is not None:
            await client._receipts.run_async(_sql.push(prepared), connection)
            return _sql.staged(prepared)
        push = Push(prepared)
        if push.count < len(prepared):
            await self._send_timers(timers(prepared))
        if push.count:
            await client._producer.send(self.name, push)
        return push.results()

    @pins_connection
    async def cancel(self, key: Name, *, connection: object = None) -> None:
        """Removes the message with this key unless it is already due, in the transaction of `connection` if there is one."""
        key = key_of(key)
        if connection is None or self._client._capture is not None:
            await self._send_timers(self._cancel(key))
        else:
            await self._client._receipts.run_async(_sql.cancel(self.name, key), connection)

    async def status(self, id: Name, *, partition: Name | None = None) -> JobStatus | None:
        """The state of the newest job with this id in each group, or None if the partition has no such job."""
        return await self._client._transport.run(look_up(self._client._api, self.name, id, partition))

    async def schedule(self, name: Name, cron: str, data: T, **options: Unpack[ScheduleOptions]) -> None:
        """Pushes `data` whenever the cron expression matches. It replaces the schedule of the same name, so it is safe at every start."""
        await self._send_timers(self._schedule(name, cron, data, **options))

    async def unschedule(self, name: Name) -> None:
        await self._send_timers(self._cancel(key_of(name, "name"), "repeating"))

    async def _send_timers(self, operations: list[Json]) -> None:
        for call in in_requests(operations):
            await self._client._producer.send(self.name, call)
            call.rows()


class AsyncNamespace(AsyncSource[T]):
    """The queues of a namespace, for workers that serve them by priority. Create it with `regent.namespace`."""

    _kind = "namespace"
