"""Runs the task that a job names."""

import asyncio
import inspect
import os
import socket
import traceback
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from asgiref.sync import async_to_sync
from django.conf import settings
from django.tasks import TaskContext, TaskResult, TaskResultStatus
from django.tasks.base import DEFAULT_TASK_PRIORITY, TaskError
from django.tasks.signals import task_finished, task_started
from django.utils import timezone

from .. import DeadLetter, Job, RetryLater
from .._errors import ungroup
from ._registry import discover
from .backend import RegentBackend

WATCH_SECONDS = 0.1


@dataclass(frozen=True, kw_only=True)
class JobContext(TaskContext):  # type: ignore[misc, type-arg]
    job: Job[Any]


class Handler:
    def __init__(self, backend: RegentBackend) -> None:
        self._backend = backend
        self.tasks = discover(backend._options.modules)
        self._worker_id = f"{socket.gethostname()}:{os.getpid()}"

    def __call__(self, job: Job[Any]) -> None:
        result, sender = self._result_for(job), type(self._backend)
        # A receiver that fails after the task has run must neither repeat the task nor hide its error, hence `send_robust`.
        try:
            task_started.send(sender, task_result=result)
            value = _call_in_time(job, result)
        except RetryLater:
            _update(result, status=TaskResultStatus.READY)
            task_finished.send_robust(sender, task_result=result)
            raise
        except BaseException as error:
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            result.errors.append(TaskError(exception_class_path=path, traceback="".join(traceback.format_exception(error))))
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
            # This is retried, because a newer worker may know the task during a deployment.
            raise LookupError(f"{path} is not a task in an app's module `tasks`, nor in the backend's MODULES")
        now = timezone.now()
        return TaskResult(
            task=task.using(backend=self._backend.alias, queue_name=job.queue, priority=DEFAULT_TASK_PRIORITY),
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
