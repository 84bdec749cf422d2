"""A producer for the asyncio client of release 0.8.0. Never change it."""

import asyncio
import json
import os
from datetime import date, timedelta

import psycopg
from regent_client import AsyncRegent, TransactionError
from regent_client.testing import make_async_job


async def main(shop: str) -> None:
    async with AsyncRegent(os.environ["REGENT_URL"], require_transaction=True, timeout=120) as regent:
        halved, whole, calls, reminders = (regent.queue(f"{shop}-{name}") for name in ("halved", "whole", "calls", "reminders"))
        invoices = regent.queue(f"{shop}-invoices", parse=date.fromisoformat, dump=date.isoformat)
        for queue in (halved, whole):
            await queue.declare(ordered=False, retry_limit=1)
            await queue.push_many(queue.message(n, id=n) for n in (1, 2, 3, 4))
        await calls.declare(ordered=False, max_rate_per_partition="6000/min", dead_letter_retention_seconds="forever")
        await calls.push_many(calls.message(n, partition=name, id=f"{name}-{n}") for name, n in (("ann", 1), ("ann", 2), ("bob", 1)))
        await reminders.push("tomorrow", id="reminder", delay=timedelta(days=1), key=7)

        refusal = None
        async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"], autocommit=True) as connection:
            try:
                await invoices.push(date(2027, 1, 1), partition=42, id="outside", connection=connection)
            except TransactionError as error:
                refusal = error.reason
            async with connection.transaction():
                await invoices.push(date(2028, 2, 29), partition=42, id=0, headers={"X-Customer": 42}, connection=connection)

        delayed, unknown = await reminders.status("reminder"), await reminders.status("unknown")
        printed = {"refusal": refusal, "key": delayed.key, "deliverAt": delayed.deliver_at.timestamp(), "unknown": unknown}
        print(json.dumps({**printed, "isLastAttempt": make_async_job("test", is_last_attempt=True).is_last_attempt}))


asyncio.run(main(os.environ["SHOP"]))
