"""`regent.ack_batch`."""

import contextlib

from bench import equal, on_both_kinds, raises, result, trial, until
from regent_client import TransactionError
from regent_client.testing import make_async_job, make_job


@on_both_kinds
def one_statement_completes_jobs_of_several_partitions_and_leases(t):
    class Counted:
        def __init__(self, connection):
            self.execute = lambda sql, values: (t.seen.extend(["ack"] * ("queen" in sql)), connection.execute(sql, values))[1]

    async def handle(jobs):
        async with t.transaction() as connection:
            await result(t.regent.ack_batch(reversed(jobs), Counted(connection)))

    gateway = t.gateway()
    t.push("a1", "a2", "b1")
    worker = t.work(handle, size=5, wait=3600)
    until(lambda: len(gateway.seen("pop")) > 1)
    t.push("c1", "c2")
    until(lambda: not t.depth())
    t.shut_down(worker)
    equal((t.seen, gateway.seen("ack")), (["ack"], []))


@on_both_kinds
def a_refused_batch_completes_no_job_although_its_error_is_swallowed(t):
    async def handle(jobs):
        if len(jobs) == 2 and jobs[0].attempt == 1:
            jobs[1].fail("bad row")
        with contextlib.suppress(TransactionError):
            async with t.transaction() as connection:
                await result(t.regent.ack_batch(jobs, connection))
            t.seen.extend(job.id for job in jobs)

    t.push("a", "b")
    t.complete(handle, size=2, wait=1, retry_delays=[], lease_seconds=6)
    equal(sorted(t.seen), ["a", "b"])


@trial
def a_partition_is_acknowledged_in_parts(t):
    async def handle(jobs):
        t.seen.append(len(jobs))
        async with t.transaction() as connection:
            await result(t.regent.ack_batch(jobs[:2], connection))
            await result(jobs[2].ack(connection))
            await result(t.regent.ack_batch(jobs[3:4], connection))
        async with t.transaction() as connection:
            await result(t.regent.ack_batch(jobs[4:], connection))

    t.push("a1", "a2", "a3", "a4", "a5")
    t.complete(handle, size=5)
    equal(t.seen, [5])


@trial
def the_ack_of_a_batch_completes_no_earlier_job_that_was_skipped_or_rolled_back(t):
    async def skip(_job, _connection):
        pass

    async def roll_back(job, _connection):
        async with t.transaction(False) as other:
            await result(t.regent.ack_batch([job], other))

    async def roll_back_to_a_savepoint(job, connection):
        await result(connection.execute("SAVEPOINT part"))
        await result(t.regent.ack_batch([job], connection))
        await result(connection.execute("ROLLBACK TO part"))

    async def handle(jobs):
        async with t.transaction() as connection:
            if gaps:
                await gaps.pop()(jobs.pop(0), connection)
            await result(t.regent.ack_batch(jobs, connection))
        t.seen.extend(job.id for job in jobs)

    for partition, gap in zip("abc", (skip, roll_back, roll_back_to_a_savepoint), strict=True):
        gaps, t.seen = [gap], []
        t.push(*(names := [f"{partition}{n}" for n in range(3)]))
        t.complete(handle, size=3, retry_delays=[])
        equal(t.seen, names)


@trial
def the_ack_of_a_batch_accepts_the_jobs_of_a_test_for_the_same_client(t):
    own, other = (make_job, make_async_job) if t.blocking else (make_async_job, make_job)
    t.call(t.regent.ack_batch([own(1), own(2)], None))
    with raises(TypeError, "must be a list of"):
        t.call(t.regent.ack_batch([other(1)], None))
