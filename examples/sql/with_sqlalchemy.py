import json
import os
import urllib.request
import uuid
from typing import Any

from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

engine = create_engine(os.environ["DATABASE_URL"].replace("postgres://", "postgresql+psycopg://"))
orders = os.environ["REGENT_URL"] + "/api/v1/pop/queue/orders?consumerGroup=payments&subscriptionMode=all&wait=true&timeout=2000"


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    customer: Mapped[str]
    total: Mapped[int]


class Account(Base):
    __tablename__ = "accounts"
    customer: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


with Session(engine) as session, session.begin():
    order: dict[str, Any] = {"id": str(uuid.uuid4()), "customer": "bob", "total": 250}
    session.add(Order(**order))
    session.execute(select(func.queen.push("orders", order["customer"], json.dumps(order), order["id"])))

while (response := urllib.request.urlopen(orders)).status == 200:
    batch = json.load(response)
    with Session(engine) as session, session.begin():
        for order in (message["data"] for message in batch["messages"]):
            account = session.get(Account, order["customer"], with_for_update=True) or Account(customer=order["customer"], balance=0)
            account.balance -= order["total"]
            session.add(account)
        session.execute(select(func.queen.ack(batch["leaseId"])))
