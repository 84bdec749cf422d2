"""What a handler sees and the worker logs under each retry limit."""

import math

from bench import equal, on_both_kinds, trial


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
