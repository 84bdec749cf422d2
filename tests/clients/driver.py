"""Does what a scenario asks with a Python client, and prints events as lines of JSON. driver.ts is its counterpart.

Database drivers are imported where they are used, because most scenarios need none and should start quickly.
"""

import asyncio
import contextlib
import inspect
import json
import math
import os
import pathlib
import re
import signal
import ssl
import sys
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

from regent_client import AsyncRegent, DeadLetter, Regent, RetryLater

order = json.load(sys.stdin)
blocking = sys.argv[1] == "blocking"
token = pathlib.Path(order["tokenFile"]).read_text if "tokenFile" in order else order["token"] and (lambda: order["token"])
settings = {"headers": order.get("headers"), "spool_ordered": order.get("spoolOrdered", False)}
settings["message_headers"] = lambda: order.get("messageHeaders")
if "ca" in order:
    settings["ssl_context"] = ssl.create_default_context(cafile=order["ca"])
regent = (Regent if blocking else AsyncRegent)(order["urls"], token=token, timeout=order["timeout"], **settings)
queue, next_queue = regent.queue(order["queue"]), regent.queue(order["queue"] + ".next")
database = order["database"]
seen = set()


class RollBack(Exception):
    pass


def emit(event, **fields):
    os.write(1, json.dumps({"event": event, **fields}).encode() + b"\n")


async def result(value):
    return await value if inspect.isawaitable(value) else value


