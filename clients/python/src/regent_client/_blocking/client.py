import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from types import UnionType
from typing import TYPE_CHECKING, Any, Self, Unpack, overload

from .. import _sql
from .._batch_ack import ack_batch
from .._client import BaseQueue, BaseRegent, BaseSource, ClientOptions, ScheduleOptions
from .._clock import monotonic
from .._codec import Dump, Parse
from .._filter import Filter
from .._job import Job
from .._json import Json
from .._message import Message, MessageOptions, PushResult, T, key_of, timers
from .._pushes import Push, in_requests
from .._queue_options import QueueOptions
from .._signals import Ending, Stop, signals
from .._status import JobStatus, look_up
from .._values import Name, switch
from .._work.consumer import Consumer
from .._work.crew import Crew
from .._work.options import BatchOptions, Plan, WorkOptions
from .producer import Producer
from .runner import Runner
from .transport import Transport

if TYPE_CHECKING:
    from typing_extensions import TypeForm


class Regent(BaseRegent):
    """A blocking client that threads, greenlets and forked processes can share. Closing it is optional.

    `url` is a broker, or several to fail over between. Default: `REGENT_URL`, or the local broker.
    """

    def __init__(self, url: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(url, options)
        self._transport = Transport(self._api.ssl_context)
        self._producers: dict[int, Producer] = {}

    @property
    def _producer(self) -> Producer:
        """A forked child needs its own, because it inherits the locks of its parent without the threads that hold them."""
        return self._producers.get(os.getpid()) or self._producers.setdefault(os.getpid(), Producer(self._api, self._transport))

    @overload
    def queue(self, name: str) -> "Queue[Any]": ...
    @overload
    def queue(self, name: str, payload: type[T], *, parse: Parse[T] | None = None, dump: Dump[T] | None = None) -> "Queue[T]": ...
    @overload
    def queue(self, name: str, payload: "TypeForm[T]", *, parse: Parse[T] | None = None, dump: Dump[T] | None = None) -> "Queue[T]": ...
    @overload
    def queue(self, name: str, *, parse: Parse[T], dump: Dump[T] | None = None) -> "Queue[T]": ...
    @overload
    def queue(
        self, name: str, payload: UnionType | None = None, *, parse: Parse[Any] | None = None, dump: Dump[Any] | None = None
    ) -> "Queue[Any]": ...
    def queue(self, name: str, payload: Any = None, *, parse: Parse[Any] | None = None, dump: Dump[Any] | None = None) -> "Queue[Any]":
        """A queue whose payloads have the given type: a JSON type, bytes, a TypedDict, a dataclass, a Pydantic model or a union of them.

        For other types, `parse` turns JSON values into a payload, and `dump` turns a payload into JSON values.
        """
        return Queue(self, name, payload, parse, dump)

    @overload
    def namespace(self, name: str) -> "Namespace[Any]": ...
    @overload
    def namespace(self, name: str, payload: type[T], *, parse: Parse[T] | None = None) -> "Namespace[T]": ...
    @overload
    def namespace(self, name: str, payload: "TypeForm[T]", *, parse: Parse[T] | None = None) -> "Namespace[T]": ...
    @overload
    def namespace(self, name: str, *, parse: Parse[T]) -> "Namespace[T]": ...
    @overload
    def namespace(self, name: str, payload: UnionType | None = None, *, parse: Parse[Any] | None = None) -> "Namespace[Any]": ...
    def namespace(self, name: str, payload: Any = None, *, parse: Parse[Any] | None = None) -> "Namespace[Any]":
        """The queues of a namespace, such as `mail.urgent` and `mail.bulk` for `mail`. Its workers serve the highest `priority` first."""
        return Namespace(self, name, payload, parse)

    def ack_batch(self, jobs: Iterable[Job[Any]], connection: object) -> None:
        """Completes jobs of a batch in your SQL transaction, with one statement. Call it last, and commit before the handler returns."""
        ack_batch(jobs, connection, self._receipts, self._transport.run)

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls any route, such as `/api/v1/dlq?queue=mail`. Methods other than GET are retried only after a 429."""
        return self._transport.run(self._request(method, path, body))

    def work(self, *workers: "Worker", stop: Stop | None = None, until_empty: bool = False) -> Ending:
        """Runs several `queue.worker(...)` as `queue.work` runs one. They shut down together, also if one of them fails."""
        if not all(isinstance(worker, Worker) for worker in workers):
            raise TypeError("each argument of work must come from worker or batch_worker of a queue or namespace of Regent")
        now, until_empty = monotonic(), switch("until_empty", until_empty)
        consumers = {worker._consumer(until_empty, now): worker._client._transport for worker in workers}
        with signals.unless(stop) as shutdown:
            return Runner(Crew(list(consumers), shutdown, now), consumers).run()

    def close(self) -> None:
        self._transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Worker:
    """A queue with its handler, for `regent.work`. Create it with `queue.worker` or `queue.batch_worker`."""

    def __init__(self, client: Regent, plan: Plan) -> None:
        self._client, self._plan = client, plan

    def _consumer(self, until_empty: bool, now: float) -> Consumer:
        api, plan = self._client._api, replace(self._plan, until_empty=True) if until_empty else self._plan
        return Consumer(api, plan, partial(Job, api, self._client._receipts, self._client._transport.run), now)


class Source(BaseSource[T]):
    _client: Regent

    def worker(self, handler: Callable[[Job[T]], object], **options: Unpack[WorkOptions]) -> Worker:
        """Prepares what `work` does, for `regent.work`."""
        return Worker(self._client, self._plan(handler, options))

    def batch_worker(self, handler: Callable[[list[Job[T]]], object], **options: Unpack[BatchOptions]) -> Worker:
        """Prepares what `work_batch` does, for `regent.work`."""
        return Worker(self._client, self._plan(handler, options, is_batch=True))

    def work(self, handler: Callable[[Job[T]], object], *, stop: Stop | None = None, **options: Unpack[WorkOptions]) -> Ending:
        """Runs jobs in threads until the event `stop` is set. Without `stop`, a call in the main thread handles SIGINT and SIGTERM.

        A handler completes its job by returning, and fails it by raising. The worker outlasts outages, but raises `RequestError` if the
        broker refuses it. It returns why it has ended: "empty", "pending", "signal" or "stopped".
        """
        return self._client.work(self.worker(handler, **options), stop=stop)

    def work_batch(self, handler: Callable[[list[Job[T]]], object], *, stop: Stop | None = None, **options: Unpack[BatchOptions]) -> Ending:
        """Like `work`, but the handler receives a list. If it raises, the list runs again in halves. `job.fail` fails a single job."""
        return self._client.work(self.batch_worker(handler, **options), stop=stop)


class Queue(BaseQueue[T], Source[T]):
    _client: Regent

    def declare(self, **options: Unpack[QueueOptions]) -> None:
        """Creates the queue if necessary, and sets options such as `ordered=False, retry_delay="5s"`. The others keep their values."""
        self._client._transport.run(self._declare(options))

    def set_filter(self, group: str | None, where: Filter | None) -> bool:
        """Changes the filter of a group from now on, or removes it with None. Running workers with another one then take no more jobs.

        Returns whether it has changed, and false if the group does not exist yet.
        """
        return self._client._transport.run(self._set_filter(group, where))

    def push(self, data: T, *, connection: object = None, **options: Unpack[MessageOptions]) -> PushResult:
        """Pushes one message, in the transaction of `connection` if there is one. Concurrent pushes share a request."""
        return self._push([self._message(data, options)], connection)[0]

    def push_many(self, messages: Iterable[T | Message[T]], *, connection: object = None) -> list[PushResult]:
        """Pushes up to 100,000 payloads or prepared messages, and returns a result for each. Those without a key share one request."""
        return self._push(self._messages(messages), connection)

    def _push(self, prepared: list[Message[T]], connection: object) -> list[PushResult]:
        client = self._client
        if client._capture is not None:
            return self._captured(prepared, connection)
        if connection is not None:
            client._receipts.run(_sql.push(prepared), connection)
            return _sql.staged(prepared)
        push = Push(prepared)
        if push.count < len(prepared):
            self._send_timers(timers(prepared))
        if push.count:
            client._producer.send(self.name, push)
        return push.results()

    def cancel(self, key: Name, *, connection: object = None) -> None:
        """Removes the message with this key unless it is already due, in the transaction of `connection` if there is one."""
        key = key_of(key)
        if connection is None or self._client._capture is not None:
            self._send_timers(self._cancel(key))
        else:
            self._client._receipts.run(_sql.cancel(self.name, key), connection)

    def status(self, id: Name, *, partition: Name | None = None) -> JobStatus | None:
        """The state of the newest job with this id in each group, or None if the partition has no such job."""
        return self._client._transport.run(look_up(self._client._api, self.name, id, partition))

    def schedule(self, name: Name, cron: str, data: T, **options: Unpack[ScheduleOptions]) -> None:
        """Pushes `data` whenever the cron expression matches. It replaces the schedule of the same name, so it is safe at every start."""
        self._send_timers(self._schedule(name, cron, data, **options))

    def unschedule(self, name: Name) -> None:
        self._send_timers(self._cancel(key_of(name, "name"), "repeating"))

    def _send_timers(self, operations: list[Json]) -> None:
        for call in in_requests(operations):
            self._client._producer.send(self.name, call)
            call.rows()


class Namespace(Source[T]):
    """The queues of a namespace, for workers that serve them by priority. Create it with `regent.namespace`."""

    _kind = "namespace"
