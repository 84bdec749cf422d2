from collections.abc import Callable
from itertools import pairwise
from typing import Any

from .._errors import RetryLater
from .._job import BaseJob
from .._log import log
from .._payload import parse
from .lease import Lane
from .options import Plan


class WrongForm(TypeError):
    """The handler or its wrapper does not suit this client. That is no fault of the job, so the worker hands it back and stops."""


class Run:
    """One call of a handler, with a job or a batch. As a context manager, it notes what the handler raises."""

    def __init__(self, plan: Plan, parts: list[tuple[Lane, list[BaseJob[Any]]]], now: float) -> None:
        self._plan, self.parts, self.started_at = plan, parts, now
        self.jobs = [job for _, jobs in parts for job in jobs]
        self.is_interrupted = False
        self._raised: BaseException | None = None
        # The runner sets this.
        self.cancel: Callable[[str], object] | None = None
        for _, jobs in parts:
            for earlier, later in pairwise(jobs):
                earlier._next, later._previous = later, earlier

    def __str__(self) -> str:
        others = f" and {len(self.jobs) - 1} more" if len(self.jobs) > 1 else ""
        return f"job {self.jobs[0].id}{others} of queue {self.jobs[0].queue}"

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, raised: BaseException | None, _traceback: object) -> None:
        self._raised = raised

    def raise_suppressed(self) -> None:
        """A wrapper that logs an error and forgets to raise it again must not complete the job."""
        if self._raised is not None:
            raise self._raised

    def argument(self) -> Any:
        """What the handler receives, or None if no job has a valid payload."""
        valid = []
        for _, jobs in self.parts:
            for job in jobs:
                try:
                    job.data = parse(self._plan.payload, job.data)
                except Exception as error:
                    job.fail(error)
                    break
                valid.append(job)
        return (valid if self._plan.is_batch else valid[0]) if valid else None

    def has_succeeded(self, jobs: list[BaseJob[Any]], raised: BaseException | None) -> bool:
        return raised is None and not self.is_interrupted and all(job.error is None for job in jobs)

    def has_lost_a_lease(self, now: float) -> bool:
        # A handler's own ack ends the lease, which is no loss.
        return any(lane.is_lost(now) and all(job._own_ack == "none" for job in jobs) for lane, jobs in self.parts)

    def interrupt(self, reason: str) -> None:
        if not self.is_interrupted:
            log.warning("%s was interrupted: %s", self, reason)
        self.is_interrupted = True
        if self.cancel:
            self.cancel(reason)

    def log_failures(self, raised: BaseException | None) -> None:
        if self.is_interrupted:
            return
        if raised is not None and not isinstance(raised, RetryLater | WrongForm):
            log.warning("%s failed", str(self), exc_info=raised)
        for job in self.jobs:
            if job.error is not None and not isinstance(job.error, RetryLater):
                log.warning("job %s of queue %s failed", job.id, job.queue, exc_info=job.error)
