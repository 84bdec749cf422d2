"""A worker for the asyncio client of release 0.8.0. It prints each run of a job. Never change it."""

import asyncio
import collections
import json
import os
from dataclasses import asdict, dataclass

import psycopg
from regent_client import AsyncJob, AsyncRegent, DeadLetter, RetryLater


@dataclass
class Order:
    total: int
    city: str


shop = os.environ["SHOP"]
regent = AsyncRegent([os.environ["REGENT_URL"]])
orders = regent.queue(f"{shop}.orders", Order)
mail, payments, reports, receipts = (regent.queue(f"{shop}.{name}") for name in ("mail", "payments", "reports", "receipts"))
runs = collections.Counter()


async def begin(handler, job):
    """Returns the number of this run."""
    run = {"handler": handler, "id": job.id, "partition": job.partition, "data": job.data, "headers": dict(job.headers)}
    os.write(1, f"{json.dumps({**run, 'attempt': job.attempt, 'createdAt': job.created_at.timestamp()}, default=asdict)}\n".encode())
    runs[handler, job.id] += 1
    return runs[handler, job.id]


async def bill(job: AsyncJob[Order]):
    if await begin("bill", job) == 1 and job.id == "ann-2":
        raise RuntimeError("card declined")
    await job.ack_and_push(receipts.message(job.data.total, partition=job.partition, id=job.id))


async def send(job: AsyncJob[str]):
    run = await begin("send", job)
    if job.data == "broken" or job.data == "flaky" and run == 1:
        raise RuntimeError("mailbox full")
    if job.data == "later" and run <= 2:
        raise RetryLater(0.01)
    if job.data == "invalid":
        raise DeadLetter("no such address")


async def pay(job: AsyncJob[int]):
    run = await begin("pay", job)
    async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"]) as connection:
        await connection.execute("INSERT INTO payments VALUES (%s, %s)", [shop, run])
        await receipts.push(job.data, partition="payments", id=f"payment-{run}", connection=connection)
        await job.ack(connection)
        if run == 1:
            raise RuntimeError("rolled back")


async def report(job: AsyncJob[str]):
    await begin("report", job)
    while not os.path.exists(os.environ["REPORT"]):
        await asyncio.sleep(0.1)


async def main():
    await asyncio.gather(
        orders.work(bill, group="billing", concurrency=2, shutdown_seconds=60),
        orders.work(lambda job: begin("audit", job), group="audit", start="all"),
        orders.work(lambda job: begin("welcome", job), group="latecomers", start="new"),
        mail.work(send, concurrency=4),
        payments.work(pay, group="billing"),
        reports.work(report, group="reports", lease_seconds=24),
    )
    await regent.close()


asyncio.run(main())
