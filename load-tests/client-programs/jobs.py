"""One run of load-tests/clients in Python. Arguments: the system and the number of jobs."""

# The peers are installed only for the benchmark.
# mypy: disable-error-code="import-not-found"

import asyncio
import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import asyncpg
import pgqueuer
import procrastinate
import uvloop
from regent_client import AsyncRegent, Regent

DATABASE = os.environ["DATABASE_URL"]
BATCH, CONCURRENCY = 1000, 24
EMPTY: list[dict[str, int]] = [{}] * BATCH
# Appending is safe in several threads.
handled: list[None] = []


class System(NamedTuple):
    push: Callable[[], Awaitable[object]]
    work: Callable[[], Awaitable[object]]
    is_busy: Callable[[], Awaitable[object]]


async def handle(_job: object = None) -> None:
    handled.append(None)


async def with_regent(blocking: bool) -> System:
    regent = AsyncRegent()
    queue = regent.queue(str(uuid.uuid4()))
    await queue.declare(ordered=False)

    async def is_busy() -> object:
        return (await regent.request("GET", f"/api/v1/resources/queues/{queue.name}/depth"))["pending"]

    if not blocking:
        return System(lambda: queue.push_many(EMPTY), lambda: queue.work(handle, concurrency=CONCURRENCY), is_busy)
    threaded = Regent().queue(queue.name)
    return System(
        lambda: asyncio.to_thread(threaded.push_many, EMPTY),
        lambda: asyncio.to_thread(threaded.work, lambda _: handled.append(None), concurrency=CONCURRENCY),
        is_busy,
    )


async def with_pgqueuer(database: asyncpg.Connection) -> System:
    """As its tuning guide advises for short jobs: asyncpg and large batches. With `balanced`, its jobs are durable and its log is not."""
    for command in (["install", "--durability", "balanced"], ["autovac"]):
        subprocess.run([sys.executable, "-m", "pgqueuer", "--pg-dsn", DATABASE, *command], check=True)
    driver = pgqueuer.AsyncpgDriver(await asyncpg.connect(DATABASE))
    queries, worker = pgqueuer.Queries(driver), pgqueuer.PgQueuer(driver)
    worker.entrypoint("empty")(handle)
    return System(
        lambda: queries.enqueue(["empty"] * BATCH, [None] * BATCH, [0] * BATCH),
        lambda: worker.run(batch_size=BATCH),
        lambda: database.fetchval("SELECT true FROM pgqueuer LIMIT 1"),
    )


async def with_procrastinate(database: asyncpg.Connection) -> System:
    """An asyncio task, deferred in batches. Its worker has no batches to configure."""
    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=DATABASE, max_size=CONCURRENCY))
    task = app.task(name="empty")(handle)
    await app.open_async()
    await app.schema_manager.apply_schema_async()
    return System(
        lambda: task.batch_defer_async(*EMPTY),
        lambda: app.run_worker_async(concurrency=CONCURRENCY),
        lambda: database.fetchval("SELECT true FROM procrastinate_jobs WHERE status <> 'succeeded' LIMIT 1"),
    )


async def main(name: str, jobs: int) -> None:
    database = await asyncpg.connect(DATABASE)
    peers = {"pgqueuer": with_pgqueuer, "procrastinate": with_procrastinate}
    system = await (peers[name](database) if name in peers else with_regent(name == "regent-blocking"))
    began = time.perf_counter()
    for _ in range(jobs // BATCH):
        await system.push()
    push = time.perf_counter() - began
    # Without statistics, PostgreSQL can choose poor plans for a peer's new tables.
    await database.execute("ANALYZE")
    began = time.perf_counter()
    working = asyncio.ensure_future(system.work())
    while len(handled) < jobs or await system.is_busy():
        if working.done():
            raise RuntimeError("the worker has stopped") from working.exception()
        await asyncio.sleep(0.01)
    print(json.dumps({"push": push, "work": time.perf_counter() - began}), flush=True)
    if len(handled) != jobs:
        print(f"{len(handled)} of {jobs} jobs ran", file=sys.stderr)
    os._exit(len(handled) != jobs)


uvloop.run(main(sys.argv[1], int(sys.argv[2])))
