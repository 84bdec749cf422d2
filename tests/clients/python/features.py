"""Several queues, wrappers, batches, draining, later jobs, conflation, namespaces and waiting jobs."""

import asyncio
import contextlib
import contextvars
from datetime import UTC, datetime, timedelta

from bench import TIMEOUT, admin, equal, on_both_kinds, raises, result, trial, until
from gateway import respond, unavailable
from regent_client import DeadLetter, RegentError, RequestError, TransactionError, UnavailableError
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


@on_both_kinds
def a_batch_fills_from_several_pops(t):
    async def handle(jobs):
        t.seen.append([job.id for job in jobs])

    worker = t.work(handle, size=2, wait=timedelta(hours=1))
    for name, held in (("a", 1), ("b", 0), ("c", 1)):
        t.push(name)
        until(lambda held=held: t.depth("processing") == t.depth() == held)
    t.shut_down(worker)
    equal((t.seen, t.depth("ready")), ([["a", "b"]], 1))
    t.complete(handle, size=2, wait=0.3)
    t.push("d")
    t.drain(handle, size=2, wait=3600)
    equal(t.seen[1:], [["c"], ["d"]])


@on_both_kinds
def a_batch_fails_single_jobs(t):
    async def handle(jobs):
        t.seen.extend(job.id for job in jobs)
        if len(jobs) == 4:
            jobs[1].fail("bad row")
            if t.ordered:
                with raises(TransactionError, "earlier job"):
                    await result(jobs[2].ack_and_push())

    t.push("a1", "a2", "a3", "a4")
    t.complete(handle, size=4, retry_delays=[])
    equal(t.seen, ["a1", "a2", "a3", "a4", "a2", *(["a3", "a4"] if t.ordered else [])])


@on_both_kinds
def one_bad_job_does_not_bury_its_batch(t):
    async def handle(jobs):
        assert "a3" not in [job.id for job in jobs]

    t.declare(retry_limit=1)
    t.push("a1", "a2", "a3", "a4")
    t.complete(handle, size=4, wait=0.2, retry_delays=[])
    equal(list(t.dead()), ["a3"])


@on_both_kinds
def a_batch_commits_its_acks_in_part(t):
    async def handle(jobs):
        for part, commit in ((jobs[:1], True), (jobs[1:], len(jobs) < 3)):
            async with t.transaction(commit) as connection:
                for job in part:
                    await result(job.ack(connection))
            t.seen.extend(job.id for job in part if commit)

    t.push("a1", "a2", "a3")
    t.complete(handle, size=3, retry_delays=[], lease_seconds=6)
    equal(sorted(t.seen), ["a1", "a2", "a3"])


@trial
def an_ack_in_a_batch_overtakes_no_other(t):
    forwarded = t.regent.queue(f"{t.name}.next")

    async def handle(jobs):
        if len(jobs) == 6:
            with contextlib.suppress(TransactionError):
                await result((last := jobs.pop()).ack_and_push(forwarded.message(last.id)))
        acks = [job.ack_and_push(forwarded.message(job.id)) for job in jobs]
        await result(t.blocking or asyncio.gather(*acks))

    t.push(*(names := [f"a{n}" for n in range(6)]))
    t.complete(handle, size=6, retry_delays=[])
    t.queue = forwarded
    t.drain()
    equal(t.seen, names)


@trial
def an_ack_in_a_batch_completes_no_job_that_rolled_back(t):
    async def in_transaction(job, commit, _shared):
        async with t.transaction(commit) as connection:
            await result(job.ack(connection))
            await result(t.blocking or asyncio.sleep(0.1))

    async def in_savepoint(job, commit, shared):
        await result(shared.execute("SAVEPOINT job"))
        await result(job.ack(shared))
        await result(shared.execute("RELEASE job" if commit else "ROLLBACK TO job"))

    async def run(job, shared):
        commit = job.id not in shaky
        shaky.discard(job.id)
        with contextlib.suppress(TransactionError):
            await (in_savepoint if job.partition == "c" else in_transaction)(job, commit, shared)
            t.seen.extend([job.id] * commit)

    async def handle(jobs):
        async with t.transaction() as shared:
            runs = [run(job, shared) for job in jobs]
            for one in [asyncio.gather(*runs)] if jobs[0].partition == "b" and not t.blocking else runs:
                await one

    shaky = {"a2", "b2", "c2"}
    for partition in "abc":
        t.seen.clear()
        t.push(*(names := [f"{partition}{n}" for n in range(5)]))
        t.complete(handle, size=5, retry_delays=[], lease_seconds=6)
        equal((sorted(t.seen), t.dead()), (names, {}))


@trial
def an_ack_in_a_batch_completes_no_job_whose_push_failed(t):
    forwarded = t.regent.queue(f"{t.name}.next")

    async def handle(jobs):
        # A thread pool also goes on after an error, and raises it at the end.
        errors = []
        for job in jobs:
            try:
                await result(job.ack_and_push(forwarded.message(1, id=job.id, headers={"queen-x": "y"} if job.id == "a2" else None)))
            except RegentError as error:
                errors += [error] * (getattr(error, "reason", "") != "duplicate")
        if errors:
            raise errors[0]

    t.declare(retry_limit=1)
    t.call(forwarded.push(1, id="a0"))
    t.push("a0", "a1", "a2", "a3")
    t.complete(handle, size=4, retry_delays=[])
    equal(list(t.dead()), ["a2"])


@on_both_kinds
def a_batch_survives_a_lost_lease_and_a_shutdown(t):
    @contextlib.contextmanager
    def around(jobs):
        t.seen.append(len(jobs))
        yield
        t.seen.append("left")

    t.gateway().faults["lease"].append(respond(200, {"success": False}))
    t.declare(retry_limit=0)
    t.push("a1", "a2")
    worker = t.work(lambda jobs: t.interruption(jobs[-1]), size=2, lease_seconds=4, shutdown_seconds=0, around=around)
    until(lambda: len(t.seen) >= 3)
    t.shut_down(worker)
    until(lambda: t.seen[-1] == "left")
    equal((t.seen[:2], t.depth(), t.dead()), ([2, "left"], 2, {}))


@on_both_kinds
def draining_leaves_delayed_and_retrying_jobs(t):
    async def handle(job):
        await t.note(job)
        assert job.id != "b"

    t.push(*(names := [f"a{n:02}" for n in range(30)]), "b")
    t.call(t.queue.push("later", delay=3600))
    t.drain(handle, concurrency=3, retry_delays=[3600])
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
    t.drain(lambda job: t.note(job) if len(t.seen) > 1 else handle(job), lease_seconds=4)
    t.complete()
    equal((t.seen, t.dead()), (["a"] * 3, {}))


@trial
def draining_gives_up_in_an_outage(t):
    t.gateway(timeout=1).faults["pop"] += [unavailable] * 9
    with raises(UnavailableError, "503"):
        t.drain()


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
    t.drain(group="every")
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