def finish(coroutine):
    """Runs a coroutine that never suspends, so that both clients can share the code below."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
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


async def quiet_transaction(driver, commits, body):
    """Rolls back without telling the worker, unless `commits`."""
    with contextlib.suppress(RollBack):
        async with transaction(driver) as connection:
            if "setup" in order:
                await result(connection.execute(order["setup"]))
            await result(body(connection))
            if not commits:
                raise RollBack


async def call_late(job):
    """Pushes and acknowledges on a connection whose transaction has rolled back."""
    if blocking:
        import psycopg

        connection = psycopg.connect(database, autocommit=True)
    else:
        import asyncpg

        connection = await asyncpg.connect(database)
    await result(connection.execute("BEGIN; ROLLBACK"))
    try:
        await result(queue.push({}, id="late", connection=connection))
    except Exception:
        emit("refused", id=job.id)
    try:
        await result(job.ack(connection))
    finally:
        await result(connection.close())


async def wait_for_file(path):
    while path and not os.path.exists(path):
        await result((time if blocking else asyncio).sleep(0.02))


async def is_interrupted(job):
    try:
        await result((time if blocking else asyncio).sleep(0.05))
        return blocking and job.lease_lost.is_set()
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
    if spec == "dead":
        return DeadLetter("hopeless")
    if spec == "error":
        error = ValueError("broken")
        error.__cause__ = ValueError("card declined")
        return error
    return RetryLater(600, whole_partition=True) if spec == "whole" else RetryLater(float(spec))


async def handle(job):
    gate, fail, act, sql, ack = map(job.data.get, ("gate", "fail", "act", "sql", "ack"))
    first = job.id not in seen
    seen.add(job.id)
    fields = {"queue": job.queue, "partition": job.partition, "headers": job.headers, "deadLettersBefore": job.dead_letters_before}
    fields |= {"group": order.get("group"), "attempt": job.attempt, "failures": job.failures, "isLastAttempt": job.is_last_attempt}
    emit("start", id=job.id, data=job.data, **fields)
    while gate and not os.path.exists(gate):
        if await is_interrupted(job) and not job.data.get("deaf"):
            return emit("interrupted", id=job.id)
    if seconds := job.data.get("seconds"):
        await result((time if blocking else asyncio).sleep(seconds))
    if "throttledUntil" in job.data and not os.path.exists(job.data["throttledUntil"]):
        raise RetryLater(600, whole_partition=True)
    if "failsUntil" in job.data and not os.path.exists(job.data["failsUntil"]):
        raise ValueError("broken")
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
    if ack == "late" and first:
        await call_late(job)
    if ack == "late, ignored" and first:
        with contextlib.suppress(Exception):
            await call_late(job)
        return
    if sql and ack:
        commits = not first or ack != "rollback"
        await quiet_transaction(sql, commits, job.ack)
        if not commits:
            return
        emit("committed", id=job.id)
        if ack == "throw":
            raise ValueError("after the commit")
    elif sql:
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
        except Exception as error:
            job.fail(error)


async def handle_whole(jobs):
    """Treats the batch as one piece of work, which fails or commits as a whole."""
    emit("batch", ids=[job.id for job in jobs])
    if any(job.data.get("act") == "dead" for job in jobs):
        raise DeadLetter("hopeless")
    alone = [job for job in jobs if job.data.get("ack") == "alone" and job.id not in seen]
    seen.update(job.id for job in jobs)
    if alone:
        return await quiet_transaction(order["sql"], True, lambda connection: regent.ack_batch(alone, connection))
    commits = not any(job.data.get("ack") == "rollback" and job.attempt == 1 for job in jobs)
    if "sql" in order:
        await quiet_transaction(order["sql"], commits, lambda connection: regent.ack_batch(jobs, connection))
    for job in jobs if commits else ():
        emit("end", id=job.id)


async def relay(job):
    """Reports a payload of any type, and passes it on."""
    content = {"bytes": job.data.hex()} if isinstance(job.data, bytes) else {"row": str(job.data["row"])}
    emit("received", id=job.id, headers=job.headers, content=content)
    await result(job.ack_and_push(next_queue.message(job.data, id=job.id, headers=job.headers)))


def as_handler(run):
    return (lambda work: finish(run(work))) if blocking else run


async def work(stop):
    options = {"concurrency": order["concurrency"], "lease_seconds": order["lease"], "shutdown_seconds": order["shutdown"]}
    options |= snake_case({name: order[name] for name in ("where", "start", "untilEmpty", "retryDelays", "maxDeliveries") if name in order})
    if (limit := order.get("retryLimit")) is not None:
        options["retry_limit"] = math.inf if limit == "unlimited" else limit
    options |= {"group": order.get("group", "g") or None, "stop": stop}
    source = regent.namespace(order["namespace"]) if "namespace" in order else queue
    if not order.get("size"):
        return await result(source.work(as_handler(handle), **options))
    handler = as_handler(handle_whole if order.get("whole") else handle_batch)
    return await result(source.work_batch(handler, size=order["size"], wait=order.get("wait", 0), **options))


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


async def push_item(item):
    data = bytes.fromhex(item["bytes"]) if "bytes" in item else {"row": int(item["row"])} if "row" in item else item["data"]
    options = {name: item[name] for name in ("id", "partition", "headers", "delay", "key") if name in item}
    options["wait_for_earlier"] = item.get("wait", False)
    if "after" in item:
        emit("pushing", id=item["id"])
    try:
        if item.get("way") == "schedule":
            await result(queue.schedule("yearly", "0 0 29 2 *", data))
            return {"status": "queued"}
        if item.get("way") == "sql":
            await quiet_transaction(order["sql"], "setup" not in order, lambda tx: queue.push(data, connection=tx, **options))
            return {"status": "staged"}
        return {"status": (await result(queue.push(data, **options))).status}
    except Exception as error:
        return {"status": type(error).__name__, "message": str(error)}


async def push_concurrently(items):
    pushes = []
    with ThreadPoolExecutor(8) as threads:
        for item in items:
            await wait_for_file(item.get("after"))
            pushes.append(threads.submit(finish, push_item(item)) if blocking else asyncio.create_task(push_item(item)))
    return [push.result() if blocking else await push for push in pushes]


async def main(stop=None):
    try:
        if order["command"] == "work":
            reason = await work(stop)
            if order.get("untilEmpty"):
                emit("drained", reason=reason)
        elif order["command"] == "relay":
            await result(queue.work(as_handler(relay), group="g", concurrency=10))
        elif order["command"] == "work_on_two":
            handler = as_handler(handle)
            await result(regent.work(*(one.worker(handler, group="g", lease_seconds=order["lease"]) for one in (queue, next_queue))))
        elif order["command"] == "status":
            for id, partition in order["jobs"]:
                emit("status", found=summary(await result(queue.status(id, partition=partition))))
        elif order["command"] == "configure":
            for name, options in order["queues"].items():
                await result(regent.queue(name).declare(**snake_case(options)))
        elif order["command"] == "set_filter":
            emit("filter", changed=await result(queue.set_filter("g", order["where"])))
        elif order["command"] == "follow_ups":
            await push_follow_ups()
        elif order["command"] == "push":
            for outcome in await push_concurrently(order["items"]):
                emit("pushed", **outcome)
            await wait_for_file(order.get("until"))
        else:
            await result(queue.declare(retry_delay="2s", keep_last_message=True))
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
        details = {name: getattr(error, name, None) for name in ("permission", "where")}
        emit("error", name=type(error).__name__, message=str(error), **details)
        raise
    finally:
        if not blocking:
            await regent.close()


if __name__ == "__main__":
    (finish if blocking else asyncio.run)(main())
