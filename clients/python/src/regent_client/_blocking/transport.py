import http.client
import os
import select
import socket
import ssl
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress

from .._address import Broker
from .._api import Request, Response, Steps
from .._clock import monotonic
from .._errors import Cancelled
from .._message import T

# A firewall may forget an idle connection without closing it.
IDLE_SECONDS = 15
IDLE_MAX = 32
CHUNK_BYTES = 256 << 10
Pools = dict[tuple[int, Broker], deque[tuple[http.client.HTTPConnection, float]]]


class Cancellation:
    """Lets another thread end a request. The broker then releases whatever a long poll was about to deliver."""

    def __init__(self) -> None:
        self.event = threading.Event()
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None

    def cancel(self) -> None:
        with self._lock, suppress(OSError):
            self.event.set()
            if self._socket:
                self._socket.shutdown(socket.SHUT_RDWR)

    def watch(self, watched: socket.socket | None) -> None:
        with self._lock:
            self._socket = watched
            if watched and self.event.is_set():
                raise Cancelled


class Transport:
    """Sends requests in the thread of the caller, over connections that it keeps open."""

    def __init__(self, ssl_context: ssl.SSLContext | None) -> None:
        self._ssl_context = ssl_context
        # A forked child must not use the connections of its parent, so each process has its own pools.
        self._pools: Pools = {}
        weakref.finalize(self, _close, self._pools)

    def close(self) -> None:
        _close(self._pools)

    def run(self, steps: Steps[T], cancellation: Cancellation | None = None) -> T:
        cancellation = cancellation or Cancellation()
        answer: Response | Exception | None = None
        with closing(steps):
            while isinstance(answer, Response) or not cancellation.event.is_set():
                try:
                    step, answer = steps.send(answer), None
                except StopIteration as end:
                    result: T = end.value
                    return result
                if isinstance(step, Request):
                    answer = self.send(step, cancellation)
                else:
                    cancellation.event.wait(step)
        raise Cancelled

    def send(self, request: Request, cancellation: Cancellation) -> Response | Exception:
        try:
            return self._send(request, cancellation)
        except (OSError, http.client.HTTPException) as error:
            return error
        except ValueError as error:
            # The ssl module raises this for a socket that another thread has shut down.
            if not cancellation.event.is_set():
                raise
            return error

    def _send(self, request: Request, cancellation: Cancellation) -> Response:
        pool = self._pools.setdefault((os.getpid(), request.broker), deque())
        connection, is_reusable = _take_idle(pool) or self._connection_to(request.broker), False
        try:
            connection.timeout = request.seconds
            if not connection.sock:
                connection.connect()
            connection.sock.settimeout(connection.timeout)
            cancellation.watch(connection.sock)
            response = _exchange(connection, request)
            is_reusable = response.status < 300
            return response
        finally:
            cancellation.watch(None)
            if is_reusable and connection.sock and len(pool) < IDLE_MAX:
                pool.append((connection, monotonic()))
            else:
                connection.close()

    def _connection_to(self, broker: Broker) -> http.client.HTTPConnection:
        peer = broker.proxy or broker
        if not broker.is_tls:
            return http.client.HTTPConnection(peer.host, peer.port)
        self._ssl_context = self._ssl_context or ssl.create_default_context()
        connection = http.client.HTTPSConnection(peer.host, peer.port, context=self._ssl_context)
        if broker.proxy:
            connection.set_tunnel(broker.host, broker.port, dict(broker.proxy_headers))
        return connection


def _exchange(connection: http.client.HTTPConnection, request: Request) -> Response:
    broker = request.broker
    target = (broker.url if broker.proxy and not broker.is_tls else broker.prefix) + request.path
    # A server that refuses a large body may respond and hang up before it has read it.
    with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
        connection.request(request.method, target, request.body, {name: value.encode() for name, value in request.headers.items()})
    with connection.getresponse() as response:
        text = (_read(response, request.on_data) if request.on_data else response.read()).decode(errors="replace")
        return Response(response.status, response.headers.get_content_type(), response.headers.get("Retry-After", ""), text)


def _read(response: http.client.HTTPResponse, on_data: Callable[[bytes], None]) -> bytes:
    chunks = []
    while chunk := response.read1(CHUNK_BYTES):
        chunks.append(chunk)
        on_data(chunk)
    if response.length:
        raise http.client.IncompleteRead(b"", response.length)
    return b"".join(chunks)


def _take_idle(pool: deque[tuple[http.client.HTTPConnection, float]]) -> http.client.HTTPConnection | None:
    with suppress(IndexError):
        while True:
            connection, since = pool.pop()
            if monotonic() - since < IDLE_SECONDS and not _was_closed(connection.sock):
                return connection
            connection.close()
    return None


def _was_closed(idle: socket.socket) -> bool:
    # `select` fails for high descriptors, and Windows has no `poll`.
    if not hasattr(select, "poll"):
        return bool(select.select([idle], [], [], 0)[0])
    poll = select.poll()
    poll.register(idle, select.POLLIN)
    return bool(poll.poll(0))


def _close(pools: Pools) -> None:
    for pool in list(pools.values()):
        with suppress(IndexError):
            while True:
                pool.pop()[0].close()
