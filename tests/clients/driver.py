"""Does what a scenario asks with a Python client, and prints events as lines of JSON. driver.ts is its counterpart.

Database drivers are imported where they are used, because most scenarios need none and should start quickly.
"""

import asyncio
import contextlib
import inspect
import json
import os
import re
import signal
import sys
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

from regent_client import AsyncRegent, DeadLetter, Regent, RetryLater

order = json.load(sys.stdin)
blocking = sys.argv[1] == "blocking"
regent = (Regent if blocking else AsyncRegent)(order["urls"], token=lambda: order["token"], timeout=order["timeout"])
queue, next_queue = regent.queue(order["queue"]), regent.queue(order["queue"] + ".next")
database = order["database"]
seen = set()


def emit(event, **fields):
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


async def result(value):
    return await value if inspect.isawaitable(value) else value


def finish(coroutine):
    """Runs a coroutine that never suspends, so that both clients can share the code below."""
    with contextlib.suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("the blocking client suspended")


@contextlib.asynccontextmanager
async def transaction(driver):
    if driver == "psycopg":
        import psycopg

        with psycopg.connect(database) as connection:
            yield connection
    elif driver == "psycopg-async":
        import psycopg

        async with await psycopg.AsyncConnection.connect(database) as connection:
            yield connection
    elif driver == "asyncpg":
        import asyncpg

        async with asyncpg.create_pool(database, min_size=1) as pool, pool.acquire() as connection, connection.transaction():
            yield connection
    elif driver == "sqlalchemy":
        from sqlalchemy import NullPool, create_engine, orm

        with orm.sessionmaker(create_engine(database.replace("postgres:", "postgresql+psycopg:"), poolclass=NullPool)).begin() as session:
            yield session
    elif driver == "sqlalchemy-async":
        from sqlalchemy import NullPool
        from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

        engine = create_async_engine(database.replace("postgres:", "postgresql+asyncpg:"), poolclass=NullPool)
        async with async_sessionmaker(engine).begin() as session:
            yield session
    else:
        from django.conf import settings
        from django.db import connection
        from django.db.transaction import atomic

        url = urllib.parse.urlsplit(database)
        address = {"NAME": url.path[1:], "USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
        if not settings.configured:
            settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **address}})
        with atomic():
            yield connection


async def is_interrupted(job):
    try:
        return job.lease_lost.wait(0.05) if blocking else await asyncio.sleep(0.05, False)
    except asyncio.CancelledError:
        return True


async def fail_in_subtask():
    async def fail():
        raise ValueError("subtask")

    if blocking:
        await fail()
    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


def error_from(spec):
    """A list is a group of errors, and a number the delay of a `RetryLater`."""
    if isinstance(spec, list):
        return ExceptionGroup("subtasks", [error_from(member) for member in spec])
    if spec in ("dead", "error"):
        return DeadLetter("hopeless") if spec == "dead" else ValueError("broken")
    return RetryLater(600, whole_partition=True) if spec == "whole" else RetryLater(float(spec))


async def handle(job):
    gate, fail, act, sql = map(job.data.get, ("gate", "fail", "act", "sql"))
    first = job.id not in seen
    seen.add(job.id)
    fields = {"queue": job.queue, "partition": job.partition, "headers": job.headers, "deadLettersBefore": job.dead_letters_before}
    emit("start", id=job.id, data=job.data, **fields)
    while gate and not os.path.exists(gate):
        if await is_interrupted(job):
            return emit("interrupted", id=job.id)
    if seconds := job.data.get("seconds"):
        await result((time if blocking else asyncio).sleep(seconds))
    if "throttledUntil" in job.data and not os.path.exists(job.data["throttledUntil"]):
        raise RetryLater(600, whole_partition=True)
    if job.attempt <= len(job.data.get("throws", ())):
        raise error_from(job.data["throws"][job.attempt - 1])
    if act == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if act == "later" and first:
        raise RetryLater(0.1)
    if act == "subtask":
        await fail_in_subtask()
    if act == "dead":
        raise DeadLetter("hopeless")
    if act == "forward":
        await result(job.ack_and_push(next_queue.message({}, id="forwarded")))
    if act == "relay":
        plain = next_queue.message({}, id="plain", headers=job.headers)
        await result(job.ack_and_push(plain, next_queue.message({}, id="waits", headers=job.headers, wait_for_earlier=True)))
    if sql:
        async with transaction(sql) as connection:
            name = f"{job.id}-{'first' if first else 'second'}"
            await result(next_queue.push({"text": "'\0é"}, id=name, headers={"by": "sql"}, connection=connection))
            await result(job.ack(connection))
            if first:
                raise ValueError("roll back")
    if fail == "always" or (fail and first):
        raise ValueError("out of paper \0\ud800")
    emit("end", id=job.id)


