"""Runs the task that a job names."""

import asyncio
import inspect
import os
import socket
import traceback
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Any, NoReturn

from asgiref.sync import async_to_sync
from django.conf import settings
from django.tasks import TaskContext, TaskResult, TaskResultStatus
from django.tasks.base import DEFAULT_TASK_PRIORITY, TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone

from .. import DeadLetter, Job, RetryLater
from .._errors import ungroup
from .._log import log
from ._declarations import Declarations, is_ordered
from ._partition import in_partition
from ._registry import discover
from .backend import RegentBackend

WATCH_SECONDS = 0.1
# For how long an unknown task waits for a newer worker. On an ordered queue, its partition waits too.
UNKNOWN_WAIT, UNKNOWN_WAIT_ORDERED = timedelta(days=1), timedelta(minutes=5)
UNKNOWN_DELAY_MIN, UNKNOWN_DELAY_MAX = timedelta(seconds=5), timedelta(minutes=5)


@dataclass(frozen=True, kw_only=True)
class JobContext(TaskContext):  # type: ignore[misc, type-arg]
    job: Job[Any]


class Handler:
    def __init__(self, backend: RegentBackend, declarations: Declarations) -> None:
        self._backend, self._declarations = backend, declarations
        self.tasks = discover(backend._options.modules)
        self._worker_id = f"{socket.gethostname()}:{os.getpid()}"

    def __call__(self, job: Job[Any]) -> None:
        self._declarations.before_job(job)
        result, sender = self._result_for(job), type(self._backend)
        # A receiver that fails after the task has run must neither repeat the task nor hide its error, hence `send_robust`.
        try:
            task_started.send(sender, task_result=result)
            value = _call_in_time(job, result)
        except BaseException as error:
            if not isinstance(error, RetryLater):
                path = f"{type(error).__module__}.{type(error).__qualname__}"
                result.errors.append(TaskError(exception_class_path=path, traceback="".join(traceback.format_exception(error))))
            # Django logs FAILED as an error, which it mails to the admins.
            if _runs_again(job, error):
                _update(result, status=TaskResultStatus.READY)
            else:
                _update(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
            task_finished.send_robust(sender, task_result=result)
            raise
        _update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
        task_finished.send_robust(sender, task_result=result)

    def _result_for(self, job: Job[Any]) -> "TaskResult[..., Any]":
        match {"args": [], "kwargs": {}, **job.data} if isinstance(job.data, dict) else None:
            case {"task": str(path), "args": list(args), "kwargs": dict(kwargs)}:
                task = self.tasks.get(path)
            case _:
                raise DeadLetter('the payload is not a task, which has the form {"task": "app.tasks.name", "args": [], "kwargs": {}}')
        if task is None:
            _postpone_unknown(job, path)
        task = task.using(backend=self._backend.alias, queue_name=job.queue, priority=DEFAULT_TASK_PRIORITY)
        now = timezone.now()
        return TaskResult(
            task=task if job.partition in ("Default", "") else in_partition(task, job.partition),
            id=job.id,
            status=TaskResultStatus.RUNNING,
            enqueued_at=_enqueued_at(job),
            started_at=now,
            finished_at=None,
            last_attempted_at=now,
            args=args,
            kwargs=kwargs,
            backend=self._backend.alias,
            errors=[],
            # Django counts the attempts by this list. The workers of earlier attempts are unknown.
            worker_ids=[""] * (job.attempt - 1) + [self._worker_id],
        )


def _postpone_unknown(job: Job[Any], path: str) -> NoReturn:
    """During a deployment, a newer worker knows the task. The job's age limits the wait, so a backlog of such tasks waits only once."""
    now, limit = datetime.now(UTC), UNKNOWN_WAIT_ORDERED if is_ordered(job) else UNKNOWN_WAIT
    problem = f"{path[:200]} is not a task in an app's module `tasks`, nor in the backend's MODULES"
    if (age := now - job.created_at) >= limit:
        raise LookupError(problem)
    _log_postponement(problem, job.queue, limit, now.replace(second=0, microsecond=0))
    raise RetryLater(min(max(age / 10, UNKNOWN_DELAY_MIN), UNKNOWN_DELAY_MAX))


@lru_cache(maxsize=1000)
def _log_postponement(problem: str, queue: str, limit: timedelta, _minute: datetime) -> None:
    """The cache reduces the lines for a large backlog to one a minute."""
    log.warning("queue %s: %s, so it is postponed for a newer worker, for up to %d minutes", queue, problem, limit.total_seconds() // 60)


def _runs_again(job: Job[Any], error: BaseException) -> bool:
    if isinstance(error, RetryLater):
        return True
    if job._own_ack != "none":
        # If that ack has committed, no later attempt would report the error.
        return False
    if job._given_up and "timeout_seconds" in job._given_up:
        return not job.is_last_attempt
    # A shutdown or a lost lease uses up no retry.
    return job.lease_lost.is_set() or not (job.is_last_attempt or isinstance(error, DeadLetter))


def _enqueued_at(job: Job[Any]) -> datetime:
    try:
        # A delayed message is created only when it is due.
        moment = datetime.fromisoformat(job.data["enqueued_at"]).astimezone(job.created_at.tzinfo)
    except (KeyError, TypeError, ValueError, OverflowError):
        moment = job.created_at
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())


def _update(result: object, **fields: object) -> None:
    """A `TaskResult` is frozen for applications, and backends set its fields in this way."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def _call_in_time(job: Job[Any], result: "TaskResult[..., Any]") -> object:
    """A thread cannot be stopped, so a task can end after the worker has reported its job as failed."""
    try:
        try:
            value = _call(job, result)
        except BaseExceptionGroup as group:
            if (verdict := ungroup(group)) is group:
                raise
            raise verdict from verdict.__cause__
    except RetryLater:
        if not job._given_up or job._own_ack != "none":
            raise
        value = None
    if job._given_up and job._own_ack == "none":
        raise TimeoutError(job._given_up)
    return value


def _call(job: Job[Any], result: "TaskResult[..., Any]") -> object:
    task = result.task
    args = [JobContext(task_result=result, job=job), *result.args] if task.takes_context else result.args
    call = task.acall if inspect.iscoroutinefunction(task.func) else task.call
    # A decorator can hide a coroutine function, so the returned value decides.
    value = call(*args, **result.kwargs)
    if inspect.isawaitable(value):
        value = async_to_sync(_await)(job, value)
    if inspect.isgenerator(value) or inspect.isasyncgen(value):
        raise TypeError(f"{task.module_path} returned a generator, whose code would never run; a task cannot use yield")
    return value


async def _await(job: Job[Any], value: object) -> object:
    watcher = asyncio.create_task(_cancel_when_lost(job, asyncio.current_task()))
    try:
        while inspect.isawaitable(value):
            value = await value
        return value
    finally:
        watcher.cancel()


async def _cancel_when_lost(job: Job[Any], running: asyncio.Task[Any] | None) -> None:
    while not job.lease_lost.is_set():
        await asyncio.sleep(WATCH_SECONDS)
    if running:
        running.cancel()
