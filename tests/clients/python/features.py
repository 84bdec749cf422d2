"""Several queues, wrappers, options, draining, later jobs, conflation, namespaces and waiting jobs."""

import asyncio
import contextlib
import contextvars
import enum
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from bench import TIMEOUT, admin, equal, logged, on_both_kinds, raises, result, trial, until
from gateway import respond, unavailable
from regent_client import DeadLetter, RequestError
from regent_client._queue_options import QueueOptions
from regent_client.testing import capture_pushes, make_async_job, make_job


@on_both_kinds
def several_queues_drain_together(t):
    queues = [t.queue, t.regent.queue(f"{t.name}.next")]

    async def bounce(job):
        await t.note(job)
        if job.data < 4:
            await result(queues[job.queue == t.name].push(job.data + 1))

    t.call(t.queue.push(0))
    t.start(lambda: t.regent.work(*(queue.worker(t.handler(bounce)) for queue in queues), until_empty=True, stop=t.stop)).result(TIMEOUT)
    equal(t.seen, [0, 1, 2, 3, 4])


@on_both_kinds
def a_lost_lease_interrupts_only_its_queue(t):
    async def hold(job):
        t.seen.append(job.queue)
        await t.interruption(job)
        t.seen.append(f"{job.queue} ended")

    t.gateway().faults["lease"].append(respond(200, {"success": False}))
    other = t.regent.queue(f"{t.name}.next")
    t.push("a")
    t.call(other.push(1))
    workers = [queue.worker(t.handler(hold), lease_seconds=lease, shutdown_seconds=0) for queue, lease in ((t.queue, 4), (other, 600))]
    worker = t.start(lambda: t.regent.work(*workers, stop=t.stop))
    until(lambda: t.seen.count(t.name) >= 2)
    equal([line for line in t.seen if other.name in line], [other.name])
    t.shut_down(worker)
    until(lambda: f"{other.name} ended" in t.seen)


@trial
def a_refusal_of_one_queue_stops_all(t):
    t.declare(ordered=False)
    workers = t.regent.queue(f"{t.name}.next").worker(t.handler(t.note)), t.queue.worker(t.handler(t.note), group="g", newest_only=True)
    with raises(RequestError, "ordered queue"):
        t.start(lambda: t.regent.work(*workers, stop=t.stop)).result(TIMEOUT)


@trial
def a_wrapper_carries_a_trace_and_sees_errors(t):
    trace = contextvars.ContextVar("trace")

    @contextlib.contextmanager
    def around(job):
        trace.set(job.headers["trace"])
        try:
            yield
        except DeadLetter as error:
            t.seen.append(str(error))

    @contextlib.asynccontextmanager
    async def around_async(job):
        with around(job):
            yield

    async def handle(_job):
        raise DeadLetter(trace.get())

    t.connect(message_headers=lambda: {"trace": trace.get()})
    for name, wrapper in (("one", around), ("two", around if t.blocking else around_async)):
        trace.set(name)
        t.call(t.queue.push(1))
        t.complete(handle, around=wrapper)
    equal((t.seen, len(t.dead())), (["one", "two"], 2))


@trial
def a_wrapper_sees_the_time_limit(t):
    @contextlib.contextmanager
    def around(_job):
        try:
            yield
            t.seen.append("success")
        except Exception as error:
            t.seen.append(type(error))

    async def handle(job):
        await (t.interruption(job) if t.blocking or job.id == "a" else asyncio.Future())

    t.declare(retry_limit=0)
    t.push("a", "b")
    t.complete(handle, timeout_seconds=0.2, around=around)
    until(lambda: len(t.seen) == 2)
    equal((t.seen, list(map(type, t.logged_errors()))), ([TimeoutError] * 2,) * 2)


