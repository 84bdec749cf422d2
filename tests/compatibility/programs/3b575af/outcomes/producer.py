"""A producer for the blocking client of release 0.8.0. Never change it."""

import json
import os
from datetime import date, timedelta

import psycopg
from regent_client import Regent, TransactionError
from regent_client.testing import make_job

shop = os.environ["SHOP"]
with Regent(os.environ["REGENT_URL"], require_transaction=True, timeout=120) as regent:
    halved, whole, calls, reminders = (regent.queue(f"{shop}-{name}") for name in ("halved", "whole", "calls", "reminders"))
    invoices = regent.queue(f"{shop}-invoices", parse=date.fromisoformat, dump=date.isoformat)
    for queue in (halved, whole):
        queue.declare(ordered=False, retry_limit=1)
        queue.push_many(queue.message(n, id=n) for n in (1, 2, 3, 4))
    calls.declare(ordered=False, max_rate_per_partition="6000/min", dead_letter_retention_seconds="forever")
    calls.push_many(calls.message(n, partition=name, id=f"{name}-{n}") for name, n in (("ann", 1), ("ann", 2), ("bob", 1)))
    reminders.push("tomorrow", id="reminder", delay=timedelta(days=1), key=7)

    refusal = None
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as connection:
        try:
            invoices.push(date(2027, 1, 1), partition=42, id="outside", connection=connection)
        except TransactionError as error:
            refusal = error.reason
        with connection.transaction():
            invoices.push(date(2028, 2, 29), partition=42, id=0, headers={"X-Customer": 42}, connection=connection)

    delayed = reminders.status("reminder")
    printed = {"refusal": refusal, "key": delayed.key, "deliverAt": delayed.deliver_at.timestamp(), "unknown": reminders.status("unknown")}
    print(json.dumps({**printed, "isLastAttempt": make_job("test", is_last_attempt=True).is_last_attempt}))
