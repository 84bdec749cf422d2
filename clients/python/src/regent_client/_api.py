"""Retries, failover and the meaning of responses, without I/O.

An operation is a generator of `Steps`. It yields a `Request` to have it sent, or a number of seconds to wait. Each client has a
transport that runs such generators.
"""

import json
import math
import os
import random
import ssl
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, NamedTuple
from urllib.parse import quote

from ._address import Broker
from ._clock import monotonic
from ._destination import destination
from ._errors import (
    AuthError,
    FilterMismatchError,
    MissingPermissionError,
    RegentError,
    RequestError,
    TokenError,
    TooLargeError,
    UnavailableError,
)
from ._log import log
from ._message import T
from ._values import switch

BACKOFF_MIN, BACKOFF_MAX = 0.1, 2.0
# A maintenance page may announce hours, and be gone much sooner.
WORKER_DELAY_MAX = 60
# A renewal or an ack waits at most this long for its next attempt, whatever `Retry-After` says.
LEASED_DELAY_MAX = 5
# Neither sockets nor aiohttp accept an infinite timeout.
ATTEMPT_MAX = 24 * 3600
TOO_LARGE = (413, 414, 431)


class Request(NamedTuple):
    broker: Broker
    method: str
    path: str
    headers: dict[str, str]
    body: bytes | None
    seconds: float
    idempotent: bool = False
    on_data: Callable[[bytes], None] | None = None
    """Sees the response's body as it arrives. With it, `seconds` limits only the wait for each piece."""

    def __repr__(self) -> str:
        route = f" through the proxy {self.broker.proxy.url} (see NO_PROXY)" if self.broker.proxy else ""
        return f"{self.method} {self.broker.url}{self.path.partition('?')[0]}{route}"


class Response(NamedTuple):
    status: int
    content_type: str
    retry_after: str
    text: str


Steps = Generator[Request | float, Response | Exception | None, T]
Purpose = Literal["push", "work", "other"]


def path_segment(name: str) -> str:
    """HTTP libraries and proxies resolve dots in a path, even encoded ones, so the request would reach another route."""
    if name in ("", ".") or ".." in name.split("/"):
        raise ValueError(f"the name {name!r} cannot be part of a URL's path")
    return quote(name, safe="")


def read_any(response: Response) -> Any:
    return json.loads(response.text) if response.text and response.content_type == "application/json" else response.text or None


def read_object(field: str) -> Callable[[Response], Any]:
    def read(response: Response) -> Any:
        if not isinstance(body := json.loads(response.text), dict) or field not in body:
            raise KeyError(field)
        return body

    return read


def read_rows(count: int, field: str) -> Callable[[Response], Any]:
    def read(response: Response) -> Any:
        if not isinstance(rows := json.loads(response.text), list) or len(rows) != count or field not in rows[0]:
            raise KeyError(field)
        return rows

    return read


