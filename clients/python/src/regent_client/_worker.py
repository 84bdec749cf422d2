import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Literal, TypedDict
from urllib.parse import quote, urlencode

from ._acks import HAND_BACK, encode_ack, nack_for, send_acks
from ._batcher import Batcher
from ._errors import RetryLater, UnavailableError
from ._http import Http, log
from ._job import AsyncJob
from ._lease import Lane, Lease, has_repeated_ids
from ._message import Json, encode
from ._pace import BATCH_MAX, Pace

POLL_SECONDS = 20
# The pause after an empty pop that did not wait, as in pop maintenance mode.
POLL_PAUSE_SECONDS = 0.5
TICK_SECONDS = 0.25
# Jobs that have waited this long for a slot are handed back to other workers.
WAIT_MAX_SECONDS = 1
# A pop this young may be about to return jobs, which would stay leased if it were cancelled.
POP_GRACE_SECONDS = 1
LAST_ACKS_SECONDS = 4
# Handlers that never wait for I/O would otherwise starve acks and renewals.
YIELD_SECONDS = 0.01


class WorkOptions(TypedDict, total=False):
    group: str
    """Every group receives each message once. Default: the queue's default group."""
    concurrency: int
    """How many jobs run at a time. Default: 1."""
    start: Literal["all", "new"]
    """Whether a new, named group receives the messages that already exist. Default: `all`."""
    lease_seconds: int
    """How soon the jobs of a dead worker run again. A live worker renews its leases. Default: 30."""
    shutdown_seconds: float
    """How long running jobs may take to finish at shutdown. Default: 25."""


@dataclass(eq=False, slots=True)
class Slot:
    lane: Lane
    job: AsyncJob[Any] | None = None
    yielded_at: float = field(default_factory=monotonic)
    task: asyncio.Task[None] = field(init=False)

    def interrupt(self, reason: str) -> None:
        if self.job and not self.job._interrupted:
            log.warning("job %s was interrupted: %s", self.job.id, reason)
            self.job._interrupted = True
            self.task.cancel(reason)


