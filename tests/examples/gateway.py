"""An HTTP proxy in front of the broker that records requests and injects faults."""

import collections
import dataclasses
import http.client
import http.server
import json
import sys
import threading
import time
from collections.abc import Iterable


@dataclasses.dataclass
class Exchange:
    route: str
    authorization: str | None
    body: dict | None
    began: float
    # The status is 0 if the connection was closed without a response.
    status: int = 0
    retry_after: int = 0
    ended: float = 0
    query: str = ""


@dataclasses.dataclass
class Pieces:
    """A body that is sent piece by piece. If the pieces fall short of `size`, the connection is closed."""

    size: int
    pieces: Iterable[bytes]

    def __len__(self) -> int:
        return self.size


def send(port, method, path, body, token):
    """Sends one request, and returns the status, Retry-After and body of the response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
    try:
        connection.request(method, path, body, {"Authorization": token} if token else {})
        response = connection.getresponse()
        return response.status, int(response.getheader("Retry-After", 0)), response.read()
    finally:
        connection.close()


# A fault receives a function that forwards the request. It returns a response like `send`, or None to close the connection.
def unavailable(_forward):
    return 503, 1, b'{"error": "the database is unavailable"}'


def lose_request(_forward):
    return None


def lose_response(forward):
    forward()


def respond(status, body):
    return lambda _forward: (status, 0, json.dumps(body).encode())


class Gateway(http.server.ThreadingHTTPServer):
    """Adds `token` to requests that have none. The route of a request is push, pop, ack or lease."""

    def __init__(self, broker_port, token=None, tls=None):
        super().__init__(("127.0.0.1", 0), Handler)
        self.broker_port, self.token = broker_port, token
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.faults = collections.defaultdict(list)
        self.exchanges = []
        # A larger request is refused without being read, as many proxies do.
        self.body_bytes_max = sys.maxsize
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, client_address):
        # A long poll often outlives its client or its broker.
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    def seen(self, route):
        return [exchange for exchange in self.exchanges if exchange.route == route]


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def is_too_large(self):
        return int(self.headers.get("Content-Length", 0)) > self.server.body_bytes_max

    def handle_expect_100(self):
        return self.is_too_large() or super().handle_expect_100()

    def do_POST(self):
        gateway = self.server
        if self.is_too_large():
            self.send_error(413)
            return
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        route = self.path.partition("?")[0].split("/")[3]
        exchange = Exchange(route, self.headers["Authorization"], json.loads(body or "null"), time.monotonic())
        exchange.query = self.path.partition("?")[2]
        gateway.exchanges.append(exchange)

        def forward():
            return send(gateway.broker_port, self.command, self.path, body, exchange.authorization or gateway.token)

        faults = gateway.faults[exchange.route]
        response = faults.pop(0)(forward) if faults else forward()
        exchange.ended = time.monotonic()
        if response is None:
            self.close_connection = True
            return
        exchange.status, exchange.retry_after, content = response
        self.send_response(exchange.status)
        if exchange.retry_after:
            self.send_header("Retry-After", str(exchange.retry_after))
        if content:
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        pieces = content.pieces if isinstance(content, Pieces) else [content]
        if sum(map(self.wfile.write, pieces)) < len(content):
            self.close_connection = True

    do_GET = do_POST

    def log_message(self, *_):
        pass
