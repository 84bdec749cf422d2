"""Trouble that passes, and the ways to reach a broker."""

import asyncio
import base64
import contextlib
import contextvars
import functools
import math
import os
import socket
import socketserver
import ssl
import subprocess
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

from bench import PORT, TIMEOUT, Bench, admin, equal, logged, raises, result, trial, until
from gateway import respond, unavailable
from regent_client import TooLargeError, UnavailableError


class TlsBench(Bench):
    """Its gateways are behind TLS."""

    ssl_context = None

    def connect(self, url=None, **options):
        super().connect(url, ssl_context=self.ssl_context if "https" in str(url) else None, **options)

    def gateway(self, **options):
        gateway = super().gateway()
        (host, port), authority = tls_front(self, "127.0.0.1", gateway.server_port)
        self.ssl_context = self.ssl_context or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.ssl_context.load_verify_locations(authority)
        gateway.url = f"https://{host}:{port}"
        self.connect(gateway.url, **options)
        return gateway


def also_over_tls(function):
    @trial
    @functools.wraps(function)
    def both(t):
        function(t)
        with contextlib.closing(TlsBench(t.blocking, t.ordered)) as secure:
            function(secure)

    return both


def busy(_forward):
    return 503, 3600, b'{"error": "Service Unavailable"}'


def page(status):
    return lambda _forward: (status, 0, b"<h1>Back soon</h1>")


@also_over_tls
def a_worker_outlasts_the_pages_of_a_proxy(t):
    gateway = t.gateway()
    for route in ("pop", "ack"):
        gateway.faults[route] += [page(404), page(200), page(302), respond(404, {"error": "no route"}), respond(200, {"status": "down"})]
    gateway.faults["push"].append(page(200))
    t.call(t.queue.push("a"))
    t.complete()
    equal(t.seen, ["a"])


@also_over_tls
def a_long_retry_after_on_a_renewal_and_an_ack_does_not_repeat_a_job(t):
    async def handle(job):
        await t.note(job)
        while len(t.seen) == 1 and len(gateway.seen("lease")) < 2:
            await result(t.gate.wait(0.1) if t.blocking else asyncio.sleep(0.1))

    gateway = t.gateway()
    for route in ("lease", "ack"):
        gateway.faults[route].append(busy)
    t.push("a")
    t.complete(handle, lease_seconds=12, timeout_seconds=30)
    equal(t.seen, ["a"])


@trial
def a_push_that_gives_up_fails_those_behind_it(t):
    def refuse_once_both_wait(forward):
        until(lambda: any(len(line) == 2 for line in list(t.regent._producer._lines.values())))
        return busy(forward)

    def in_threads():
        with ThreadPoolExecutor(2) as threads:
            first = threads.submit(t.queue.push, 1)
            until(lambda: gateway.exchanges)
            second = threads.submit(t.queue.push, 2)
        return first.exception(), second.exception()

    async def in_tasks():
        first = asyncio.create_task(t.queue.push(1))
        await asyncio.to_thread(until, lambda: gateway.exchanges)
        return await asyncio.gather(first, t.queue.push(2), return_exceptions=True)

    gateway = t.gateway()
    gateway.faults["push"].append(refuse_once_both_wait)
    equal([type(error) for error in (in_threads() if t.blocking else asyncio.run(in_tasks()))], [UnavailableError] * 2)
    for data in (1, 2):
        t.call(t.queue.push(data))
    t.complete()
    equal(t.seen, [1, 2])


@trial
def a_push_whose_caller_has_given_up_is_not_sent_again(t):
    def refuse_after_the_cancellation(forward):
        t.gate.wait(TIMEOUT)
        return unavailable(forward)

    async def push():
        sent = [asyncio.create_task(t.queue.push(data)) for data in ("cancelled", "first")]
        await asyncio.to_thread(until, lambda: gateway.exchanges)
        waiting = [asyncio.create_task(t.queue.push(data)) for data in ("never sent", "second")]
        await asyncio.sleep(0)
        for task in (sent[0], waiting[0]):
            task.cancel()
        await asyncio.wait([sent[0], waiting[0]])
        t.gate.set()
        await asyncio.gather(sent[1], waiting[1])

    if not t.blocking:
        gateway = t.gateway()
        gateway.faults["push"].append(refuse_after_the_cancellation)
        asyncio.run(push())
        t.drain()
        equal(t.seen, ["first", "second"])


