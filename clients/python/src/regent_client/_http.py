import asyncio
import io
import itertools
import json
import logging
import os
import random
from collections.abc import Callable, Mapping, Sequence
from time import monotonic
from typing import Any, TypedDict

import aiohttp

from ._errors import AuthError, RegentError, RequestError, TooLargeError, UnavailableError

log = logging.getLogger("regent_client")
BACKOFF_MIN, BACKOFF_MAX = 0.1, 2.0


class ClientOptions(TypedDict, total=False):
    token: str | Callable[[], str] | None
    """A bearer token, or a quick function that is called for each request. Default: `REGENT_TOKEN`."""
    headers: Mapping[str, str] | None
    """Further HTTP headers, such as `x-queen-tenant`."""
    timeout: float
    """For how many seconds a request is retried. Default: 30."""


class Http:
    """Sends requests, with retries and failover."""

    def __init__(
        self,
        url: str | Sequence[str] | None,
        token: str | Callable[[], str] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 30,
    ) -> None:
        if url is None:
            url = os.environ.get("REGENT_URL") or "http://127.0.0.1:6632"
        self._urls = [one.rstrip("/") for one in ([url] if isinstance(url, str) else url)]
        if not self._urls or not all(one.startswith(("http://", "https://")) for one in self._urls):
            raise ValueError("url must be an http:// or https:// address")
        if not timeout > 0:
            raise ValueError("timeout must be positive")
        self.timeout = timeout
        self._token = os.environ.get("REGENT_TOKEN") if token is None else token
        self._headers = {"Content-Type": "application/json", **(headers or {})}
        self._current = 0
        self._session: aiohttp.ClientSession | None = None

    @property
    def is_open(self) -> bool:
        return self._session is not None

    async def close(self) -> None:
        session, self._session = self._session, None
        if session:
            await session.close()

    async def send(
        self, method: str, path: str, body: str | None = None, *, total: float = 0, attempt: float = 0, idempotent: bool = True
    ) -> Any:
        """Returns the parsed response, or None if it has no body. Retries for `total` seconds, with `attempt` seconds for each try.

        A request that is not idempotent is repeated only after a 429, which guarantees that it changed nothing.
        """
        total = total or self.timeout
        deadline, backoff = monotonic() + total, BACKOFF_MIN
        for failures in itertools.count():
            broker = self._current
            try:
                return await self._attempt(method, self._urls[broker] + path, body, attempt or (total / 2 if idempotent else total))
            except UnavailableError as error:
                if error.status != 429:
                    self._current = (broker + 1) % len(self._urls)
                delay = error.retry_after + backoff * random.uniform(0.5, 1)
                if not (idempotent or error.status == 429) or monotonic() + delay > deadline:
                    raise
                if failures % 30 == 0:
                    log.warning("%s; retrying", error)
            await asyncio.sleep(delay)
            backoff = min(2 * backoff, BACKOFF_MAX)

    async def _attempt(self, method: str, url: str, body: str | None, seconds: float) -> Any:
        if self._session is None:
            # With a limit on connections, the long polls of many workers could block their acks.
            self._session = aiohttp.ClientSession(headers=self._headers, connector=aiohttp.TCPConnector(limit=0))
        token = self._token() if callable(self._token) else self._token
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        request, timeout = f"{method} {url.partition('?')[0]}", aiohttp.ClientTimeout(seconds)
        data = io.BytesIO(body.encode()) if body else None
        try:
            async with self._session.request(method, url, data=data, headers=headers, timeout=timeout, allow_redirects=False) as response:
                text = await response.text("utf-8", "replace")
        except aiohttp.InvalidURL as error:
            raise ValueError(f"url is invalid: {error}") from error
        except (aiohttp.ClientError, OSError) as error:
            raise UnavailableError(f"{request}: {str(error) or f'no response within {seconds:.1f} s'}") from error
        if response.status >= 300:
            raise _error_for(response, f"{request}: HTTP {response.status}: {text[:1000]}")
        return json.loads(text) if text and response.content_type == "application/json" else text or None


def _error_for(response: aiohttp.ClientResponse, message: str) -> RegentError:
    status, retry_after = response.status, response.headers.get("Retry-After", "")
    if status >= 500 or status in (408, 429):
        return UnavailableError(message, status, int(retry_after) if retry_after.isdecimal() else 0)
    return {401: AuthError, 403: AuthError, 413: TooLargeError}.get(status, RequestError)(message, status)
