"""A worker for the blocking client of release 0.8.0. It prints each run of a job. Never change it."""

import collections
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass

import psycopg
from regent_client import DeadLetter, Job, Regent, RetryLater


@dataclass
class Order:
    total: int
    city: str


shop = os.environ["SHOP"]
regent = Regent([os.environ["REGENT_URL"]])
orders = regent.queue(f"{shop}.orders", Order)
mail, payments, reports, receipts = (regent.queue(f"{shop}.{name}") for name in ("mail", "payments", "reports", "receipts"))
runs = collections.Counter()


def begin(handler, job):
    """Returns the number of this run."""
    run = {"handler": handler, "id": job.id, "partition": job.partition, "data": job.data, "headers": dict(job.headers)}
    os.write(1, f"{json.dumps({**run, 'attempt': job.attempt, 'createdAt': job.created_at.timestamp()}, default=asdict)}\n".encode())
    runs[handler, job.id] += 1
    return runs[handler, job.id]


def bill(job: Job[Order]):
    if begin("bill", job) == 1 and job.id == "ann-2":
        raise RuntimeError("card declined")
    job.ack_and_push(receipts.message(job.data.total, partition=job.partition, id=job.id))


def send(job: Job[str]):
    run = begin("send", job)
    if job.data == "broken" or job.data == "flaky" and run == 1:
        raise RuntimeError("mailbox full")
    if job.data == "later" and run <= 2:
        raise RetryLater(0.01)
    if job.data == "invalid":
        raise DeadLetter("no such address")


def pay(job: Job[int]):
    run = begin("pay", job)
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        connection.execute("INSERT INTO payments VALUES (%s, %s)", [shop, run])
        receipts.push(job.data, partition="payments", id=f"payment-{run}", connection=connection)
        job.ack(connection)
        if run == 1:
            raise RuntimeError("rolled back")


def report(job: Job[str]):
    begin("report", job)
    while not os.path.exists(os.environ["REPORT"]):
        if job.lease_lost.wait(0.1):
            return


stop = threading.Event()
with ThreadPoolExecutor(5) as threads:
    others = [
        threads.submit(orders.work, lambda job: begin("audit", job), group="audit", start="all", stop=stop),
        threads.submit(orders.work, lambda job: begin("welcome", job), group="latecomers", start="new", stop=stop),
        threads.submit(mail.work, send, concurrency=4, stop=stop),
        threads.submit(payments.work, pay, group="billing", stop=stop),
        threads.submit(reports.work, report, group="reports", lease_seconds=24, stop=stop),
    ]
    try:
        orders.work(bill, group="billing", concurrency=2, shutdown_seconds=60)
    finally:
        stop.set()
for other in others:
    other.result()
regent.close()
