"""A worker loses no work."""

import contextvars
import os
import sys
import time

import psycopg
from bench import PORT, TIMEOUT, admin, equal, on_both_kinds, raises, result, trial, until
from gateway import respond, send
from regent_client import DeadLetter, TransactionError


@on_both_kinds
def a_retry_waits_and_counts_only_its_own_job(t):
    times = []

    async def handle(job):
        times.extend([time.monotonic()] * (job.id == "a1"))
        t.seen.append(job)
        if job.id == "a1" and len(times) == 1:
            raise OSError("the mail server is down")

    t.push("a1", "a2", "a3")
    t.complete(handle, concurrency=3)
    assert times[1] - times[0] > 1
    equal(sorted((job.id, job.attempt, job.failures) for job in t.seen), [("a1", 1, 0), ("a1", 2, 1), ("a2", 1, 0), ("a3", 1, 0)])


@on_both_kinds
def jobs_with_the_same_id_share_a_batch_and_have_their_own_outcomes(t):
    async def handle(jobs):
        t.seen.append([job.data for job in jobs])
        for job in jobs:
            if job.data == 3:
                job.fail(DeadLetter("hopeless"))

    t.declare(dedup_window_seconds=0)
    for data in (1, 2, 3, 4):
        t.call(t.queue.push(data, id="same"))
    t.complete(handle, size=4, wait=0)
    dead = admin.request("GET", f"/api/v1/dlq?queue={t.name}")["messages"]
    equal((t.seen, [letter["data"] for letter in dead]), ([[1, 2, 3, 4], *[[4]] * t.ordered], [3]))


@on_both_kinds
def a_hung_handler_fails_and_cannot_ack(t):
    async def handle(job):
        if job.id == "a1":
            await t.hang()
            with raises(TransactionError, "time limit"):
                await result(job.ack_and_push())
        await t.note(job)

    t.declare(retry_limit=0)
    t.push("a1", "a2")
    t.work(handle, timeout_seconds=2)
    until(lambda: t.seen == ["a2"] and t.has_logged("abandoned") and "timed out" in t.dead().get("a1", ""))
    t.gate.set()
    until(lambda: t.seen == ["a2", "a1"])


@trial
def too_many_abandoned_handlers_are_logged_while_they_hang(t):
    t.push(*"abcdefghijk")
    worker = t.work(lambda _job: t.hang(), concurrency=10, timeout_seconds=0.2)
    until(lambda: t.has_logged("restart the process"))
    t.gate.set()
    assert "abandoned" in str(worker.exception(TIMEOUT))


@on_both_kinds
def a_hung_transaction_delays_no_other_ack(t):
    async def handle(job):
        if job.id == "a":
            async with t.transaction() as connection:
                await result(job.ack(connection))
                await t.hang()

    t.push("a")
    t.work(handle, timeout_seconds=4, lease_seconds=600)
    until(lambda: t.has_logged("abandoned"))
    t.push("b")
    until(lambda: t.depth() == 1)


@on_both_kinds
def a_job_that_keeps_losing_its_lease_ends(t):
    t.gateway().faults["lease"] += [respond(200, {"success": False})] * 99
    t.push("a")
    t.complete(t.interruption, lease_seconds=1, max_deliveries=5)
    until(lambda: "maxDeliveries" in t.dead().get("a", ""))


@trial
def short_blocking_jobs_run_once(t):
    async def handle(job):
        time.sleep(1)
        await t.note(job)

    t.push(*"abcdefghijkl")
    t.complete(handle, concurrency=12, lease_seconds=10)
    equal(sorted(t.seen), [*"abcdefghijkl"])


@on_both_kinds
def a_worker_waits_for_its_own_handler(t):
    async def handle(job):
        await t.note(job)
        if job.id == "a":
            await t.hang()

    gateway = t.gateway()
    gateway.faults["lease"].append(respond(200, {"success": False}))
    t.push("a")
    t.work(handle, concurrency=3, lease_seconds=4)
    until(lambda: sum(pop.status == 200 for pop in gateway.seen("pop")) >= 2)
    t.push("b")
    until(lambda: "b" in t.seen)
    equal(t.seen.count("a"), 1)
    t.gate.set()
    until(lambda: t.seen.count("a") > 1 and not t.depth())


@on_both_kinds
def an_ack_that_rolled_back_runs_again(t):
    shaky = {"a2", "a4", "b"}

    async def handle(job):
        async with t.transaction(commit=job.id not in shaky) as connection:
            await result(job.ack(connection))
        shaky.discard(job.id)
        await t.note(job)

    t.push("a1", "a2", "a3", "a4", "b")
    t.complete(handle, concurrency=5, lease_seconds=6)
    equal(sorted(t.seen), ["a1", "a2", "a2", "a3", "a4", "a4", "b", "b"])


