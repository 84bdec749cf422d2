"""Batches that take long to arrive or to fill."""

import contextlib
import re
import socket
import socketserver
import threading
import time

from bench import PORT, admin, equal, on_both_kinds, trial, until


def slow_link(t, carry, **options):
    """Connects through a proxy. `carry` sends the first piece of a response that has jobs. Returns what the client has sent."""
    sent, is_first = bytearray(), threading.Semaphore(1)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", PORT)) as broker, contextlib.suppress(OSError):
                threading.Thread(target=self.forward, args=[broker], daemon=True).start()
                while data := broker.recv(1 << 20):
                    if b'"messages":[{' in data and is_first.acquire(blocking=False):
                        carry(data, self.request)
                    else:
                        self.request.sendall(data)

        def forward(self, broker):
            with contextlib.suppress(OSError):
                while data := self.request.recv(1 << 20):
                    sent.extend(data)
                    broker.sendall(data)
                broker.shutdown(socket.SHUT_RDWR)

    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    t.cleanup.callback(server.shutdown)
    t.connect(f"http://127.0.0.1:{server.server_address[1]}", **options)
    return sent


@trial
def a_download_outlasts_its_lease_and_the_timeout_of_its_pop(t):
    def carry(data, client):
        position = 0
        while sent.count(b"/extend") < 4:
            client.sendall(data[position : (position := position + (150 if position < 900 else 1))])
            time.sleep(0.1)
        client.sendall(data[position:])

    async def handle(jobs):
        t.seen.append(jobs[0].attempt)

    t.declare(lease_time=6)
    admin.queue(t.name).push("x" * 10_000)
    sent = slow_link(t, carry, timeout=10)
    t.drain(handle, size=10)
    equal(t.seen, [1])


@trial
def after_a_broken_download_its_lease_expires_and_the_next_pop_is_smaller(t):
    def carry(data, client):
        client.sendall(data[:2000])
        client.shutdown(socket.SHUT_RDWR)

    admin.queue(t.name).push("x" * 10_000)
    sent = slow_link(t, carry)
    t.complete(lease_seconds=3)
    equal(re.findall(rb"maxBytes=(\d+)", bytes(sent))[:2], [b"2097152", b"16384"])


@trial
def only_the_first_batch_on_a_fast_link_is_cut_and_it_does_not_wait(t):
    async def handle(jobs):
        t.seen.append(len(jobs))

    for _ in range(50):
        admin.queue(t.name).push("x" * 100_000)
    t.complete(handle, size=30, wait=3600)
    equal(t.seen, [20, 30])


def collect(t, gateway, count):
    """Fills a batch with one pop for each job, and completes it after their leases would have expired."""

    async def handle(jobs):
        t.seen.append([job.attempt for job in jobs])

    worker = t.work(handle, size=count + 1, wait=3600, lease_seconds=6)
    for index in range(count + 1):
        until(lambda index=index: sum(pop.status == 200 for pop in gateway.seen("pop")) >= index)
        if index == count:
            before = renewed(gateway)
            until(lambda before=before: renewed(gateway) - before > 4 * count)
        admin.queue(t.name).push(index, partition=index)
    until(lambda: not t.depth())
    t.shut_down(worker)
    equal(t.seen, [[1] * (count + 1)])


def renewed(gateway):
    return sum(1 + len(request.body.get("otherLeaseIds", ())) for request in gateway.seen("lease"))


@on_both_kinds
def the_leases_of_a_waiting_batch_share_their_renewals(t):
    collect(t, gateway := t.gateway(), 30)
    assert 3 * len(gateway.seen("lease")) < renewed(gateway), len(gateway.seen("lease"))
