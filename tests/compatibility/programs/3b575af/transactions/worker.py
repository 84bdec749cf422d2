"""A worker for the blocking client of release 0.8.0. It acknowledges each batch in its own transaction. Never change it."""

import os

import psycopg
from regent_client import Job, Regent

shop = os.environ["SHOP"]
regent = Regent(os.environ["REGENT_URL"], timeout=120)


def credit(jobs: list[Job[int]]) -> None:
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
        for job in jobs:
            connection.execute("INSERT INTO clicks VALUES (%s, %s)", [shop, job.data])
        regent.ack_batch(jobs, connection)


regent.queue(f"{shop}-credits").work_batch(credit, group="ledger", size=3, until_empty=True)
regent.close()
