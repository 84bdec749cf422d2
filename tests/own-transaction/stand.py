"""A broker with its own PostgreSQL. Whoever imports this goes on in a Python that has the drivers."""

import os
import pathlib
import shutil
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "first-run"))

import broker as brokers
import environment
import pages

PYTHON = environment.python_with("psycopg[binary]==3.3.11", "sqlalchemy==2.1.11")
if pathlib.Path(sys.prefix).resolve() != PYTHON.parents[1].resolve():
    os.execv(PYTHON, [str(PYTHON), "-B", *sys.argv])

import psycopg


class Stand:
    def __init__(self, binary):
        self.run_dir = pathlib.Path(tempfile.mkdtemp(prefix="regent-own-transaction-"))
        self.run_dir.chmod(0o755)  # a broker that runs as root runs PostgreSQL as somebody else
        self.broker = brokers.Broker(environment.broker_binary(binary), self.run_dir)

    def __enter__(self):
        self.broker.start()
        password = (self.broker.data_dir / "postgres.password").read_text().strip()
        self.port = int(self.broker.postmaster()[1])
        self.database = f"postgres://{brokers.ROLE}:{password}@127.0.0.1:{self.port}/{brokers.DATABASE}"
        return self

    def __exit__(self, failure, *_):
        self.broker.stop()
        self.broker.stop_database()
        if not failure:
            shutil.rmtree(self.run_dir)

    def sql(self, text):
        with psycopg.connect(self.database, autocommit=True) as database:
            answer = database.execute(text)
            return answer.fetchall() if answer.description else []
