"""What the blocking and the asyncio client have in common: their options, and the steps of their operations."""

import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, Protocol, TypedDict, Unpack
from urllib.parse import quote

from ._api import Api, Steps, read_any, read_object
from ._codec import Codec, Dump, Parse
from ._filter import Filter, filter_text, store_filter
from ._json import Json, encode
from ._known_options import check_options
from ._log import log
from ._message import Bytes, Message, MessageOptions, PushResult, T, check_routes, key_of, timer
from ._queue_options import declaration
from ._receipts import Receipts
from ._tenant import ClientTenant
from ._values import Name, plain, switch
from ._work.options import DEFAULT_GROUP, Plan, Source, SourceKind

PUSH_OPTIONS = (*MessageOptions.__annotations__, "connection")


class ClientOptions(TypedDict, total=False):
    token: str | Callable[[], str] | None
    """A bearer token, or a quick function that is called for each request. Default: `REGENT_TOKEN`."""
    headers: Mapping[str, str] | None
    """Further HTTP headers, such as `x-queen-tenant`."""
    timeout: float
    """For how many seconds a request is retried. Default: 30."""
    ssl_context: ssl.SSLContext | None
    """For a private certificate authority, pass `ssl.create_default_context(cafile=...)`."""
    message_headers: Callable[[], Mapping[str, str] | None] | None
    """Returns headers for each pushed message, such as the current trace. It runs in the context of the caller."""
    spool_ordered: bool
    """Lets a broker spool pushes to an ordered queue while the database is unavailable, which can reorder them. Default: False."""
    require_transaction: bool | None
    """False allows a `connection` that is not in a transaction. True also refuses an adapter that returns no rows."""


class ScheduleOptions(TypedDict, total=False):
    time_zone: str
    partition: Name
    headers: Mapping[str, str] | None
    wait_for_earlier: bool


class Capture(Protocol):
    """Takes the place of the broker for the pushes of a test."""

    def _push(self, message: Message[Any]) -> None: ...
    def _cancel(self, queue: str, key: str) -> None: ...


class BaseRegent:
    def __init__(self, url: str | Sequence[str] | None, options: Mapping[str, Any]) -> None:
        check_options("a client", options, ["url", *ClientOptions.__annotations__])
        rest = dict(options)
        self._message_headers: Callable[[], Mapping[str, str] | None] | None = rest.pop("message_headers", None)
        if not (self._message_headers is None or callable(self._message_headers)):
            raise TypeError("message_headers must be a function that returns the headers")
        if (require_transaction := rest.pop("require_transaction", None)) is not None:
            require_transaction = switch("require_transaction", require_transaction)
        self._api = Api(url, **rest)
        self._receipts = Receipts(require_transaction, ClientTenant(self._api._headers, self._api._token))
        self._capture: Capture | None = None

    def _request(self, method: str, path: str, body: object) -> Steps[Any]:
        if not path.startswith("/"):
            raise ValueError("path must start with /")
        method, path = method.upper(), quote(path, safe="%/?&=:@!$'()*+,;")
        return self._api.send(method, path, None if body is None else encode(body), read_any, idempotent=method == "GET")

    def _record(self, message: Message[Any]) -> None:
        if self._capture is not None:
            self._capture._push(message)


class BaseSource(Generic[T]):
    """A queue or a namespace, from which workers take jobs."""

    _kind: SourceKind = "queue"

    def __init__(self, client: BaseRegent, name: str, payload: Any, parse: Parse[T] | None = None, dump: Dump[T] | None = None) -> None:
        if not isinstance(name := plain(name), str):
            raise TypeError(f"the name of a {self._kind} must be a string, not {name!r}")
        if not name and self._kind == "namespace":
            raise ValueError("a namespace needs a name")
        self.name, self._client, self._codec = name, client, Codec(payload, parse, dump)

    def _plan(self, handler: Callable[[Any], Any], options: Mapping[str, Any], is_batch: bool = False) -> Plan:
        return Plan.of(Source(self._kind, self.name), self._codec, handler, options, is_batch)


class BaseQueue(BaseSource[T]):
    def message(self, data: T, **options: Unpack[MessageOptions]) -> Message[T]:
        """Prepares a message for `push_many` or `job.ack_and_push`."""
        return self._message(data, options)

    def _message(self, data: T, options: MessageOptions) -> Message[T]:
        check_options("a push", options, PUSH_OPTIONS)
        if "connection" in options:
            raise TypeError("a message takes no connection; pass it to push_many")
        if isinstance(data, Message):
            raise TypeError("pass a prepared message to push_many, or its payload to push")
        if self._client._message_headers:
            options["headers"] = {**(self._client._message_headers() or {}), **dict(options.get("headers") or {})}
        message: Message[T] = Message(self.name, self._codec.write(data), **options)
        message._data, message._route = data, self._client._api.route
        if self._client._capture is not None:
            message._capture = self._client._record
        return message

    def _messages(self, messages: Iterable[T | Message[T]]) -> list[Message[T]]:
        is_model = hasattr(messages, "model_dump") and not hasattr(messages, "root")
        if is_model or isinstance(messages, Mapping | str | Bytes):
            raise TypeError(f"push_many takes a list of payloads, not a {type(messages).__name__}; use push for a single one")
        prepared = [one if isinstance(one, Message) else self.message(one) for one in messages]
        check_routes(prepared, self._client._api.route)
        return prepared

    def _captured(self, messages: list[Message[T]], connection: object) -> list[PushResult]:
        # A test should see the errors of a real push.
        encode([message.item for message in messages])
        for message in messages:
            self._client._record(message)
        return [PushResult(message.item["transactionId"], "queued" if connection is None else "staged") for message in messages]

    def _declare(self, options: Mapping[str, object]) -> Steps[None]:
        body = encode({"queue": self.name, "mode": "merge", "labelsFromName": True, "strict": True, "options": declaration(options)})
        if self._client._capture is not None:
            return
        result = yield from self._client._api.send("POST", "/api/v1/configure", body, read_object("options"))
        # The broker warns about options that defeat each other.
        for warning in result.get("warnings", ()):
            log.warning("queue %s: %s", self.name, warning)

    def _set_filter(self, group: str | None, where: Filter | None) -> Steps[bool]:
        if not isinstance(name := plain(group), str | None):
            raise TypeError(f"group must be a string, not {group!r}")
        text = filter_text(where)
        if self._client._capture is not None:
            return False
        return (yield from store_filter(self._client._api, self.name, name or DEFAULT_GROUP, text))

    def _schedule(self, name: Name, cron: str, data: T, *, time_zone: str = "UTC", **options: Any) -> list[Json]:
        """The timer operations to send."""
        check_options("a schedule", options, ScheduleOptions.__annotations__)
        name = key_of(name, "name")
        operation = timer(Message(self.name, self._codec.write(data), id=name, **{"partition": "Default", **options}).item)
        repeat = {"cron": plain(cron), "timeZone": plain(time_zone)}
        return [{**operation, "timerKey": name, "kind": "repeating", "repeat": repeat}] if self._client._capture is None else []

    def _cancel(self, key: str, kind: str = "once") -> list[Json]:
        """The timer operations to send."""
        if self._client._capture is None:
            return [{"op": "cancel", "queue": self.name, "timerKey": key, "kind": kind}]
        self._client._capture._cancel(self.name, key)
        return []
