"""Producers and consumers of one tenant. They use the published Python client, and run on an event loop in another thread."""

import asyncio
import collections
import dataclasses
import itertools
import random
import signal
import threading
import time
import uuid
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar

import httpx
from ledger import Ledger, Span
from queen import Queen
from stand import TENANT_HEADER, Failure, call, expect

QUEUE, GROUP = "orders", "workers"
PUSH_SIZE, PUSH_INTERVAL, WORK_SECONDS, LEASE_SECONDS = 4, 0.08, 0.05, 6
BULK_SIZE = 10_000
SETTLE_SECONDS = 90
Result = TypeVar("Result")

loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()


def on_loop(work: Coroutine[Any, Any, Result]) -> Result:
    return asyncio.run_coroutine_threadsafe(work, loop).result()


@dataclasses.dataclass
class Observations:
    """What the clients saw since the last `Load.settle`."""

    # For each push that received 429: from its first refused attempt until it was accepted, including the client's waits.
    holds: list[Span] = dataclasses.field(default_factory=list)
    errors: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    slowest_push: float = 0
    messages: int = 0
    duplicates: int = 0
    violations: list[str] = dataclasses.field(default_factory=list)


class Transport(httpx.AsyncHTTPTransport):
    """Reports the errors that the client library hides by retrying."""

    def __init__(self, report: Callable[[str], None], number: int) -> None:
        # HAProxy chooses the broker by the client's address, so several loopback addresses spread a tenant over the brokers.
        super().__init__(local_address=f"127.0.0.{number + 1}", verify=False)
        self.report = report
        self.held_since: float | None = None

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        sent_at = time.monotonic()
        try:
            response = await super().handle_async_request(request)
        except httpx.TransportError as error:
            self.report(type(error).__name__)
            raise
        if response.status_code >= 400:
            self.report(str(response.status_code))
        if response.status_code == 429:
            self.held_since = self.held_since or sent_at
        return response


def item(partition: int, number: int) -> dict[str, Any]:
    return {"transactionId": f"{partition}-{number}", "payload": {"partition": partition, "number": number}}


