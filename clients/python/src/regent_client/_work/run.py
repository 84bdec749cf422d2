import logging
import marshal
import math
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import Any

from .._errors import DeadLetter, RetryLater, ungroup
from .._job import BaseJob, Job
from .._log import log
from .._message import encoding_of
from .lease import ERROR, Lane
from .options import Plan

# A job without a retry limit is reported when a default limit would have made it a dead letter.
QUIET_RETRIES = 3


class WrongForm(TypeError):
    """The handler or its wrapper does not suit this client. That is no fault of the job, so the worker hands it back and stops."""


class Run:
    """One call of a handler, with a job or a batch. As a context manager, it notes what the handler raises."""

    def __init__(self, plan: Plan, parts: list[tuple[Lane, list[BaseJob[Any]]]], now: float) -> None:
        self._plan, self.parts, self.started_at = plan, parts, now
        self.jobs = [job for _, jobs in parts for job in jobs]
        # The jobs that the handler has received.
        self.called = self.jobs
        self.is_interrupted = False
        self.timeout: TimeoutError | None = None
        self._raised: BaseException | None = None
        # The runner sets this.
        self.cancel: Callable[[str], object] | None = None
        for _, jobs in parts:
            for earlier, later in pairwise(jobs):
                earlier._next, later._previous = later, earlier
            if ERROR in jobs[-1]._delivery:
                jobs[-1].fail(jobs[-1]._delivery[ERROR])

    def __str__(self) -> str:
        jobs = self.called or self.jobs
        others = f" and {len(jobs) - 1} more" if len(jobs) > 1 else ""
        return f"job {jobs[0].id}{others} of queue {jobs[0].queue}"

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, raised: BaseException | None, _traceback: object) -> None:
        self._raised = raised
        if raised is None and self.timeout:
            # The job has failed although its handler returned, and the wrapper must not record a success.
            raise self.timeout

    def raise_suppressed(self) -> None:
        """A wrapper that logs an error and forgets to raise it again must not complete the job."""
        if self._raised is not None:
            raise self._raised

    def argument(self) -> Any:
        """What the handler receives, or None if no job has a valid payload."""
        called = []
        for _, jobs in self.parts:
            for job in jobs:
                if job.error is None:
                    self._parse(job)
                if job.error is not None:
                    break
                called.append(job)
        self.called = called.copy()
        return (called if self._plan.is_batch else called[0]) if called else None

    def _parse(self, job: BaseJob[Any]) -> None:
        if len(self.jobs) > 1 and self.may_halve(job):
            # Handlers change their payloads, and a half needs the original. This is the quickest way to copy JSON values.
            with suppress(ValueError):
                job.data = marshal.loads(marshal.dumps(job.data))
        try:
            job.data = self._plan.codec.read(job.data, encoding_of(job._delivery.get("headers", {})))
        except Exception as error:
            job.fail(error)

    def may_halve(self, job: BaseJob[Any]) -> bool:
        """A queue without retries wants no job to run twice."""
        return self._plan.halve and self._plan.size > 1 and job._delivery["retryLimit"] > 0

    def is_failure(self, raised: BaseException | None) -> bool:
        return raised is not None and not isinstance(raised, RetryLater | WrongForm) and not self.is_interrupted

    def is_blameless(self, job: BaseJob[Any], raised: BaseException | None) -> bool:
        """Whether another job of the batch may have caused the error."""
        return len(self.called) > 1 and self.is_failure(raised) and not self.timeout and job.error is None and self.may_halve(job)

    def withdraw(self) -> bool:
        """Tells the threads that the handler has left behind to stop, and keeps them and its tasks from acknowledging, unless one has."""
        self.give_up("its batch has failed")
        # This check comes second, because another thread may be about to acknowledge.
        if any(job._ack_call or job._own_ack != "none" for job in self.jobs):
            self.give_up(None)
            return False
        for job in self.jobs:
            if isinstance(job, Job):
                job.lease_lost.set()
        return True

    def give_up(self, reason: str | None) -> None:
        for job in self.jobs:
            job._given_up = reason

    def has_succeeded(self, jobs: list[BaseJob[Any]], raised: BaseException | None) -> bool:
        return raised is None and not self.is_interrupted and all(job.error is None for job in jobs)

    def has_lost_a_lease(self, now: float) -> bool:
        # A handler's own ack ends the lease, which is no loss.
        return any(lane.is_lost(now) and all(job._own_ack == "none" for job in jobs) for lane, jobs in self.parts)

    def interrupt(self, reason: str) -> None:
        if not self.is_interrupted:
            is_error = self.timeout is not None and any(map(is_alarming, self.jobs))
            log.log(level(is_error), "%s was interrupted: %s", str(self), reason, exc_info=self.timeout if is_error else None)
        self.is_interrupted = True
        if self.cancel:
            self.cancel(reason)

    def log_failures(self, raised: BaseException | None) -> None:
        if self.is_interrupted:
            return
        raised = ungroup(raised)
        if self.is_failure(raised):
            blamed = [job for job in self.called if job.error is None and not self.is_blameless(job, raised)]
            is_error = any(is_alarming(job) or isinstance(raised, DeadLetter) for job in blamed)
            log.log(level(is_error), "%s failed", str(self), exc_info=raised)
        for job in self.jobs:
            if job.error is not None and not isinstance(job.error, RetryLater) and ERROR not in job._delivery:
                is_error = is_alarming(job) or isinstance(job.error, DeadLetter)
                log.log(level(is_error), "job %s of queue %s failed", job.id, job.queue, exc_info=job.error)


def is_alarming(job: BaseJob[Any]) -> bool:
    """Whether a failure would make the job a dead letter, or begin its long waits."""
    return job.is_last_attempt or (job.failures == QUIET_RETRIES and job._delivery["retryLimit"] == math.inf)


def level(is_error: bool) -> int:
    """Error trackers report errors, and a failure that will be retried needs no attention."""
    return logging.ERROR if is_error else logging.WARNING