class Api:
    def __init__(
        self,
        url: str | Sequence[str] | None,
        token: str | Callable[[], str] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 30,
        ssl_context: ssl.SSLContext | None = None,
        spool_ordered: bool = False,
    ) -> None:
        if url is None:
            url = os.environ.get("REGENT_URL") or "http://127.0.0.1:6632"
        self._brokers = [Broker(one) for one in ([url] if isinstance(url, str) else url or [""])]
        if not timeout > 0:
            raise ValueError("timeout must be positive")
        if ssl_context is not None and not hasattr(ssl_context, "wrap_socket"):
            raise TypeError("ssl_context must be an SSLContext, such as ssl.create_default_context(cafile=...)")
        if ssl_context is not None and not any(broker.is_tls for broker in self._brokers):
            raise ValueError("ssl_context has no effect without an https:// url")
        self.timeout, self.ssl_context = timeout, ssl_context
        self.spool_ordered = switch("spool_ordered", spool_ordered)
        self._headers = {"Content-Type": "application/json", "User-Agent": "regent-client"}
        self._headers |= {name.title(): value for name, value in (headers or {}).items()}
        self._token = os.environ.get("REGENT_TOKEN") if token is None and "Authorization" not in self._headers else token
        if self._headers.get("Accept-Encoding") != "identity":
            # Each transport asks for the encodings that it can read. A pop that it cannot read would leave its jobs leased.
            self._headers.pop("Accept-Encoding", None)
        # Two clients with the same route send to the same brokers as the same tenant.
        credentials = self._token or self._headers.get("Authorization")
        self.route = (sorted(broker.url for broker in self._brokers), credentials, self._headers.get("X-Queen-Tenant"))
        # Pushes fail over on their own. A broker without its database may still spool them, and a second spool would reorder them.
        self._current: dict[Purpose, int] = {"push": 0, "work": 0, "other": 0}
        self._has_succeeded = False

    def send(
        self,
        method: str,
        target: str | Callable[[], str],
        body: str | Callable[[], str] | None,
        read: Callable[[Response], Any],
        purpose: Purpose = "other",
        *,
        total: float = 0,
        attempt: float = 0,
        idempotent: bool = True,
        on_data: Callable[[bytes], None] | None = None,
    ) -> Steps[Any]:
        """Returns what `read` makes of the response. Retries for `total` seconds, with `attempt` seconds for each try.

        A request that is not idempotent is repeated only if it is known to have changed nothing. A function as `target` or `body`
        is called for each attempt.
        """
        total = total or self.timeout
        attempt = min(attempt or (total / 2 if idempotent else total), ATTEMPT_MAX)
        deadline, backoff, failures = monotonic() + total, BACKOFF_MIN, 0
        refused_at = math.inf
        while True:
            index, delay = self._current[purpose], backoff * random.uniform(0.5, 1)
            broker = destination(self._brokers[index])
            path, text = target() if callable(target) else target, body() if callable(body) else body
            try:
                headers = self._headers_for(broker)
                request = Request(broker, method, path, headers, text.encode() if text else None, attempt, idempotent, on_data)
                result = _interpret(request, (yield request), read, purpose)
                self._has_succeeded = True
                return result
            except GeneratorExit:
                # Callers whose own deadline is shorter than an attempt would otherwise never leave a broker that hangs.
                if purpose != "work":
                    self._current[purpose] = (index + 1) % len(self._brokers)
                raise
            except AuthError as error:
                # A token function that has worked before may soon replace an expired token.
                may_renew = purpose == "work" and error.status == 401 and self._has_succeeded and callable(self._token)
                refused_at = min(refused_at, monotonic())
                if not may_renew or monotonic() > refused_at + self.timeout:
                    raise
            except UnavailableError as error:
                changed_nothing = error.status == 429 or isinstance(error, TokenError)
                if not changed_nothing:
                    # The time of an outage must not count as time in which the token function could have recovered.
                    refused_at = math.inf
                    self._current[purpose] = (index + 1) % len(self._brokers)
                delay += min(error.retry_after, WORKER_DELAY_MAX) if purpose == "work" else error.retry_after
                # Apart from its pops, a worker's requests concern jobs that it holds, and that would run again if it waited too long.
                if purpose == "work" and method != "GET":
                    delay = min(delay, _leased_delay_max(deadline - monotonic()) * random.uniform(0.5, 1))
                if not (idempotent or changed_nothing) or monotonic() + delay > deadline:
                    raise
                if failures % 30 == 0:
                    log.warning("%s; retrying", error)
                failures += 1
            yield delay
            backoff = min(2 * backoff, BACKOFF_MAX)

    def _headers_for(self, broker: Broker) -> dict[str, str]:
        try:
            token = self._token() if callable(self._token) else self._token
        except Exception as error:
            raise TokenError(f"the token function failed: {type(error).__name__}: {error}") from error
        if token and not isinstance(token, str):
            raise TypeError(f"token must be a string, or a function that returns one without await, not {type(token).__name__}")
        if token and broker.authorization:
            raise ValueError("a token cannot be combined with credentials in the url, because both need the Authorization header")
        headers = self._headers | ({} if broker.is_tls else broker.proxy_headers)
        if authorization := f"Bearer {token}".strip() if token else broker.authorization:
            # The error of http.client would quote the token.
            if not authorization.isprintable():
                raise ValueError("the token contains a control character")
            headers["Authorization"] = authorization
        return headers


def _leased_delay_max(seconds_left: float) -> float:
    """Leaves time for several more attempts."""
    return max(min(seconds_left / 3, LEASED_DELAY_MAX), BACKOFF_MIN)


def _interpret(request: Request, response: Response | Exception | None, read: Callable[[Response], Any], purpose: Purpose) -> Any:
    if not isinstance(response, Response):
        reason = f"no response within {request.seconds:.1f} s" if isinstance(response, TimeoutError) else response
        raise UnavailableError(f"{request}: {reason}") from response
    if response.status >= 300:
        # The routes to which the client posts have no 404 of their own, so it comes from a proxy, for example during its reload.
        may_pass = purpose == "work" or (response.status == 404 and request.method == "POST" and read is not read_any)
        raise _error_for(response, f"{request}: HTTP {response.status}: {response.text[:1000]}", may_pass)
    try:
        return read(response)
    except (ValueError, LookupError, TypeError, RecursionError) as error:
        message = f"{request}: HTTP {response.status}, but not a response of Regent: {response.text[:200]}"
        raise UnavailableError(message, response.status) from error


def _error_for(response: Response, message: str, may_pass: bool) -> RegentError:
    status, body = response.status, _error_body(response)
    if status >= 500 or status in (408, 429) or (may_pass and not _is_lasting(status, body)):
        return UnavailableError(message, status, int(response.retry_after) if response.retry_after.isdecimal() else 0)
    code = body.get("code")
    if code == "missing_permission":
        return MissingPermissionError(message, body.get("permission", ""))
    if code == "filter_mismatch":
        return FilterMismatchError(message, body.get("where"))
    kind = AuthError if status in (401, 403) else TooLargeError if status in TOO_LARGE else RequestError
    return kind(message, status, code)


def _error_body(response: Response) -> dict[str, Any]:
    """It is empty unless the response has the form of the broker's errors."""
    with suppress(ValueError, RecursionError):
        if isinstance(body := json.loads(response.text), dict) and isinstance(body.get("error"), str):
            return body
    return {}


def _is_lasting(status: int, body: Mapping[str, Any]) -> bool:
    """Whether waiting cannot cure a refusal. A proxy's own page goes away, and a router follows a tenant that has moved."""
    return status in (401, 407, *TOO_LARGE) or (bool(body) and status in (400, 403, 409)) or body.get("code") == "no_such_route"
