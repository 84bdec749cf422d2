"""A producer for the asyncio client of release 0.8.0. Never change it."""

import asyncio
import json
import os
from datetime import UTC, datetime, timedelta

import psycopg
from regent_client import AsyncRegent
from regent_client.testing import capture_pushes, make_async_job


async def main(shop):
    async with AsyncRegent(os.environ["REGENT_URL"], message_headers=lambda: {"trace": shop}, timeout=120) as regent:
        names = "mail.urgent", "mail.bulk", "hooks", "exports", "changes", "clicks", "reports", "reminders"
        urgent, bulk, hooks, exports, changes, clicks, reports, reminders = (regent.queue(f"{shop}-{name}") for name in names)
        await bulk.declare(ordered=False)
        await urgent.declare(ordered=False, priority=10)
        await hooks.declare(ordered=False, max_concurrency_per_partition=2, max_rate_per_partition=0.001)
        await exports.declare(ordered=False, retry_limit=1)
        await reports.declare(retry_limit=0)

        await bulk.push("newsletter", id="newsletter")
        await urgent.push("reset", id="reset")
        await hooks.push_many(hooks.message(n, partition=name, id=f"{name}-{n}") for name, n in (("ann", 1), ("ann", 2), ("bob", 1)))
        await changes.push(1, partition="product", id="older")
        await changes.push(2**63 - 1, partition="product", id="newest")
        await clicks.push_many(clicks.message(n, id=f"click-{n}") for n in (1, 2, 3))
        await reports.push("endless", id="endless")

        for key in ("trial", "dropped", "dropped-in-sql"):
            await reminders.push("tomorrow", delay=timedelta(days=1), key=key)
        await reminders.push("next month", id="replacement", run_at=datetime.now(UTC) + timedelta(days=30), key="trial")
        await reminders.cancel("dropped")
        await reminders.schedule("yearly", "0 0 29 2 *", "summary", wait_for_earlier=True)

        async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"]) as connection:
            await reminders.cancel("dropped-in-sql", connection=connection)
            await exports.push("page", partition="run", id="page", connection=connection)
            await exports.push("zip", partition="run", id="zip", wait_for_earlier=True, connection=connection)

        with capture_pushes(regent) as pushes:
            job = make_async_job("attempt", attempt=2, partition="ann")
            await job.ack_and_push(reminders.message(f"{job.data} {job.attempt}", partition=job.partition, wait_for_earlier=True))
            await reminders.cancel("trial")
        pushed = [{"queue": p.queue, "data": p.data, "partition": p.partition, "waitForEarlier": p.wait_for_earlier} for p in pushes]
        print(json.dumps({"pushed": pushed, "cancelled": pushes.cancelled}))


asyncio.run(main(os.environ["SHOP"]))
