"""The order within a partition holds when a handler fails, a response is late, or a handler acknowledges only some jobs."""

import math

from bench import TIMEOUT, admin, equal, on_both_kinds, result, trial, until


@trial
def a_late_response_runs_no_job_that_another_worker_has_finished(t):
    def hold(forward):
        response = forward()
        t.seen.append("held")
        t.gate.wait(TIMEOUT)
        return response

    t.push("a1")
    t.gateway().faults["pop"].append(hold)
    t.work(lease_seconds=2)
    until(lambda: t.seen)
    until(lambda: admin.queue(t.name).work(repr, until_empty=True, stop=t.stop) == "empty")
    t.gate.set()
    t.push("a2")
    until(lambda: "a2" in t.seen)
    equal(t.seen, ["held", "a2"])


@trial
def an_ack_that_the_handlers_own_ack_overtakes_is_not_late(t):
    def hold(forward):
        t.gate.wait(TIMEOUT)
        return forward()

    async def handle(job):
        if job.id == "a2":
            async with t.transaction() as connection:
                await result(job.ack(connection))
            t.gate.set()

    gateway = t.gateway()
    gateway.faults["ack"].append(hold)
    t.push("a1", "a2")
    t.drain(handle, concurrency=2, group=t.name)
    (group,) = (one for one in admin.request("GET", "/api/v1/consumer-groups?consumers=true") if one["name"] == t.name)
    probes = [ack.get("probe") for request in gateway.seen("ack") for ack in request.body["acknowledgments"]]
    equal((probes, group["consumers"]["lateAcks"]), ([True], 0))


@on_both_kinds
def the_workers_delays_outrank_those_of_the_queue(t):
    async def handle(job):
        t.seen.append(job.failures)
        assert job.failures

    t.declare(retry_delay="1h")
    t.push("a")
    t.drain(handle, retry_delays=[])
    equal(t.seen, [0, 1])


@trial
def a_failing_job_keeps_its_place_and_is_logged_once_as_an_error(t):
    async def handle(job):
        t.seen.append((job.id, job.is_last_attempt))
        assert job.id != "a1" or job.failures == 6, job.failures

    t.declare(retry_delay_max="10ms")
    t.push("a1", "a2")
    t.complete(handle, retry_delays=[])
    equal((t.seen, t.dead(), list(map(str, t.logged_errors()))), ([("a1", False)] * 7 + [("a2", False)], {}, ["3"]))


@on_both_kinds
def the_workers_retry_limit_outranks_that_of_the_queue(t):
    async def handle(job):
        t.seen.append(job.is_last_attempt)
        assert job.failures == 2

    t.declare(retry_limit=0)
    for name, limit in (("a", 1), ("b", math.inf)):
        t.push(name)
        t.complete(handle, retry_delays=[], retry_limit=limit)
    equal((t.seen, list(t.dead()), t.has_logged("ignores")), ([False, True, False, False, False], ["a"], False))