@on_both_kinds
def only_the_last_failure_is_an_error(t):
    async def handle(job):
        t.seen.append((job.id, job.is_last_attempt))
        raise (DeadLetter if job.id == "b" else OSError)(f"{job.id} after {job.failures}")

    t.declare(retry_limit=2)
    t.push("a", "b")
    t.complete(handle, retry_delays=[])
    equal(sorted(t.seen), [("a", False), ("a", False), ("a", True), ("b", False)])
    equal(sorted(str(error) for error in t.logged_errors() if error.__traceback__), ["a after 2", "b after 0"])
    equal(t.dead(), {"a": "OSError: a after 2", "b": "DeadLetter: b after 0"})


@trial
def draining_workers_run_side_by_side(t):
    gateway = t.gateway()
    mail = t.regent.queue(f"{t.name}.mail")

    async def bill(job):
        if job.id == "a1":
            # The worker of the mails must outlast its first empty pops.
            await t.hang()
            return await result(job.ack_and_push(mail.message("mail")))
        while not t.seen:
            await result(t.stop.wait(0.05) if t.blocking else asyncio.sleep(0.05))

    t.push("a1", "a2")
    workers = t.queue.worker(t.handler(bill)), mail.worker(t.handler(t.note))
    worker = t.start(lambda: t.regent.work(*workers, until_empty=True, stop=t.stop))
    until(lambda: len(gateway.seen("pop")) >= 3)
    t.gate.set()
    equal((worker.result(TIMEOUT), t.seen), ("empty", ["mail"]))


@trial
def enums_name_a_queue_and_a_group(t):
    names = enum.Enum("Names", {"QUEUE": t.name, "GROUP": "billing", "START": "all"}, type=str)
    t.queue = t.regent.queue(names.QUEUE)
    t.push("a")
    t.drain(group=names.GROUP, start=names.START, lease_seconds=enum.Enum("Lease", {"LONG": 600}, type=int).LONG)
    equal((t.seen, admin.request("GET", f"/api/v1/resources/queues/{t.name}/depth?group=billing")["pending"]), (["a"], 0))


@trial
def the_application_converts_its_payloads(t):
    t.declare(retry_limit=0)
    t.queue = t.regent.queue(t.name, parse=Decimal, dump=str)
    t.push("a")
    t.call(t.queue.push_many([Decimal("0.10")]))
    t.drain()
    equal((repr(t.seen), "InvalidOperation" in t.dead()["a"]), ("[Decimal('0.10')]", True))


@trial
def bytes_arrive_as_bytes_from_every_kind_of_push(t):
    async def push():
        await result(t.queue.push(blob, id="plain", headers={"k": "v"}))
        await result(t.queue.push_many([t.queue.message(bytearray(), id="empty")]))
        await result(t.queue.push(memoryview(blob), id="keyed", key="k", delay=0))
        async with t.transaction() as connection:
            await result(t.queue.push(blob, id="sql", connection=connection))

    async def handle(job):
        if job.id == "plain":
            await result(job.ack_and_push(t.queue.message("AA==", id="text", headers=job.headers), t.queue.message(job.data, id="next")))
        t.seen.append((job.id, job.data, job.headers))

    blob = bytes(range(256))
    t.call(push())
    t.work(handle)
    until(lambda: len(t.seen) == 6)
    expected = [("empty", b"", {}), ("plain", blob, {"k": "v"}), ("text", "AA==", {"k": "v"})]
    equal(sorted(t.seen), sorted(expected + [(id, blob, {}) for id in ("keyed", "next", "sql")]))
    with raises(ValueError, "payload-encoding is reserved"):
        t.queue.message("AA==", headers={"Payload-Encoding": "base64"})
    with raises(TypeError, "only be a whole payload"):
        t.call(t.queue.push({"scan": blob}))


@trial
def an_invalid_encoding_fails_only_its_job(t):
    sent = [("AA==", "base64"), ("AA", "base64"), ("-_-_", "base64"), (7, "base64"), ("AA==", "hex"), ("AA==", None), ("/w==", "base64")]
    items = [{"queue": t.name, "payload": data, "headers": {"Payload-Encoding": name} if name else {}} for data, name in sent]
    t.declare(retry_limit=0)
    admin.request("POST", "/api/v1/push", {"items": items})
    t.queue = t.regent.queue(t.name, bytes)
    t.complete()
    equal((t.seen, ["payload-encoding" in error for error in t.dead().values()]), ([b"\0", b"\xff"], [True] * 5))


