"""A worker for the blocking client of release 0.8.0. It prints how its jobs have ended. Never change it."""

import json
import os
import threading
from datetime import date

from django.conf import settings
from regent_client import DeadLetter, Job, JobStatus, Regent, RetryLater
from regent_client.django import job_scope

settings.configure()
shop = os.environ["SHOP"]
regent = Regent(os.environ["REGENT_URL"], timeout=120)
halved, whole, calls = (regent.queue(f"{shop}-{name}") for name in ("halved", "whole", "calls"))
invoices = regent.queue(f"{shop}-invoices", parse=date.fromisoformat, dump=date.isoformat)
stop = threading.Event()
last_attempts, called, billed = [], [], []


def insert(jobs: list[Job[int]]) -> None:
    if any(job.data == 3 for job in jobs):
        if len(jobs) == 1:
            last_attempts.append(jobs[0].is_last_attempt)
        raise RuntimeError("bad row")


def refuse(jobs: list[Job[int]]) -> None:
    if any(job.data == 3 for job in jobs):
        raise DeadLetter("bad batch")


def call(job: Job[int]) -> None:
    called.append(job.id)
    if job.partition == "ann":
        raise RetryLater(3600, whole_partition=True)


def bill(job: Job[date]) -> None:
    billed.append({"id": job.id, "partition": job.partition, "headers": dict(job.headers), "year": job.data.year})
    stop.set()


def outcome(status: JobStatus) -> list[object]:
    (group,) = status.groups
    return [group.state, group.last_error, group.waits_for]


ends = [
    halved.work_batch(insert, size=4, wait=5, retry_delays=[], until_empty=True),
    whole.work_batch(refuse, size=4, wait=5, halve=False, until_empty=True),
    calls.work(call, until_empty=True),
    invoices.work(bill, around=job_scope, stop=stop),
]
outcomes = {name: [outcome(queue.status(n)) for n in (1, 2, 3, 4)] for name, queue in (("halved", halved), ("whole", whole))}
outcomes["calls"] = [outcome(calls.status(name, partition=name[:3])) for name in ("ann-2", "bob-1")]
print(json.dumps({"ends": ends, "outcomes": outcomes, "lastAttempts": last_attempts, "called": called, "billed": billed}))
regent.close()
