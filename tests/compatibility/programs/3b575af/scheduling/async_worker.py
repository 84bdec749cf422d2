"""A worker for the asyncio client of release 0.8.0. It prints each run of a job. Never change it."""

import asyncio
import contextlib
import json
import os

import psycopg
from regent_client import AsyncJob, AsyncRegent, DeadLetter

shop = os.environ["SHOP"]
regent = AsyncRegent(os.environ["REGENT_URL"], timeout=120)
hooks, exports, changes, clicks, reports = (regent.queue(f"{shop}-{name}") for name in ("hooks", "exports", "changes", "clicks", "reports"))


@contextlib.asynccontextmanager
async def printed(*jobs):
    for job in jobs:
        run = {"queue": job.queue, "id": job.id, "data": str(job.data), "headers": dict(job.headers), "failures": job.failures}
        os.write(1, f"{json.dumps({**run, 'deadLettersBefore': job.dead_letters_before})}\n".encode())
    yield


async def succeed(work):
    pass


async def export(job: AsyncJob[str]):
    if job.data == "page":
        raise RuntimeError("unreadable")


async def count(jobs: list[AsyncJob[int]]):
    async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"]) as connection:
        for job in jobs:
            if job.data == 3:
                job.fail(DeadLetter("a robot"))
            else:
                await connection.execute("INSERT INTO clicks VALUES (%s, %s)", [shop, job.data])
                await job.ack(connection)


async def report(job: AsyncJob[str]):
    await asyncio.Event().wait()


async def main():
    await regent.namespace(f"{shop}-mail").work(succeed, around=printed, until_empty=True)
    await clicks.work_batch(count, size=3, wait=1, around=lambda jobs: printed(*jobs), until_empty=True)
    await regent.work(
        hooks.worker(succeed, concurrency=4, max_deliveries=3, around=printed),
        exports.worker(export, concurrency=4, retry_delays=[], around=printed),
        changes.batch_worker(succeed, group="search", newest_only=True, around=lambda jobs: printed(*jobs)),
        reports.worker(report, timeout_seconds=1, around=printed),
        until_empty=True,
    )
    await regent.close()


asyncio.run(main())
