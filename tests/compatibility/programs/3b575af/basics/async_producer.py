"""A producer for the asyncio client of release 0.8.0. Never change it."""

import asyncio
import json
import os
from dataclasses import dataclass
from datetime import timedelta

import psycopg
from regent_client import AsyncRegent, RequestError


@dataclass
class Order:
    total: int
    city: str


async def main(shop):
    async with AsyncRegent(os.environ["REGENT_URL"], token=lambda: "unused", headers={"x-shop": shop}, timeout=120) as regent:
        orders = regent.queue(f"{shop}.orders", Order)
        mail, payments, reports = (regent.queue(f"{shop}.{name}") for name in ("mail", "payments", "reports"))
        await orders.declare(retry_delay="10ms")
        await mail.declare(ordered=False, retry_limit=1, retry_delay=timedelta(milliseconds=10))
        await mail.declare(retry_backoff=2)
        await payments.declare(ordered=False, retry_delay="10ms")

        results = await orders.push_many(
            orders.message(Order(n, "Köln"), partition=name, id=f"{name}-{n}", headers={"type": "order"})
            for name in ("ann", "bob")
            for n in (1, 2, 3)
        )
        results.append(await orders.push(Order(1, "Köln"), partition="ann", id="ann-1"))
        results += await mail.push_many(mail.message(name, id=name) for name in ("flaky", "broken", "later", "invalid"))
        results.append(await mail.push("delayed", id="delayed", delay=0.2))
        generated = (await reports.push("slow")).id

        async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"]) as connection:
            await payments.push(1, id="rolled-back", connection=connection)
            await connection.rollback()
            results.append(await payments.push(2, id="committed", partition="ann", headers={"by": "sql"}, connection=connection))

        for name in ("yearly", "dropped"):
            await reports.schedule(name, "0 0 29 2 *", "report", time_zone="Europe/Paris", partition="ann", headers={"by": "cron"})
        await reports.unschedule("dropped")

        refusal = None
        try:
            await mail.declare(lease_time="soon")
        except RequestError as error:
            refusal = error.status

        options = (await regent.request("GET", f"/api/v1/resources/queues/{mail.name}"))["options"]
        pushes = [[result.id, result.status] for result in results]
        print(json.dumps({"pushes": pushes, "generatedId": generated, "refusal": refusal, "options": options}))


asyncio.run(main(os.environ["SHOP"]))