async def handle_batch(jobs):
    for job in jobs:
        try:
            await handle(job)
        except (RetryLater, ExceptionGroup) as error:
            job.fail(error)


async def push_follow_ups():
    options = {"partition": "w", "wait_for_earlier": True}
    await result(queue.push({}, id="push", **options))
    await result(queue.push_many([queue.message({}, id="many", **options)]))
    await result(queue.push({}, id="delayed", delay=0.01, **options))
    await result(queue.push({}, id="keyed", key="k", delay=0, **options))
    async with transaction(order["sql"]) as connection:
        await result(queue.push({}, id="sql", connection=connection, **options))
    await result(queue.schedule("yearly", "0 0 29 2 *", {}, **options))


def summary(status):
    if status is None:
        return None
    groups = {group.consumer_group: [group.state, group.failures, group.last_error] for group in status.groups}
    return {"id": status.id, "groups": groups, "year": status.deliver_at and status.deliver_at.year, "isStaged": status.is_staged}


def snake_case(options):
    return {re.sub("[A-Z]", r"_\g<0>", name).lower(): value for name, value in options.items()}


async def push_concurrently(items):
    for item in items:
        item["wait_for_earlier"] = item.pop("wait", False)
    if not blocking:
        return await asyncio.gather(*(queue.push(**item) for item in items), return_exceptions=True)
    with ThreadPoolExecutor(8) as threads:
        return [push.exception() or push.result() for push in [threads.submit(queue.push, **item) for item in items]]


async def main(stop=None):
    try:
        if order["command"] == "work":
            options = {"concurrency": order["concurrency"], "lease_seconds": order["lease"], "shutdown_seconds": order["shutdown"]}
            source = regent.namespace(order["namespace"]) if "namespace" in order else queue
            work, run = (source.work_batch, handle_batch) if order.get("size") else (source.work, handle)
            options |= {"size": order["size"], "wait": order.get("wait", 0)} if order.get("size") else {}
            handler = (lambda job: finish(run(job))) if blocking else run
            await result(work(handler, group="g", until_empty=order.get("untilEmpty", False), stop=stop, **options))
        elif order["command"] == "work_on_two":
            handler = (lambda job: finish(handle(job))) if blocking else handle
            await result(regent.work(*(one.worker(handler, group="g", lease_seconds=order["lease"]) for one in (queue, next_queue))))
        elif order["command"] == "status":
            for id, partition in order["jobs"]:
                emit("status", found=summary(await result(queue.status(id, partition=partition))))
        elif order["command"] == "configure":
            for name, options in order["queues"].items():
                await result(regent.queue(name).declare(**snake_case(options)))
        elif order["command"] == "follow_ups":
            await push_follow_ups()
        elif order["command"] == "push":
            for one in await push_concurrently(order["items"]):
                emit("pushed", status=type(one).__name__ if isinstance(one, Exception) else one.status)
        else:
            await result(queue.declare(retry_delay="2s"))
            # The blocking client goes on in a forked child, as under Gunicorn.
            if blocking and os.fork():
                os.wait()
            else:
                for name in ("yearly", "yearly", "dropped"):
                    await result(queue.schedule(name, "0 0 29 2 *", {}, time_zone="Europe/Paris"))
                if blocking:
                    os._exit(0)
            await result(queue.unschedule("dropped"))
            emit("response", body=await result(regent.request("GET", order["path"])))
    except Exception as error:
        emit("error", name=type(error).__name__, message=str(error))
        raise
    finally:
        if not blocking:
            await regent.close()


if __name__ == "__main__":
    (finish if blocking else asyncio.run)(main())
