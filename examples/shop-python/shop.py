"""The shop's table, queues and jobs."""

import os
from dataclasses import dataclass
from datetime import timedelta

from regent_client import Job, Regent
from sqlalchemy import create_engine, func, make_url, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker
from tracing import trace_headers


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "shop_orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    email: Mapped[str]
    cents: Mapped[int]
    paid: Mapped[bool] = mapped_column(default=False)


@dataclass
class Placed:
    cents: int


@dataclass
class Mail:
    to: str
    subject: str


engine = create_engine(make_url(os.environ.get("DATABASE_URL", "postgresql://")).set(drivername="postgresql+psycopg"), pool_pre_ping=True)
database = sessionmaker(engine)
regent = Regent(message_headers=trace_headers)
orders, mail, reports = regent.queue("shop.orders", Placed), regent.queue("shop.mail", Mail), regent.queue("shop.reports")


def place(id: str, email: str, cents: int) -> None:
    with database.begin() as session:
        session.add(Order(id=id, email=email, cents=cents))
        orders.push(Placed(cents), id=id, partition=email, connection=session)
        mail.push(Mail(email, f"Order {id} is still unpaid"), key=f"unpaid/{id}", delay=timedelta(days=1), connection=session)


def bill(job: Job[Placed]) -> None:
    with database.begin() as session:
        order = session.get_one(Order, job.id)
        order.paid = True
        mail.cancel(f"unpaid/{order.id}", connection=session)
        mail.push(Mail(order.email, f"Receipt for order {order.id}"), connection=session)
        job.ack(session)


def count_sales(jobs: list[Job[Placed]]) -> None:
    print(f"analytics: {sum(job.data.cents for job in jobs)} cents in new orders")


def send(job: Job[Mail]) -> None:
    print(f"mail to {job.data.to}: {job.data.subject}")


def report(_job: Job[None]) -> None:
    with database() as session:
        revenue = session.scalar(select(func.sum(Order.cents)).where(Order.paid)) or 0
    mail.push(Mail("owner@example.com", f"Revenue so far: {revenue} cents"))