@trial
def the_types_know_the_options_of_the_broker(t):
    t.call(t.queue.declare(ordered=False, **dict.fromkeys(set(QueueOptions.__annotations__) - {"ordered"})))
    reported = admin.request("GET", f"/api/v1/resources/queues/{t.name}")["options"]
    equal({re.sub("[A-Z]", r"_\g<0>", name).lower() for name in reported} - QueueOptions.__annotations__.keys(), {"ttl", "max_size"})
    equal(t.has_logged("unknown"), False)


@trial
def keyed_jobs_share_requests_and_keep_their_date(t):
    def push(number):
        return t.queue.push(number, key=number % 40, run_at=date + timedelta(days=36500 * (number == 7)))

    async def push_all():
        return await asyncio.gather(*map(push, range(60)), return_exceptions=True)

    gateway, date = t.gateway(), datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    gateway.faults["timers"].append(unavailable)
    with ThreadPoolExecutor(60) as threads:
        outcomes = [one.exception() for one in [threads.submit(push, n) for n in range(60)]] if t.blocking else asyncio.run(push_all())
    equal([number for number, outcome in enumerate(outcomes) if isinstance(outcome, Exception)], [7])
    rows = admin.request("GET", f"/api/v1/timers/{t.name}")["rows"]
    equal(([datetime.fromisoformat(row["deliverAt"]) for row in rows], len(gateway.seen("timers")) < 40), ([date] * 40, True))


@on_both_kinds
def draining_leaves_delayed_and_retrying_jobs(t):
    async def handle(job):
        await t.note(job)
        assert job.id != "b"

    t.push(*(names := [f"a{n:02}" for n in range(30)]), "b")
    t.call(t.queue.push("later", delay=3600))
    t.drain(handle, "pending", concurrency=3, retry_delays=[3600])
    equal((sorted(t.seen), t.depth()), ([*names, "b"], 1))


@on_both_kinds
def draining_keeps_a_job_after_a_shutdown_or_a_lost_lease(t):
    async def handle(job):
        await t.note(job)
        await t.interruption(job)

    gateway = t.gateway()
    t.declare(retry_limit=0)
    t.push("a")
    worker = t.work(handle, until_empty=True, shutdown_seconds=0)
    until(lambda: t.seen)
    t.shut_down(worker)
    gateway.faults["lease"].append(respond(200, {"success": False}))
    # A worker ends at once if the job is not back yet. After the lost lease, the job may return before the worker ends.
    while len(t.seen) < 2:
        t.work(lambda job: t.note(job) if len(t.seen) > 1 else handle(job), until_empty=True, lease_seconds=4).result(TIMEOUT)
    t.complete()
    equal((t.seen, t.dead()), (["a"] * 3, {}))


@on_both_kinds
def later_jobs_are_replaced_and_cancelled(t):
    soon, tomorrow = (datetime.now(UTC) + timedelta(seconds=seconds) for seconds in (1, 86400))

    async def change(name, transaction):
        async with transaction as connection:
            for key in ("replaced", "cancelled", "kept"):
                await result(t.queue.push("early", key=f"{name}/{key}", run_at=tomorrow, connection=connection))
            messages = [t.queue.message(data, key=f"{name}/replaced", delay=0) for data in ([name] if connection else ["early", name])]
            await result(t.queue.push_many([*messages, t.queue.message(f"{name} dated", run_at=soon)], connection=connection))
            await result(t.queue.cancel(f"{name}/cancelled", connection=connection))

    async def handle(job):
        await result(job.ack_and_push(t.queue.message("early", key="next", delay=3600)))
        await t.note(job)

    for name, transaction in (("http", contextlib.nullcontext()), ("undone", t.transaction(False)), ("sql", t.transaction())):
        t.call(change(name, transaction))
    t.work(handle)
    until(lambda: len(t.seen) >= 4)
    equal(sorted(t.seen), ["http", "http dated", "sql", "sql dated"])
    equal([row["timerKey"] for row in admin.request("GET", f"/api/v1/timers/{t.name}")["rows"]], ["http/kept", "next", "sql/kept"])


