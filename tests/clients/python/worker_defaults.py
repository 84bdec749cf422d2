"""What a worker does without `lease_seconds`, `newest_only` or `start`, and what `until_empty` returns."""

from bench import equal, on_both_kinds, raises, trial, until
from gateway import respond
from regent_client import RequestError


@on_both_kinds
def a_lease_time_of_the_queue_applies_unless_the_worker_has_its_own(t):
    gateway = t.gateway()
    t.declare(lease_time="6s")
    for lease_seconds, expected in ((None, 6), (5, 5)):
        t.push(f"a{expected}")
        t.gate.clear()
        worker = t.work(lambda _: t.hang(), lease_seconds=lease_seconds)
        until(lambda expected=expected: {"seconds": expected} in [renewal.body for renewal in gateway.seen("lease")])
        t.gate.set()
        t.shut_down(worker)


@trial
def a_worker_without_newest_only_takes_no_job_of_a_group_that_skips(t):
    t.drain(group="g", newest_only=True)
    t.push("a1", "a2")
    with raises(RequestError, "pass newest_only=True to keep skipping jobs, or use a new group"):
        t.drain(group="g")
    equal((t.seen, t.depth("ready")), ([], 2))


@trial
def a_new_group_on_a_job_queue_with_finished_jobs_states_its_start(t):
    t.call(t.queue.declare(ordered=False))
    t.push("a")
    t.drain()
    with raises(RequestError, "start='all' or start='new'"):
        t.drain(group="g")
    t.drain(group="g", start="all")
    t.drain(group="g")
    equal(t.seen, ["a", "a"])


@trial
def draining_waits_for_arriving_jobs_until_the_timeout(t):
    arriving = respond(200, {"messages": [], "unfinished": "arriving"})
    t.push("a")
    t.gateway().faults["pop"] += [arriving] * 2
    t.drain()
    equal(t.seen, ["a"])
    t.gateway(timeout=2).faults["pop"] += [arriving] * 99
    t.drain(ending="pending")


@trial
def draining_is_pending_beside_a_delayed_job(t):
    t.call(t.queue.push(1, delay=3600))
    t.drain(ending="pending")
