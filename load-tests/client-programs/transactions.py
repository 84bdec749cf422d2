"""One run of `load-tests/clients --in-transactions` in Python. It has the arguments and the output of transactions.mjs."""

# The peers are installed only for the benchmark.
# mypy: disable-error-code="import-not-found"

import asyncio
import functools
import json
import os
import statistics
import subprocess
import sys
import uuid
from collections.abc import Awaitable, Callable
from time import perf_counter
from typing import NamedTuple

import asyncpg
import pgqueuer
import procrastinate
import psycopg
import uvloop
from regent_client import AsyncJob, AsyncRegent

DATABASE = os.environ["DATABASE_URL"]
BATCH, CONCURRENCY, PRODUCERS_AT_FULL_LOAD = 1000, 24, 8
Handler = Callable[[float], Awaitable[None]]


class System(NamedTuple):
    """The workers have the settings of jobs.py. The application uses psycopg, because Procrastinate needs that driver."""

    push: Callable[[psycopg.AsyncConnection, float], Awaitable[object]]
    work: Callable[[], Awaitable[object]]
    is_busy: Callable[[], Awaitable[object]]


async def with_regent(_database: asyncpg.Pool, handle: Handler) -> System:
    regent = AsyncRegent()
    queue = regent.queue(str(uuid.uuid4()))
    await queue.declare(ordered=False)

    async def run(job: AsyncJob[float]) -> None:
        await handle(job.data)

    async def is_busy() -> object:
        return (await regent.request("GET", f"/api/v1/resources/queues/{queue.name}/depth"))["pending"]

    return System(lambda connection, at: queue.push(at, connection=connection), lambda: queue.work(run, concurrency=CONCURRENCY), is_busy)


async def with_pgqueuer(database: asyncpg.Pool, handle: Handler) -> System:
    async def run(job: pgqueuer.Job) -> None:
        await handle(float(job.payload))

    for command in (["install", "--durability", "balanced"], ["autovac"]):
        subprocess.run([sys.executable, "-m", "pgqueuer", "--pg-dsn", DATABASE, *command], stdout=sys.stderr, check=True)
    worker = pgqueuer.PgQueuer(pgqueuer.AsyncpgDriver(await asyncpg.connect(DATABASE)))
    worker.entrypoint("jobs")(run)
    queries_on = functools.cache(pgqueuer.Queries.from_psycopg_connection)
    return System(
        lambda connection, at: queries_on(connection).enqueue("jobs", str(at).encode()),
        lambda: worker.run(batch_size=BATCH),
        lambda: database.fetchval("SELECT true FROM pgqueuer LIMIT 1"),
    )


async def with_procrastinate(database: asyncpg.Pool, handle: Handler) -> System:
    async def run(at: float) -> None:
        await handle(at)

    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=DATABASE, max_size=CONCURRENCY))
    task = app.task(name="jobs")(run)
    await app.open_async()
    await app.schema_manager.apply_schema_async()
    return System(
        lambda connection, at: task.configure(connection=connection).defer_async(at=at),
        lambda: app.run_worker_async(concurrency=CONCURRENCY),
        lambda: database.fetchval("SELECT true FROM procrastinate_jobs WHERE status <> 'succeeded' LIMIT 1"),
    )


async def produce(system: System, connection: psycopg.AsyncConnection, rate: float, until: float) -> int:
    """Returns the number of jobs that it has pushed."""
    began, pushed = perf_counter(), 0
    while perf_counter() < until:
        async with connection.transaction():
            await connection.execute("INSERT INTO orders VALUES (1)")
            await system.push(connection, perf_counter())
        pushed += 1
        if rate:
            await asyncio.sleep(began + pushed / rate - perf_counter())
    return pushed


async def main(name: str, rate: float, *phases: float) -> None:
    database = await asyncpg.create_pool(DATABASE, max_size=10)
    delays: list[float] = []

    async def handle(at: float) -> None:
        delay = perf_counter() - at
        await database.execute("INSERT INTO done VALUES ($1)", 1)
        delays.append(delay)

    await database.execute("DROP TABLE IF EXISTS orders, done; CREATE TABLE orders (n int); CREATE TABLE done (n int)")
    systems = {"regent-asyncio": with_regent, "pgqueuer": with_pgqueuer, "procrastinate": with_procrastinate}
    system = await systems[name](database, handle)
    working = asyncio.ensure_future(system.work())
    producers = 1 if rate else PRODUCERS_AT_FULL_LOAD
    connections = [await psycopg.AsyncConnection.connect(DATABASE, autocommit=True) for _ in range(producers)]
    for phase, seconds in enumerate(phases):
        began = perf_counter()
        jobs = sum(await asyncio.gather(*(produce(system, connection, rate, began + seconds) for connection in connections)))
        while len(delays) < jobs or await system.is_busy():
            if working.done():
                raise RuntimeError("the worker has stopped") from working.exception()
            await asyncio.sleep(0.01)
        if len(delays) != jobs:
            raise RuntimeError(f"{len(delays)} of {jobs} jobs ran")
        result = {"jobs": jobs, "seconds": perf_counter() - began, "delay_ms": statistics.median(delays) * 1000}
        if phase == 0:
            # Without statistics, PostgreSQL can choose poor plans for a peer's new tables.
            await database.execute("ANALYZE")
        delays.clear()
        print(json.dumps(result), flush=True)
    await working


uvloop.run(main(sys.argv[1], *map(float, sys.argv[2:])))