class Load:
    def __init__(self, port: int, partitions: int, producers: int, consumers: int) -> None:
        self.port, self.partitions, self.producers, self.consumers = port, partitions, producers, consumers
        self.tenant = str(uuid.uuid4())
        self.headers = {TENANT_HEADER: self.tenant}
        self.ledger, self.seen = Ledger(partitions), Observations()
        # Per producer: when it sent the latest push that the broker stored in the database.
        self.stored_since = [0.0] * producers
        self.latest_push: tuple[int, int] = (0, 0)
        self.disturbances: list[Span] = []
        self.is_running = True
        self.tasks: list[asyncio.Task[None]] = []

    def fill(self) -> None:
        """Gives every partition a message and a position of the consumer group. The client cannot push to many partitions at once."""
        call(self.port, "/api/v1/configure", self.headers, {"queue": QUEUE, "options": {"leaseTime": LEASE_SECONDS}})
        for first in range(0, self.partitions, BULK_SIZE):
            partitions = range(first, min(first + BULK_SIZE, self.partitions))
            expect("a large push", self.push_plainly([(partition, 0) for partition in partitions]), {"queued"})
        expect("messages after the fill", sum(1 for _ in self.read_all(GROUP, self.partitions)), self.partitions)
        for counts in (self.ledger.sent, self.ledger.accepted, self.ledger.delivered):
            counts[:] = [1] * self.partitions

    def push_plainly(self, messages: list[tuple[int, int]]) -> set[str]:
        items = [{"queue": QUEUE, "partition": f"p{partition}", **item(partition, number)} for partition, number in messages]
        return {result["status"] for result in call(self.port, "/api/v1/push", self.headers, {"items": items})}

    def read_all(self, group: str, expected: int) -> Iterator[dict[str, Any]]:
        path = f"/api/v1/pop/queue/{QUEUE}?consumerGroup={group}&subscriptionMode=all&autoAck=true&batch={BULK_SIZE}&partitions=0"
        while popped := call(self.port, path + ("&wait=true&timeout=20000" if expected > 0 else ""), self.headers):
            expected -= len(popped["messages"])
            yield from popped["messages"]

    def start(self) -> None:
        transports = [Transport(self.report, index) for index in range(self.producers)]
        workers = [self.produce(self.client(transport), transport, index) for index, transport in enumerate(transports)]
        workers += [self.consume(self.client(Transport(self.report, index))) for index in range(self.consumers)]

        async def spawn() -> None:
            self.tasks = [asyncio.create_task(worker) for worker in workers]

        on_loop(spawn())

    def report(self, error: str) -> None:
        self.seen.errors[error] += 1

    def client(self, transport: Transport) -> Queen:
        """The library installs its own signal handlers, so this must run in the main thread and put ours back."""
        handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
        client = Queen(f"http://127.0.0.1:{self.port}", headers=self.headers, transport=transport, retry_delay_millis=100)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        return client

    async def produce(self, client: Queen, transport: Transport, index: int) -> None:
        """Each partition has one producer. Half of the pushes go to a few busy partitions, and the others to any partition."""
        mine = range(index, self.partitions, self.producers)
        for choices in itertools.cycle([mine[:4], mine]):
            if not self.is_running:
                return
            partition, began = random.choice(choices), time.monotonic()
            numbers = self.ledger.send(partition, PUSH_SIZE)
            statuses = await self.push(client, partition, numbers)
            self.ledger.accept(partition)
            self.seen.messages += PUSH_SIZE
            self.seen.slowest_push = max(self.seen.slowest_push, time.monotonic() - began)
            if transport.held_since:
                self.seen.holds.append((transport.held_since, time.monotonic()))
                transport.held_since = None
            if "buffered" in statuses:
                self.report("buffered")
            else:
                self.stored_since[index], self.latest_push = began, (partition, numbers[-1])
            await asyncio.sleep(PUSH_INTERVAL)

    async def push(self, client: Queen, partition: int, numbers: range) -> set[str]:
        """Sends the same ids again when the client gives up, as an application would."""
        while True:
            try:
                results = await client.queue(QUEUE).partition(f"p{partition}").push([item(partition, number) for number in numbers])
                return {result["status"] for result in results}
            except Exception:  # The client raises a plain Exception for an item with the status `failed`.
                self.report("failed push")
                await asyncio.sleep(0.1)

    async def consume(self, client: Queen) -> None:
        while self.is_running:
            began = time.monotonic()
            messages = await client.queue(QUEUE).group(GROUP).batch(200).partitions(20).wait(True).timeout_millis(1000).pop()
            deliveries = [self.ledger.deliver(each["data"]["partition"], each["data"]["number"], began) for each in messages]
            await asyncio.sleep(WORK_SECONDS)
            if not messages:
                continue
            response = await client.ack(messages, True, {"group": GROUP})
            if not response["success"]:
                self.report("failed ack")
            for delivery, result in zip(deliveries, response.get("results") or [{}] * len(messages), strict=True):
                self.ledger.end_ack(delivery, time.monotonic(), bool(result.get("success")) and not result.get("noop"))

    def is_writing_since(self, instant: float) -> bool:
        return min(self.stored_since) > instant

    def settle(self, disturbed: Span | None = None) -> Observations:
        """Waits until pushes work and everything accepted so far has been delivered. Returns the observations, and begins new ones."""
        async def wait() -> Observations:
            began, ledger = time.monotonic(), self.ledger
            if not await self.until(lambda: self.is_writing_since(began)):
                self.seen.violations.append(f"pushes did not work again within {SETTLE_SECONDS} s")
            due = {partition: ledger.accepted[partition] for partition in ledger.undelivered}
            if not await self.until(lambda: all(ledger.delivered[partition] >= count for partition, count in due.items())):
                for partition, count in due.items():
                    for number in range(ledger.delivered[partition], count):
                        ledger.violate("not delivered", partition, number)
            seen, self.seen = self.seen, Observations()
            if disturbed:
                self.disturbances.append(disturbed)
            seen.duplicates = ledger.judge_duplicates(self.disturbances)
            seen.violations += ledger.take_violations()
            return seen

        return on_loop(wait())

    async def until(self, condition: Callable[[], bool]) -> bool:
        deadline = time.monotonic() + SETTLE_SECONDS
        while not condition() and time.monotonic() < deadline:
            for task in self.tasks:
                if task.done():
                    task.result()
            await asyncio.sleep(0.05)
        return condition()

    def stop(self) -> None:
        async def join() -> None:
            self.is_running = False
            if (await asyncio.wait(self.tasks, timeout=SETTLE_SECONDS))[1]:
                raise Failure(f"the clients did not finish their requests within {SETTLE_SECONDS} s")

        on_loop(join())

    def audit(self) -> int:
        """Reads the queue from its start as a new group. Every accepted message must be there once, in order. Returns their number."""
        found = [0] * self.partitions
        for message in self.read_all("audit", sum(self.ledger.accepted)):
            partition = message["data"]["partition"]
            expected = (f"p{partition}", item(partition, found[partition]))
            stored = (message["partition"], {"transactionId": message["transactionId"], "payload": message["data"]})
            expect("the next stored message", stored, expected)
            found[partition] += 1
        for partition, count in enumerate(found):
            expect(f"messages stored in partition {partition}", count, self.ledger.accepted[partition])
        return sum(found)
