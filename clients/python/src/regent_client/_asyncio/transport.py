import asyncio
import errno
import io
import socket
import ssl
import threading
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future
from contextlib import closing

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from .._api import Request, Response, Steps
from .._blocking import transport as blocking
from .._clock import sleep
from .._message import T

# A smaller body is written in one piece, before the server can refuse it.
UPLOAD_BYTES = 64 << 10


class Transport:
    """Sends requests with aiohttp. Connections belong to an event loop, so each loop has a session, which is closed with it."""

    def __init__(self, ssl_context: ssl.SSLContext | None) -> None:
        self._ssl_context = ssl_context
        self._sessions: dict[asyncio.AbstractEventLoop, tuple[aiohttp.ClientSession, AsyncGenerator[None, None]]] = {}

    async def close(self) -> None:
        if entry := self._sessions.pop(asyncio.get_running_loop(), None):
            await entry[1].aclose()

    async def run(self, steps: Steps[T]) -> T:
        answer: Response | Exception | None = None
        with closing(steps):
            while True:
                try:
                    step = steps.send(answer)
                except StopIteration as end:
                    result: T = end.value
                    return result
                answer = await (self._send(step) if isinstance(step, Request) else sleep(step))
                if isinstance(step, Request) and _is_broken_upload(step, answer):
                    answer = await self._send_in_thread(step)

    async def _send_in_thread(self, request: Request) -> Response | Exception:
        """A server may refuse a large body and hang up. asyncio then closes the socket without reading the response that is there."""
        cancellation = blocking.Cancellation()

        def send() -> Response | Exception:
            with closing(blocking.Transport(self._ssl_context)) as transport:
                return transport.send(request, cancellation)

        try:
            return await _in_thread("regent-upload", send)
        finally:
            cancellation.cancel()

    async def _send(self, request: Request) -> Response | Exception:
        session, broker = await self._session(), request.broker
        seconds, on_data = request.seconds, request.on_data
        try:
            async with session.request(
                request.method,
                broker.url + request.path,
                data=io.BytesIO(request.body) if request.body else None,
                headers=request.headers,
                timeout=aiohttp.ClientTimeout(connect=seconds, sock_read=seconds) if on_data else aiohttp.ClientTimeout(seconds),
                allow_redirects=False,
                proxy=broker.proxy.url if broker.proxy else None,
                proxy_headers=broker.proxy_headers or None,
            ) as response:
                text = await (_read(response, on_data) if on_data else response.text("utf-8", "replace"))
                return Response(response.status, response.content_type, response.headers.get("Retry-After", ""), text)
        except aiohttp.InvalidURL as error:
            raise ValueError(f"url is invalid: {error}") from error
        except (aiohttp.ClientError, OSError) as error:
            return error

    async def _session(self) -> aiohttp.ClientSession:
        loop = asyncio.get_running_loop()
        if (entry := self._sessions.get(loop)) and not entry[0].closed:
            return entry[0]
        for other in list(self._sessions):
            if other.is_closed():
                self._sessions.pop(other, None)
        # With a limit on connections, the long polls of many workers could block their acks.
        session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, ssl=self._ssl_context or True, resolver=Resolver()))
        self._sessions[loop] = session, (closer := _close_with_loop(session))
        await anext(closer)
        return session


def _is_broken_upload(request: Request, answer: object) -> bool:
    is_broken = isinstance(answer, Exception) and not isinstance(answer, TimeoutError | aiohttp.ClientConnectorError)
    may_repeat = request.idempotent or getattr(answer, "errno", None) == errno.EPIPE
    return is_broken and may_repeat and len(request.body or b"") > UPLOAD_BYTES


async def _in_thread(name: str, function: Callable[[], T]) -> T:
    """Handlers can fill the loop's executor, which also stops when the main thread ends."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def call() -> None:
        try:
            outcome.set_result(function())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=call, name=name, daemon=True).start()
    return await asyncio.wrap_future(outcome)


async def _read(response: aiohttp.ClientResponse, on_data: Callable[[bytes], None]) -> str:
    chunks = []
    while chunk := await response.content.readany():
        chunks.append(chunk)
        on_data(chunk)
    return b"".join(chunks).decode(errors="replace")


async def _close_with_loop(session: aiohttp.ClientSession) -> AsyncGenerator[None, None]:
    """A loop closes its unfinished generators when it shuts down. It has no other hook for that."""
    try:
        yield
    finally:
        await session.close()


class Resolver(AbstractResolver):
    """Looks up names in a thread of its own."""

    async def resolve(self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET) -> list[ResolveResult]:
        rows = await _in_thread("regent-resolver", lambda: socket.getaddrinfo(host, port, family, socket.SOCK_STREAM))
        flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        return [
            ResolveResult(hostname=host, host=str(address[0]), port=port, family=kind, proto=proto, flags=flags)
            for kind, _, proto, _, address in rows
        ]

    async def close(self) -> None:
        pass