@trial
def only_the_newest_job_runs(t):
    t.push("a1", "a2", "a3", "b1")
    t.drain(group="newest", newest_only=True)
    equal((sorted(t.seen), t.has_logged("Default")), (["a3", "b1"], False))
    t.call(t.queue.push_many([1, 2]))
    t.drain(group="newest", newest_only=True)
    equal((t.seen[2:], t.has_logged("Default")), ([2], True))
    t.drain(group="every", start="all")
    with raises(RequestError, "new group"):
        t.drain(group="every", newest_only=True)


@trial
def the_newest_job_replaces_one_that_lost_its_lease(t):
    async def handle(job):
        await t.note(job)
        if job.id == "a1":
            t.push("a2", "a3")
            return await t.interruption(job)
        async with t.transaction() as connection:
            await result(job.ack(connection))

    t.gateway().faults["lease"].append(respond(200, {"success": False}))
    t.push("a1")
    t.complete(handle, group="g", newest_only=True, lease_seconds=4)
    equal((set(t.seen), t.dead()), ({"a1", "a3"}, {}))


@trial
def declaring_labels_only_a_new_queue(t):
    queue = t.regent.queue(f"{t.name}.urgent")
    for options in ({"priority": 5}, {"namespace": "other"}, {"priority": 6}):
        t.call(queue.declare(**options))
        t.seen.append(admin.request("GET", f"/api/v1/resources/queues/{queue.name}")["namespace"])
    equal(t.seen, [t.name, "other", "other"])


@on_both_kinds
def a_namespace_runs_batches_by_priority(t):
    async def handle(jobs):
        t.seen.append([(job.queue.removeprefix(t.name), job.data) for job in jobs])

    for name, options in ((".bulk", {"ordered": t.ordered}), (".urgent", {"ordered": not t.ordered, "priority": 1})):
        t.call(t.regent.queue(t.name + name).declare(**options))
        t.call(t.regent.queue(t.name + name).push_many([[1], [2]]))
    t.queue = t.regent.namespace(t.name, tuple[int])
    t.drain(handle, size=2)
    equal(t.seen, [[(name, (1,)), (name, (2,))] for name in (".urgent", ".bulk")])
    equal([line.partition(f"starts to serve queue {t.name}")[2] for line in logged if f"queue {t.name}." in line], [".urgent", ".bulk"])


@on_both_kinds
def draining_runs_a_waiting_job_after_its_batch(t):
    async def handle(jobs):
        t.seen.append([(job.id, job.dead_letters_before) for job in jobs])
        if jobs[-1].id == "a2":
            jobs[-1].fail(DeadLetter("no"))

    t.push("a1", "a2")
    t.call(t.queue.push(1, id="sum", partition="a", wait_for_earlier=True))
    t.drain(handle, size=3, concurrency=2)
    equal(t.seen, [[("a1", 0), ("a2", 0)], [("sum", 1)]])


@trial
def captured_pushes_reach_no_broker(t):
    gateway, job = t.gateway(), (make_job if t.blocking else make_async_job)("in", id="a", attempt=3)
    with capture_pushes(t.regent) as pushes:
        t.call(t.queue.declare(retry_limit=1))
        t.call(t.queue.push(job.attempt, key=job.id, delay=5, connection=object()))
        t.call(t.queue.cancel("b"))
        t.call(job.ack(object()))
        t.call(job.ack_and_push(t.queue.message(job.data)))
        with raises(TypeError, "not a JSON value"):
            t.call(t.queue.push({1}))
    equal([(push.data, push.key, push.delay) for push in pushes], [(3, "a", 5), ("in", None, None)])
    equal((pushes.cancelled, gateway.exchanges), ([(t.name, "b")], []))
    t.call(t.queue.push(1))
    equal(t.depth(), 1)
