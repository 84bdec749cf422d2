"""A producer for the blocking client of release 0.8.0. Never change it."""

import os

import psycopg
from regent_client import Regent

with Regent(os.environ["REGENT_URL"], timeout=120) as regent:
    credits = regent.queue(f"{os.environ['SHOP']}-credits")
    credits.declare(retry_limit=5)
    credits.push_many(credits.message(n, partition=f"p{n % 2}", id=n) for n in (1, 2, 3, 4))
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        credits.push(5, partition="p1", id=5, connection=connection)
        connection.commit()
        credits.push(6, partition="p0", id=6, connection=connection)
        connection.rollback()
