"""A producer for the blocking client of release 0.8.0. Never change it."""

import json
import os
from dataclasses import dataclass
from datetime import timedelta

import psycopg
from regent_client import Regent, RequestError


@dataclass
class Order:
    total: int
    city: str


shop = os.environ["SHOP"]
with Regent(os.environ["REGENT_URL"], token=lambda: "unused", headers={"x-shop": shop}, timeout=120) as regent:
    orders = regent.queue(f"{shop}.orders", Order)
    mail, payments, reports = (regent.queue(f"{shop}.{name}") for name in ("mail", "payments", "reports"))
    orders.declare(retry_delay="10ms")
    mail.declare(ordered=False, retry_limit=1, retry_delay=timedelta(milliseconds=10))
    mail.declare(retry_backoff=2)
    payments.declare(ordered=False, retry_delay="10ms")

    results = orders.push_many(
        orders.message(Order(n, "Köln"), partition=name, id=f"{name}-{n}", headers={"type": "order"})
        for name in ("ann", "bob")
        for n in (1, 2, 3)
    )
    results.append(orders.push(Order(1, "Köln"), partition="ann", id="ann-1"))
    results += mail.push_many(mail.message(name, id=name) for name in ("flaky", "broken", "later", "invalid"))
    results.append(mail.push("delayed", id="delayed", delay=0.2))
    generated = reports.push("slow").id

    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        payments.push(1, id="rolled-back", connection=connection)
        connection.rollback()
        results.append(payments.push(2, id="committed", partition="ann", headers={"by": "sql"}, connection=connection))

    for name in ("yearly", "dropped"):
        reports.schedule(name, "0 0 29 2 *", "report", time_zone="Europe/Paris", partition="ann", headers={"by": "cron"})
    reports.unschedule("dropped")

    refusal = None
    try:
        mail.declare(lease_time="soon")
    except RequestError as error:
        refusal = error.status

    options = regent.request("GET", f"/api/v1/resources/queues/{mail.name}")["options"]
    pushes = [[result.id, result.status] for result in results]
    print(json.dumps({"pushes": pushes, "generatedId": generated, "refusal": refusal, "options": options}))
