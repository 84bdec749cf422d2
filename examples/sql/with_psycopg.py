import json
import os
import urllib.request
import uuid
from typing import Any

import psycopg

database = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
orders = os.environ["REGENT_URL"] + "/api/v1/pop/queue/orders?consumerGroup=payments&subscriptionMode=all&wait=true&timeout=2000"


def place(order: str, customer: str, total: int) -> None:
    message = json.dumps({"customer": customer, "total": total})
    with database.transaction():
        database.execute("INSERT INTO orders VALUES (%s, %s, %s)", (order, customer, total))
        database.execute("SELECT queen.push('orders', %s, %s, transaction_id => %s)", (customer, message, order))


def pay(batch: Any) -> None:
    with database.transaction():
        for order in (message["data"] for message in batch["messages"]):
            database.execute(
                "INSERT INTO accounts AS a VALUES (%s, - %s::int) "
                "ON CONFLICT (customer) DO UPDATE SET balance = a.balance + excluded.balance",
                (order["customer"], order["total"]),
            )
        database.execute("SELECT queen.ack(%s)", (batch["leaseId"],))


place(str(uuid.uuid4()), "ann", 1999)
while (response := urllib.request.urlopen(orders)).status == 200:
    pay(json.load(response))
