import base64
import inspect
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Self, TypedDict, Unpack, overload

from . import _sql
from ._http import ClientOptions, Http, log
from ._job import AsyncJob
from ._message import BaseQueue, Message, MessageOptions, PushResult, T, encode, milliseconds
from ._producer import Producer
from ._signals import Stop, signals
from ._worker import Worker, WorkOptions


class ScheduleOptions(TypedDict, total=False):
    time_zone: str
    partition: str
    headers: Mapping[str, str] | None


class AsyncRegent:
    """A client for one event loop. `url` is a broker, or several to fail over between. Default: `REGENT_URL`, or the local broker."""

    def __init__(self, url: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        self._http = Http(url, **options)
        self._producer = Producer(self._http)

    @overload
    def queue(self, name: str) -> "AsyncQueue[Any]": ...
    @overload
    def queue(self, name: str, payload: type[T]) -> "AsyncQueue[T]": ...
    def queue(self, name: str, payload: type[T] | None = None) -> "AsyncQueue[T]":
        """A queue whose payloads have the given type: a JSON type, a TypedDict, a dataclass of JSON values or a Pydantic model."""
        return AsyncQueue(self, name, payload)

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls any route, such as `/api/v1/dlq?queue=mail`. Methods other than GET are retried only after a 429."""
        if not path.startswith("/"):
            raise ValueError("path must start with /")
        return await self._http.send(method, path, None if body is None else encode(body), idempotent=method.upper() == "GET")

    async def close(self) -> None:
        await self._producer.flush()
        await self._http.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncQueue(BaseQueue[T]):
    def __init__(self, client: AsyncRegent, name: str, payload: type[T] | None) -> None:
        super().__init__(name, payload)
        self._http, self._producer = client._http, client._producer

    async def declare(self, **options: float | str | timedelta) -> None:
        """Creates the queue if necessary, and sets options such as `ordered=False, retry_delay="5s"`. The others keep their values."""
        named = {
            re.sub("_(.)", lambda match: match[1].upper(), name): f"{milliseconds(value)}ms" if isinstance(value, timedelta) else value
            for name, value in options.items()
        }
        result = await self._http.send("POST", "/api/v1/configure", encode({"queue": self.name, "mode": "merge", "options": named}))
        for warning in result.get("warnings", ()):
            log.warning("queue %s: %s", self.name, warning)

    async def push(self, data: T, *, connection: object = None, **options: Unpack[MessageOptions]) -> PushResult:
        """Pushes one message, in the transaction of `connection` if there is one. Concurrent pushes share a request."""
        return (await self.push_many([self.message(data, **options)], connection=connection))[0]

    async def push_many(self, messages: Iterable[T | Message[T]], *, connection: object = None) -> list[PushResult]:
        """Pushes up to 100,000 payloads or prepared messages in one request, and returns a result for each."""
        items = self._items(messages)
        if connection is None:
            return await self._producer.push(self.name, items)
        await _sql.push(items).run_async(connection)
        return _sql.staged(items)

    async def schedule(
        self, name: str, cron: str, data: T, *, time_zone: str = "UTC", partition: str = "Default", headers: Mapping[str, str] | None = None
    ) -> None:
        """Pushes `data` whenever the cron expression matches. It replaces the schedule of the same name, so it is safe at every start."""
        payload, repeat = base64.b64encode(encode(data).encode()).decode(), {"cron": cron, "timeZone": time_zone}
        await self._timer("schedule", name, txn=name, payload=payload, partition=partition, headers=dict(headers or {}), repeat=repeat)

    async def unschedule(self, name: str) -> None:
        await self._timer("cancel", name)

    async def _timer(self, op: str, key: str, **fields: object) -> None:
        await self._http.send("POST", "/api/v1/timers", encode({"operations": [{"op": op, "queue": self.name, "timerKey": key, **fields}]}))

    async def work(
        self, handler: Callable[[AsyncJob[T]], Awaitable[object]], *, stop: Stop | None = None, **options: Unpack[WorkOptions]
    ) -> None:
        """Runs jobs until it is cancelled, or the event `stop` is set. Without `stop`, SIGINT and SIGTERM stop it.

        A handler completes its job by returning, and fails it by raising. The worker outlasts outages, but raises `RequestError` if the
        broker refuses it.
        """
        if not callable(handler):
            raise TypeError("the first argument of work must be the handler")

        def run(job: AsyncJob[T]) -> Awaitable[object]:
            job.data = self._parse(job.data)
            if not inspect.isawaitable(result := handler(job)):
                raise worker.abort(TypeError("the handler is a blocking function, so use it with Regent"))
            return result

        with signals.unless(stop) as should_stop:
            worker = Worker(self._http, self.name, run, should_stop, **options)
            await worker.run()
