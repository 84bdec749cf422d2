"""Acknowledges several jobs with one statement, under the rules of `job.ack`."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from . import _sql
from ._api import Steps
from ._clock import monotonic
from ._job import AsyncJob, BaseJob, Job
from ._receipts import Receipts


def ack_batch(jobs: Iterable[Job[Any]], connection: object, receipts: Receipts, run: Callable[[Steps[None]], None]) -> None:
    if (ack := BatchAck(jobs, Job)).jobs:
        with ack.running():
            run(ack.begin())
            statement, since = ack.statement(), monotonic()
            while (result := receipts.run(statement, connection)) == _sql.UNDECIDED:
                run(ack.await_commit(since))
            ack.end(statement, result)


async def ack_batch_async(
    jobs: Iterable[AsyncJob[Any]], connection: object, receipts: Receipts, run: Callable[[Steps[None]], Awaitable[None]]
) -> None:
    if (ack := BatchAck(jobs, AsyncJob)).jobs:
        with ack.running():
            await run(ack.begin())
            statement, since = ack.statement(), monotonic()
            while (result := await receipts.run_async(statement, connection)) == _sql.UNDECIDED:
                await run(ack.await_commit(since))
            ack.end(statement, result)


class BatchAck:
    def __init__(self, jobs: Iterable[BaseJob[Any]], kind: type[BaseJob[Any]]) -> None:
        given = dict.fromkeys(jobs)
        if not all(isinstance(job, kind) for job in given):
            raise TypeError(f"the first argument of ack_batch must be a list of {kind.__name__}, as a handler of this client receives it")
        # A job that a test has made has no lease.
        self.jobs = [job for job in given if "leaseId" in job._delivery]
        # The jobs whose previous job must have been acknowledged by another call, and those that leave their next job to one.
        self._resuming = [job for job in self.jobs if job._previous and job._previous not in given]
        self._followed = [job for job in self.jobs if job._next and job._next not in given]

    @contextmanager
    def running(self) -> Iterator[None]:
        # Whatever goes wrong, the handler must not complete these jobs by catching the error and returning.
        for job in self.jobs:
            job._ack_call, job._own_ack = "running", "done" if job._own_ack == "done" else "sql"
        try:
            yield
        except BaseException:
            for job in self.jobs:
                job._ack_call = None
            raise
        for job in self.jobs:
            job._ack_call = "returned"

    def begin(self) -> Steps[None]:
        for job in self._resuming:
            yield from job._begin_ack("sql")
        for job in self.jobs:
            if job._given_up or job._follows_failure or job.error is not None:
                job._refuse_ack()

    def statement(self) -> _sql.Statement:
        earlier = [(previous._delivery, previous._transaction) for job in self._resuming if (previous := job._previous)]
        return _sql.ack_batch([job._delivery for job in self.jobs], earlier, [job._delivery for job in self._followed])

    def await_commit(self, since: float) -> Steps[None]:
        return self._resuming[0]._await_commit(since)

    def end(self, statement: _sql.Statement, result: str) -> None:
        for job in (*self._resuming, *self._followed):
            job._end_sql_ack(statement, result)