@on_both_kinds
def an_ack_from_sql_needs_no_id_hash(t):
    async def handle(job):
        async with t.transaction(commit=len(t.seen) > 0) as connection:
            await result(job.ack(connection))
            await t.note(job)

    t.push("a1", "a2", "a3")
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        partitions = "SELECT p.id FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = %s"
        assert connection.execute(f"DELETE FROM queen.log_txns WHERE partition_id IN ({partitions})", [t.name]).rowcount
        connection.execute(f"UPDATE queen.log_partitions SET txns_start = last_offset + 1 WHERE id IN ({partitions})", [t.name])
    t.complete(handle, concurrency=3 if t.ordered else 1, lease_seconds=6)
    equal((sorted(t.seen), t.dead()), (["a1", "a1", "a2", "a3"], {}))


@trial
def an_ack_names_its_offset(t):
    async def handle(job):
        if job.id == "a2":
            await result(job.ack_and_push())

    gateway = t.gateway()
    t.push("a0", "a1", "a2")
    t.complete(handle)
    acks = [ack for one in gateway.seen("ack") for ack in one.body["acknowledgments"]] + gateway.seen("transaction")[0].body["operations"]
    equal([(ack["transactionId"], ack["offset"]) for ack in acks], [("a0", 0), ("a1", 1), ("a2", 2)])


@trial
def a_serialization_failure_names_its_remedy(t):
    async def handle(job):
        async with t.transaction() as connection:
            await result(connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1"))
            admin.request("POST", f"/api/v1/lease/{job._delivery['leaseId']}/extend", {"seconds": 60})
            await result(job.ack(connection))

    t.declare(retry_limit=0)
    t.push("a")
    t.complete(handle)
    assert "READ COMMITTED" in t.dead()["a"], t.dead()


@on_both_kinds
def the_id_survives_replays(t):
    async def handle(job):
        await result(t.regent.queue(f"{t.name}.next").push(1, headers=job.headers))
        t.seen.append(job.id)
        raise DeadLetter("no")

    t.push("a")
    for _ in range(3):
        until(t.depth)
        t.complete(handle)
        admin.request("POST", "/api/v1/dlq/replay", {"queue": t.name})
    equal(t.seen, ["a"] * 3)


@on_both_kinds
def an_unreadable_payload_fails_alone(t):
    t.declare(retry_limit=0)
    t.push("a1")
    for payload in ("[" * 1000 + "]" * 1000, "7" * 5000):
        body = f'{{"items":[{{"queue":"{t.name}","partition":"a","payload":{payload}}}]}}'
        equal(send(PORT, "POST", "/api/v1/push", body, f"Bearer {os.environ['REGENT_TOKEN']}")[0], 201)
    t.push("a2")
    t.complete(concurrency=4)
    # Python parses the deepest payload that the broker accepts only since version 3.12.
    equal(sorted(data for data in t.seen if not isinstance(data, list)), ["a1", "a2"])


@trial
def no_group_is_the_default_group(t):
    for name, options in (("a1", {}), ("a2", {"group": None}), ("a3", {"group": ""})):
        t.push(name)
        t.complete(**options)
    equal(t.seen, ["a1", "a2", "a3"])


@on_both_kinds
def a_job_inherits_no_context(t):
    customer = contextvars.ContextVar("customer", default=None)

    async def handle(job):
        t.seen.append(customer.get())
        customer.set(job.id)

    t.push(*(f"a{n}" for n in range(20)))
    t.complete(handle, concurrency=2)
    equal(t.seen, [None] * 20)


@trial
def a_dead_letter_names_an_exit_and_its_causes(t):
    async def handle(_job):
        try:
            raise ExceptionGroup("x" * 5000, [ValueError("card declined")])
        except ExceptionGroup:
            sys.exit(2)

    t.declare(retry_limit=0)
    t.push("a1", "a2")
    t.complete(handle)
    equal([error.startswith("SystemExit: 2") and error.endswith("card declined") for error in t.dead().values()], [True, True])


@trial
def an_error_that_cannot_be_printed_fails_alone(t):
    class ApiError(Exception):
        def __getattr__(self, name):
            raise KeyError(name)

    async def handle(_job):
        raise ApiError("card declined")

    t.declare(retry_limit=0)
    t.push("a1", "a2")
    t.complete(handle)
    equal(["ApiError" in error for error in t.dead().values()], [True, True])


@trial
def a_handler_of_the_other_form_loses_nothing(t):
    t.declare(retry_limit=0)
    t.push("a")
    with raises(TypeError, "so use it with"):
        t.start(lambda: t.queue.work(t.note if t.blocking else repr, stop=t.stop)).result(TIMEOUT)
    equal((t.depth("ready"), t.dead()), (1, {}))
