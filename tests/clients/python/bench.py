"""Lets one trial drive either client. Handlers are written as coroutines, which never suspend with the blocking client."""

import asyncio
import contextlib
import inspect
import logging
import os
import secrets
import subprocess
import sys
import threading
import time
import unittest
import urllib.parse
from concurrent.futures import Future

import psycopg
from gateway import Gateway
from regent_client import AsyncRegent, Regent

TIMEOUT = 90
PORT = urllib.parse.urlsplit(os.environ["REGENT_URL"]).port
admin = Regent(timeout=TIMEOUT)
equal, raises = unittest.TestCase().assertEqual, unittest.TestCase().assertRaisesRegex
logged, errors = [], []


class Log(logging.Handler):
    def emit(self, record):
        logged.append(record.getMessage())
        if record.levelno >= logging.ERROR:
            errors.append(record)


logging.getLogger("regent_client").addHandler(Log())
logging.getLogger("regent_client").setLevel(logging.INFO)


def trial(function):
    function.kinds = (True,)
    return function


def on_both_kinds(function):
    function.kinds = (True, False)
    return function


def until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)


async def result(value):
    return await value if inspect.isawaitable(value) else value


def finish(coroutine):
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the blocking client suspended")


class Bench:
    def __init__(self, blocking, ordered):
        self.blocking, self.ordered, self.name = blocking, ordered, secrets.token_hex(6)
        self.stop, self.gate, self.seen, self._workers = threading.Event(), threading.Event(), [], []
        self.cleanup = contextlib.ExitStack()
        self.connect()
        self.declare(ordered=ordered)

    def connect(self, url=None, **options):
        self.regent = (Regent if self.blocking else AsyncRegent)(url, **{"timeout": TIMEOUT, **options})
        self.queue = self.regent.queue(self.name)

    def gateway(self, **options):
        gateway = Gateway(PORT)
        self.cleanup.callback(gateway.shutdown)
        self.connect(gateway.url, **options)
        return gateway

    def declare(self, **options):
        admin.queue(self.name).declare(**options)

    def push(self, *names):
        """A name is the job's id and payload, and its first letter is the partition."""
        queue = admin.queue(self.name)
        queue.push_many(queue.message(name, id=name, partition=name[0]) for name in names)

    def call(self, value):
        """Each call of the asyncio client gets a new event loop."""
        return (finish if self.blocking else asyncio.run)(result(value))

    def handler(self, function):
        return (lambda job: finish(function(job))) if self.blocking else function

    async def note(self, job):
        self.seen.append(job.data)

    def start(self, work):
        self._workers.append(future := Future())

        def run():
            try:
                future.set_result(self.call(work()))
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future

    def work(self, handler=None, **options):
        method = self.queue.work_batch if "size" in options else self.queue.work
        return self.start(lambda: method(self.handler(handler or self.note), stop=self.stop, **options))

    def drain(self, handler=None, ending="empty", **options):
        equal(self.work(handler, until_empty=True, **options).result(TIMEOUT), ending)

    def complete(self, handler=None, **options):
        worker = self.work(handler, **options)
        until(lambda: worker.done() or not self.depth())
        self.shut_down(worker)

    def shut_down(self, worker):
        self.stop.set()
        worker.result(TIMEOUT)
        self.stop.clear()

    def depth(self, field="pending"):
        return admin.request("GET", f"/api/v1/resources/queues/{self.name}/depth")[field]

    def dead(self):
        return {row["transactionId"]: row["errorMessage"] for row in admin.request("GET", f"/api/v1/dlq?queue={self.name}")["messages"]}

    def has_logged(self, text):
        return any(text in line and self.name in line for line in logged)

    def logged_errors(self):
        """The exception of each error that was logged for this queue."""
        return [record.exc_info and record.exc_info[1] for record in errors if self.name in record.getMessage()]

    async def hang(self):
        """Ignores interruptions until the gate opens."""
        while not self.gate.wait(1 if self.blocking else 0):
            with contextlib.suppress(asyncio.CancelledError):
                await result(self.blocking or asyncio.sleep(0.1))

    async def interruption(self, job):
        with contextlib.suppress(asyncio.CancelledError):
            await result(job.lease_lost.wait() if self.blocking else asyncio.Future())

    @contextlib.asynccontextmanager
    async def transaction(self, commit=True):
        connection = await result((psycopg.Connection if self.blocking else psycopg.AsyncConnection).connect(os.environ["DATABASE_URL"]))
        try:
            yield connection
            await result(connection.commit() if commit else connection.rollback())
        finally:
            await result(connection.close())

    def program(self, text, first="", **variables):
        """Starts a program that is written for asyncio, and has `queue` and `run`."""
        text = f"from regent_client import AsyncRegent\nqueue = AsyncRegent().queue('{self.name}')\n{inspect.cleandoc(text)}"
        if self.blocking:
            text = "run = lambda result: result\n" + text.replace("Async", "").replace("async ", "").replace("await ", "")
        command = [sys.executable, "-uc", f"{first}\nfrom asyncio import run\n{text}"]
        program = self.cleanup.enter_context(subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True))
        watchdog = threading.Timer(TIMEOUT, program.kill)
        watchdog.start()
        self.cleanup.callback(watchdog.cancel)
        self.cleanup.callback(program.kill)
        return program

    def close(self):
        self.stop.set()
        self.gate.set()
        with self.cleanup:
            for worker in self._workers:
                worker.exception(TIMEOUT)