@dataclass
class Worker:
    http: Http
    queue: str
    handler: Callable[[AsyncJob[Any]], Awaitable[object]]
    should_stop: Callable[[], bool]
    group: str = "__QUEUE_MODE__"
    concurrency: int = 1
    start: Literal["all", "new"] = "all"
    lease_seconds: int = 30
    shutdown_seconds: float = 25

    def __post_init__(self) -> None:
        for name, value in (("concurrency", self.concurrency), ("lease_seconds", self.lease_seconds)):
            if not isinstance(value, int) or value < 1:
                raise ValueError(f"{name} must be a positive integer, not {value!r}")
        if not self.shutdown_seconds >= 0:
            raise ValueError(f"shutdown_seconds must be 0 or more, not {self.shutdown_seconds}")
        self._pace = Pace(self.concurrency)
        self._leases: set[Lease] = set()
        self._slots: set[Slot] = set()
        self._waiting: deque[Lane] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._acks = Batcher(self._send_acks)
        self._changed = asyncio.Event()
        self._polled_at = 0.0
        self._failure: BaseException | None = None

    async def run(self) -> None:
        self._spawn(self._keep_ticking())
        polling = self._spawn(self._poll())
        try:
            try:
                await self._until(self._stopping)
            except asyncio.CancelledError as cancelled:
                # The first cancellation shuts down in order, and a second one ends that.
                self._fail(cancelled)
            await self._shut_down(polling)
        finally:
            self._slots.clear()
            for task in filter(None, [*self._tasks, self._acks.draining]):
                task.cancel()
        if self._failure:
            raise self._failure

    def abort(self, error: BaseException) -> Exception:
        """Stops the worker for an error that is no fault of the current job. Raising the result hands that job back."""
        self._fail(error)
        return RetryLater(0)

    def _stopping(self) -> bool:
        return self._failure is not None or self.should_stop()

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._reap)
        return task

    def _reap(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()):
            self._fail(error)
        self._changed.set()

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, UnavailableError):
            log.warning("%s", error)
        elif self._failure is None:
            self._failure = error

    async def _until(self, condition: Callable[[], object], deadline: float = math.inf) -> None:
        while not condition() and monotonic() < deadline:
            self._changed.clear()
            # This does not rely on the ticking task, because `asyncio.run` cancels all tasks together when it ends.
            timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._changed.set)
            await self._changed.wait()
            timer.cancel()

    def _demand(self) -> int:
        if len(self._acks.waiting) > 2 * BATCH_MAX:
            return 0
        return self._pace.batch(self.concurrency - len(self._slots), len(self._waiting))

    async def _poll(self) -> None:
        query = urlencode({"consumerGroup": self.group, "subscriptionMode": self.start, "leaseSeconds": self.lease_seconds})
        path = f"/api/v1/pop/queue/{quote(self.queue, safe='')}?{query}&wait=true&timeout={POLL_SECONDS * 1000}"
        while True:
            await self._until(lambda: self._stopping() or self._demand())
            if self._stopping():
                return
            batch, self._polled_at = self._demand(), monotonic()
            popped = await self.http.send("GET", f"{path}&batch={batch}&partitions={batch}", total=math.inf, attempt=POLL_SECONDS + 10)
            if not popped or len(popped["messages"]) < batch:
                self._pace.decay()
            if popped and popped["messages"]:
                self._accept(Lease(popped["leaseId"], self.lease_seconds), popped["messages"])
                # Quick jobs finish now, and make the next pop larger.
                await asyncio.sleep(0)
            elif monotonic() - self._polled_at < POLL_SECONDS / 2:
                await self._until(self._stopping, monotonic() + POLL_PAUSE_SECONDS)

    def _accept(self, lease: Lease, deliveries: list[Json]) -> None:
        lanes, ambiguous = lease.split(deliveries), has_repeated_ids(deliveries)
        self._leases.add(lease)
        self._pace.ordered = lease.ordered
        self._pace.singles = len(deliveries) if ambiguous else max(self._pace.singles - 1, 0)
        if ambiguous or self._stopping():
            for lane in lanes:
                self._hand_back(lane)
            return
        self._waiting.extend(lanes)
        while self._waiting and len(self._slots) < self.concurrency:
            slot = Slot(self._waiting.popleft())
            slot.task = self._spawn(self._run_slot(slot))
            self._slots.add(slot)

    async def _run_slot(self, slot: Slot) -> None:
        try:
            while True:
                await self._run_lane(slot, slot.lane)
                slot.lane.lease.users -= 1
                if not self._waiting or slot not in self._slots:
                    return
                slot.lane = self._waiting.popleft()
                self._changed.set()
        finally:
            self._slots.discard(slot)

    async def _run_lane(self, slot: Slot, lane: Lane) -> None:
        for index, delivery in enumerate(lane.deliveries):
            now = monotonic()
            if now - slot.yielded_at > YIELD_SECONDS:
                await asyncio.sleep(0)
                now = slot.yielded_at = monotonic()
            # A long lane was taken for quick jobs. If they turn out slow, it must not keep other partitions waiting.
            overlong = index and len(lane.deliveries) > self.concurrency and now - lane.lease.received_at > WAIT_MAX_SECONDS
            if overlong or self._stopping() or lane.is_lost(now):
                return self._ack(lane, delivery, HAND_BACK)

            job = slot.job = AsyncJob(self.http, delivery)
            nack = None
            try:
                await self.handler(job)
            except (Exception, asyncio.CancelledError) as error:
                cancelled = isinstance(error, asyncio.CancelledError) and slot.task.cancelling()
                nack = HAND_BACK if cancelled or job._interrupted else nack_for(error)
                if "error" in nack:
                    log.warning("job %s of queue %s failed", job.id, self.queue, exc_info=error)
            if slot not in self._slots:
                # The shutdown has already handed this job back.
                return
            if job._interrupted:
                # The handler may have returned early, so its job is not complete.
                nack = HAND_BACK
            # Before Python 3.13, a handler's failed TaskGroup also leaves the task marked as cancelling.
            while slot.task.cancelling():
                slot.task.uncancel()
            slot.job = None
            self._pace.record(monotonic() - now)
            if nack or job._own_ack != "done":
                self._ack(lane, delivery, nack)
            if nack and index + 1 < len(lane.deliveries):
                self._pace.decay()
                # A nack releases the rest of the lane, unless it is rejected because the handler's own ack has committed.
                if job._own_ack != "none":
                    self._ack(lane, lane.deliveries[index + 1], HAND_BACK)
                return

    def _ack(self, lane: Lane, delivery: Json, nack: Json | None) -> None:
        lane.lease.users += 1
        self._acks.add(encode_ack(delivery, nack), lane)

    def _hand_back(self, lane: Lane) -> None:
        self._ack(lane, lane.deliveries[0], HAND_BACK)
        lane.lease.users -= 1

    async def _send_acks(self, acks: list[tuple[str, Lane]]) -> None:
        try:
            await send_acks(self.http, self.group, acks, self.lease_seconds)
        except Exception as error:
            self._fail(error)
        for _, lane in acks:
            lane.lease.users -= 1
        self._changed.set()

    async def _keep_ticking(self) -> None:
        while True:
            await asyncio.sleep(TICK_SECONDS)
            now = monotonic()
            # Waiting for a slow broker must not shrink the batches, which would load it even more.
            if self._slots:
                self._pace.decay()
            while self._waiting and now - self._waiting[0].lease.received_at > WAIT_MAX_SECONDS:
                self._hand_back(self._waiting.popleft())
            self._leases = {lease for lease in self._leases if lease.users and now < lease.expires_at}
            for lease in self._leases:
                if not lease.renewing and lease.expires_at - now < self.lease_seconds * 2 / 3:
                    lease.renewing = True
                    self._spawn(self._renew(lease, now))
            for slot in self._slots:
                # A handler's own ack ends the lease, which is no loss.
                if slot.job and slot.job._own_ack == "none" and slot.lane.is_lost(now):
                    slot.interrupt("its lease was lost")

    async def _renew(self, lease: Lease, now: float) -> None:
        body = encode({"seconds": self.lease_seconds})
        result = await self.http.send("POST", f"/api/v1/lease/{lease.id}/extend", body, total=lease.expires_at - now)
        lease.expires_at = now + self.lease_seconds if result["success"] and lease in self._leases else 0
        lease.renewing = False

    async def _shut_down(self, polling: asyncio.Task[None]) -> None:
        deadline = monotonic() + self.shutdown_seconds
        while self._waiting:
            self._hand_back(self._waiting.popleft())
        await self._until(polling.done, self._polled_at + POP_GRACE_SECONDS)
        polling.cancel()
        await self._until(lambda: not self._slots, deadline)
        for slot in self._slots:
            if slot.job:
                slot.interrupt("the shutdown deadline has passed")
                self._ack(slot.lane, slot.job._delivery, HAND_BACK)
        self._slots.clear()
        await self._until(lambda: not self._acks.draining, max(deadline, monotonic() + LAST_ACKS_SECONDS))
        if self._acks.draining:
            log.warning("stopped before all acks were confirmed, so some jobs may run again")
