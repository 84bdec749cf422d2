"""Handlers that receive a list of jobs."""

import asyncio
import contextlib
from datetime import timedelta

from bench import equal, on_both_kinds, raises, result, trial, until
from gateway import respond
from regent_client import DeadLetter, RegentError, TransactionError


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
def only_the_job_that_raises_alone_fails(t):
    async def handle(jobs):
        assert all(job.data.pop() and job.headers.pop("k") for job in jobs)
        for job in jobs:
            if job.id in errors:
                raise errors[job.id]
        t.seen.extend((job.id, job.failures) for job in jobs)

    errors, names = {"a05": DeadLetter("invalid"), "b12": OSError("unreadable")}, [f"{one}{n:02}" for one in "ab" for n in range(15)]
    t.declare(retry_limit=1)
    t.call(t.queue.push_many(t.queue.message([1], id=name, partition=name[0], headers={"k": "v"}) for name in names))
    t.complete(handle, size=30, concurrency=2, retry_delays=[])
    done = sorted(t.seen, key=lambda run: run[0][0]) if t.ordered else sorted(t.seen)
    equal(done, [(name, 0) for name in names if name not in errors])
    equal((t.dead(), set(t.logged_errors())), ({"a05": "DeadLetter: invalid", "b12": "OSError: unreadable"}, set(errors.values())))


@on_both_kinds
def a_batch_fails_whole_if_no_job_may_run_twice(t):
    async def handle(jobs):
        t.seen.append(len(jobs))
        raise DeadLetter("no")

    for names, retry_limit, halve in (("abc", 0, True), ("def", 3, False)):
        t.declare(retry_limit=retry_limit)
        t.push(*names)
        t.complete(handle, size=3, wait=60, halve=halve)
    equal((t.seen, sorted(t.dead())), ([3, 3], [*"abcdef"]))


@on_both_kinds
def a_dead_letter_after_own_acks_buries_no_other_job(t):
    async def handle(jobs):
        if len(jobs) == 4:
            async with t.transaction() as connection:
                await result(jobs[0].ack(connection))
            t.seen.append(jobs.pop(0).id)
        if "a3" in [job.id for job in jobs]:
            raise DeadLetter("invalid")
        t.seen.extend(job.id for job in jobs)

    t.push("a1", "a2", "a3", "a4")
    t.complete(handle, size=4, retry_delays=[])
    equal((sorted(t.seen), list(t.dead())), (["a1", "a2", "a4"], ["a3"]))


@trial
def a_half_waits_for_the_commit_of_the_one_before(t):
    async def handle(jobs):
        assert len(jobs) < 4
        commit = jobs[0].attempt > 1 or jobs[0].id != "a1"
        async with t.transaction(commit) as connection:
            for job in jobs:
                await result(job.ack(connection))
        t.seen.extend(job.id for job in jobs if commit)

    t.push(*(names := ["a1", "a2", "a3", "a4"]))
    t.complete(handle, size=4, retry_delays=[], lease_seconds=6)
    equal(t.seen, names)


@trial
def threads_of_a_halved_batch_are_told_to_stop(t):
    async def handle(jobs):
        t.seen.append(jobs)
        assert len(jobs) == 1

    if t.blocking:
        t.push("a1", "a2")
        t.complete(handle, size=2)
        equal([[job.lease_lost.is_set() for job in jobs] for jobs in t.seen], [[True, True], [False], [False]])