@trial
def a_caller_that_gives_up_moves_the_client_to_the_next_broker(t):
    async def look_up():
        with raises(TimeoutError, ""):
            await asyncio.wait_for(asyncio.gather(t.queue.status("a", partition="a"), t.queue.push("cancelled")), 0.5)
        await t.queue.push("b")
        equal((await t.queue.status("a", partition="a")).id, "a")

    if not t.blocking:
        silent = t.cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        t.connect([f"http://127.0.0.1:{silent.getsockname()[1]}", os.environ["REGENT_URL"]], timeout=math.inf)
        t.push("a")
        asyncio.run(asyncio.wait_for(look_up(), TIMEOUT))
        equal(t.depth(), 2)


@trial
def a_refusal_is_read_although_the_server_has_hung_up(t):
    def refuse(client, *_):
        client.recv(65536)
        client.sendall(b"HTTP/1.1 413 Payload Too Large\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        client.close()

    async def push_in_a_busy_loop():
        # The server hangs up while the loop is blocked, so that the next write fails before the response is read.
        pushing = asyncio.create_task(t.queue.push("x" * (12 << 20)))
        while not pushing.done():
            time.sleep(0.1)
            await asyncio.sleep(0)
        await pushing

    server = t.cleanup.enter_context(socketserver.TCPServer(("127.0.0.1", 0), refuse))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    t.cleanup.callback(server.shutdown)
    t.connect(f"http://127.0.0.1:{server.server_address[1]}", timeout=30)
    with raises(TooLargeError, "413"):
        t.queue.push("x" * (12 << 20)) if t.blocking else asyncio.run(push_in_a_busy_loop())


@trial
def closing_waits_for_pushes_whose_tasks_have_not_started(t):
    async def nested():
        await asyncio.gather(t.queue.push(1), t.queue.push(2))

    async def close_immediately():
        async with t.regent:
            task = asyncio.create_task(nested())
        equal(t.depth(), 2)
        await task

    if not t.blocking:
        asyncio.run(close_immediately())


@trial
def the_token_function_sees_the_context_of_the_worker(t):
    token = contextvars.ContextVar("token", default="of another tenant")

    def work():
        token.set(os.environ["REGENT_TOKEN"])
        return t.queue.work(t.handler(t.note), until_empty=True, stop=t.stop)

    t.connect(token=token.get)
    t.push("a")
    t.start(work).result(TIMEOUT)
    equal(t.seen, ["a"])


@trial
def draining_leaves_a_broker_that_hangs(t):
    silent = t.cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
    t.connect([f"http://127.0.0.1:{silent.getsockname()[1]}", os.environ["REGENT_URL"]], timeout=10)
    t.push("a")
    t.drain()
    equal(t.seen, ["a"])


@trial
def a_client_asks_only_for_encodings_that_it_can_read(t):
    def greet(client):
        t.seen.append(head := client.recv(65536))
        return client, ("127.0.0.1", PORT), head

    t.connect(f"http://127.0.0.1:{relay(t, '127.0.0.1', greet)[1]}", headers={"accept-encoding": "compress"})
    t.call(t.queue.push(1))
    equal(b"compress" in t.seen[0], False)


@also_over_tls
def a_client_may_retry_without_limit(t):
    t.gateway(timeout=math.inf).faults["push"].append(unavailable)
    equal(t.call(t.queue.push(1)).status, "queued")


@also_over_tls
def failed_pops_do_not_move_pushes(t):
    first, second = t.gateway(), t.gateway()
    first.faults["pop"].append(unavailable)
    t.connect([first.url, second.url])
    t.push("a")
    t.complete()
    t.call(t.queue.push(1))
    equal((len(first.seen("pop")), len(first.seen("push"))), (1, 1))


@also_over_tls
def a_password_is_sent_and_never_shown(t):
    gateway = t.gateway()
    gateway.faults["push"] += [page(502)] * 99
    t.connect(gateway.url.replace("//", "//shop:open%2Fsesame@"), token="", timeout=3)
    with raises(UnavailableError, "POST") as raised:
        t.call(t.queue.push(1))
    assert "sesame" not in "".join(traceback.format_exception(raised.exception) + logged)
    equal(base64.b64decode(gateway.exchanges[0].authorization.split()[1]), b"shop:open/sesame")


def relay(t, host, greet):
    """Serves connections on a loopback address. `greet` returns the socket to relay, its target, and the first bytes to send there."""

    def copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def serve(client, *_):
        with contextlib.suppress(OSError):
            client, address, first = greet(client)
            with socket.create_connection(address) as upstream:
                upstream.sendall(first)
                threading.Thread(target=copy, args=[client, upstream], daemon=True).start()
                copy(upstream, client)

    server = t.cleanup.enter_context(socketserver.ThreadingTCPServer((host, 0), serve))
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    t.cleanup.callback(server.shutdown)
    return server.server_address


def tls_front(t, host, port=PORT):
    folder = t.cleanup.enter_context(tempfile.TemporaryDirectory())
    command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out ca -subj /CN={port} -addext"
    subprocess.run([*command.split(), f"subjectAltName=IP:{host}"], cwd=folder, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{folder}/ca", f"{folder}/key")
    return relay(t, host, lambda client: (context.wrap_socket(client, server_side=True), ("127.0.0.1", port), b"")), f"{folder}/ca"


@trial
def the_proxy_variables_apply(t):
    # The client always reaches 127.0.0.1 directly.
    secure, authority = tls_front(t, "127.0.0.2")
    plain = relay(t, "127.0.0.2", lambda client: (client, ("127.0.0.1", PORT), b""))

    def greet(client):
        head = client.recv(65536)
        t.seen.append((head.split()[0], base64.b64encode(b"ann:secret") in head))
        if not head.startswith(b"CONNECT"):
            return client, plain, head
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        return client, secure, b""

    proxy = f"http://ann:secret@127.0.0.1:{relay(t, '127.0.0.1', greet)[1]}"
    text = f"""
        import os, ssl
        for os.environ["no_proxy"] in ("", "127.0.0.2"):
            for url in (None, "http://127.0.0.2:{plain[1]}", "https://127.0.0.2:{secure[1]}"):
                context = ssl.create_default_context(cafile="{authority}") if url and url.startswith("https") else None
                run(AsyncRegent(url, ssl_context=context).queue(queue.name).push(1))
    """
    equal(t.program(text, http_proxy=proxy, https_proxy=proxy).wait(), 0)
    equal((t.seen, t.depth()), ([(b"POST", True), (b"CONNECT", True)], 6))


@trial
def a_cancellation_waits_only_for_earlier_changes_of_its_key(t):
    def stall(forward):
        t.seen.append("stalled")
        t.gate.wait(TIMEOUT)
        return forward()

    # This uses no event loop, because one can hang under gevent.
    def change_in_threads():
        t.queue.push(1, key="other", delay=3600)
        gateway.faults["timers"].append(stall)
        with ThreadPoolExecutor(3) as threads:
            calls = [threads.submit(t.queue.push, 1, key="same", delay=3600)]
            until(lambda: t.seen)
            calls += [threads.submit(t.queue.cancel, "same"), threads.submit(t.queue.push, 1, key="kept", delay=3600)]
            t.queue.cancel("other")
            equal((keys(), [call.done() for call in calls]), ([], [False] * 3))
            t.gate.set()
        for call in calls:
            call.result()

    def begin(method, *arguments, **options):
        return asyncio.ensure_future(method(*arguments, **options))

    async def change():
        await begin(t.queue.push, 1, key="other", delay=3600)
        gateway.faults["timers"].append(stall)
        calls = [begin(t.queue.push, 1, key="same", delay=3600)]
        await asyncio.to_thread(until, lambda: t.seen)
        calls += [begin(t.queue.cancel, "same"), begin(t.queue.push, 1, key="kept", delay=3600)]
        await begin(t.queue.cancel, "other")
        equal((keys(), [call.done() for call in calls]), ([], [False] * 3))
        t.gate.set()
        await asyncio.gather(*calls)
        await asyncio.gather(t.queue.cancel("first"), t.queue.cancel("last"), t.queue.push(1, key="last", delay=3600))
        await t.regent.close()

    def keys():
        return sorted(row["timerKey"] for row in admin.request("GET", f"/api/v1/timers/{t.name}")["rows"])

    gateway = t.gateway()
    if t.blocking:
        change_in_threads()
    else:
        asyncio.run(change())
    equal(keys(), ["kept"] if t.blocking else ["kept", "last"])
