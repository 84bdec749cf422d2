"""An option works, or the call raises."""

import ssl
import uuid
from datetime import timedelta
from decimal import Decimal

from bench import admin, equal, raises, result, trial
from regent_client import Regent, RequestError
from regent_client.testing import capture_pushes, make_job


def stored(t):
    return admin.request("GET", f"/api/v1/resources/queues/{t.name}")["options"]


@trial
def an_unknown_option_names_the_one_that_was_probably_meant(t):
    before = stored(t)
    for call, names in (
        (t.connect, {"timeout_ms": "timeout, which does not take milliseconds", "cafile": "ssl_context"}),
        (lambda **options: t.queue.push(1, **options), {"countdown": "delay", "job_id": "id", "db": "connection"}),
        (lambda **options: t.queue.schedule("k", "0 0 29 2 *", 1, **options), {"timezone": "time_zone"}),
        (lambda **options: t.queue.worker(t.handler(t.note), **options), {"time_limit": "timeout_seconds"}),
        (lambda **options: make_job(1, **options), {"attempts": "attempt"}),
        (
            lambda **options: t.queue.declare(retry_limit=9, **options),
            {"encrypted": "encryption_enabled", "ttl": "retention_seconds", "max_size": "max_stored_bytes", "retryDelay": "retry_delay"},
        ),
    ):
        for wrong, right in names.items():
            with raises(TypeError, f"unknown option {wrong} .did you mean {right}[?]"):
                t.call(call(**{wrong: 5}))
    with raises(ValueError, "needs a named group"):
        t.queue.worker(t.handler(t.note), start="new")
    with raises(ValueError, "ssl_context has no effect"):
        t.connect(ssl_context=ssl.create_default_context())
    with capture_pushes(t.regent), raises(TypeError, "unknown option ttl"):
        t.call(t.queue.declare(ttl=5))
    with raises(RequestError, "retryBackoff has no effect until you set retryDelay"):
        t.call(t.queue.declare(retry_limit=9, retry_backoff=2))
    equal(stored(t), before)


@trial
def a_message_stays_with_the_destination_of_its_client(t):
    others = ({"url": "http://127.0.0.1:1"}, {"token": "other"}, {"headers": {"x-queen-tenant": str(uuid.uuid4())}})
    foreign = [Regent(**options).queue(t.name).message("lost") for options in others]

    async def handle(job):
        t.seen.append(job.data)
        for message in foreign:
            with raises(ValueError, "another url, token or tenant"):
                await result(t.queue.push_many([message]))
            with raises(ValueError, "another url, token or tenant"):
                await result(job.ack_and_push(message))
        await result(job.ack_and_push(*([admin.queue(t.name).message("next")] if job.data == "a" else [])))

    t.push("a")
    t.drain(handle)
    equal(t.seen, ["a", "next"])


@trial
def a_generator_is_no_handler(t):
    def blocking(job):
        yield job

    async def asynchronous(job):
        yield job

    with raises(TypeError, "is a generator"):
        t.queue.worker(blocking if t.blocking else asynchronous)


@trial
def a_bare_number_does_not_become_milliseconds(t):
    for option, name in (("retry_delay", "retryDelay"), ("retry_delay_max", "retryDelayMax"), ("min_pop_wait_time", "minPopWaitTime")):
        for bare in (60, 0.5, "60", Decimal(60)):
            with raises(ValueError, f"{option}=.* needs a unit; pass '[^']*ms'"):
                t.call(t.queue.declare(**{option: bare}))
        for value, expected in (("6s", 6000), (0, 0), (timedelta(seconds=6), 6000), ("0", 0), ("00:00:06", 6000), (None, 0)):
            t.call(t.queue.declare(**{option: value}))
            equal(stored(t).get(name, 0), expected)


@trial
def a_new_period_turns_retention_on_unless_that_would_activate_another(t):
    def is_on_after(**options):
        t.call(t.queue.declare(**options))
        return stored(t)["retentionEnabled"]

    equal(is_on_after(retention_seconds="7d"), True)
    equal(is_on_after(retention_seconds="8d", retention_enabled=False), False)
    equal(is_on_after(retention_seconds=timedelta(days=8)), False)
    before = stored(t)
    with raises(RequestError, "would also activate the stored retentionSeconds"):
        is_on_after(completed_retention_seconds="1d")
    equal(stored(t), before)
    equal(is_on_after(completed_retention_seconds="1d", retention_seconds="8d"), True)
