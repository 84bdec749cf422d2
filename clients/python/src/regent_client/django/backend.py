"""The backend for `django.tasks`, which exists since Django 6.0."""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, ParamSpec, TypeVar

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.json import normalize_json

from .. import Message, Regent
from .._json import encode
from . import _options
from ._commit import ONLY_OWN, after_commits, other_transactions
from ._partition import PartitionedTask, in_partition
from ._registry import require_registered

__all__ = ["RegentBackend", "in_partition"]

P = ParamSpec("P")
R = TypeVar("R")
OVER_HTTP = 'set "PUSH": "http" in the OPTIONS of the task backend'
# By SQLSTATE.
HINTS = {
    "3F000": f"This database lacks Regent's schema. If the broker has another database, {OVER_HTTP}. Only if the broker is to use this "
    "one, start it with this DATABASE_URL, or run `regent migrate`. In tests, set TEST_RUNNER to "
    "regent_client.django.testing.RegentTestRunner.",
    "42501": "If Django's database role may not push yet, run CALL queen.grant_push('ROLE') as the broker's role. "
    "With tenants, pass the worker's tenant as the second argument.",
    "0A000": f"For an encrypted queue, {OVER_HTTP}.",
}
# Django creates a backend for each thread and context. They share one client, which has the connections to the broker.
_clients: dict[str, tuple[Mapping[str, Any], Regent]] = {}


class RegentBackend(BaseTaskBackend):
    """Pushes a task in the current transaction, for `manage.py regent_work` to run.

    Regent keeps no results, and its priorities belong to queues, so the backend supports neither.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = False
    supports_priority = False

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        self._options = _options.read(alias, params)
        super().__init__(alias, params)

    @property
    def client(self) -> Regent:
        """The client that the option `CLIENT` describes."""
        known = _clients.get(self.alias)
        if known is None or known[0] != self._options.client:
            known = _clients[self.alias] = dict(self._options.client), Regent(**self._options.client)
        return known[1]

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        return [*super().check(**kwargs), *_options.check(self.alias, self._options)]

    def enqueue(self, task: "Task[P, R]", args: Sequence[Any], kwargs: dict[str, Any]) -> "TaskResult[P, R]":
        self.validate_task(task)
        require_registered(task, self._options.modules, self.alias)
        now, run_at = timezone.now(), task.run_after
        if run_at is not None and timezone.is_naive(run_at):
            run_at = timezone.make_aware(run_at, timezone.get_default_timezone())
        payload = normalize_json({"task": task.module_path, "args": args, "kwargs": kwargs, "enqueued_at": now.astimezone().isoformat()})
        _require_text_keys(payload)
        partition = task.partition if isinstance(task, PartitionedTask) else None
        message = self.client.queue(task.queue_name).message(payload, run_at=run_at, partition=partition)
        result = TaskResult(
            task=task,
            id=message.item["transactionId"],
            status=TaskResultStatus.READY,
            enqueued_at=now,
            started_at=None,
            finished_at=None,
            last_attempted_at=None,
            args=list(args),
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        own, in_sql = connections[self._options.database], self._options.push == "sql"
        if in_sql and own.vendor != "postgresql":
            raise ImproperlyConfigured(f"The database {own.alias!r} is not PostgreSQL, so {OVER_HTTP}.")
        others = [] if self._options.ignore_other_databases else other_transactions(own)
        if not in_sql:
            # After the commit, it would be too late to refuse a value such as NaN.
            encode(payload)
            after_commits([own, *others], partial(self._push, message, result))
        elif others:
            raise transaction.TransactionManagementError(
                f"The task would be stored in the database {own.alias!r}, so it cannot share the outcome of the open transaction in "
                f"{others[0].alias!r}. Enqueue it after that transaction, or {ONLY_OWN}."
            )
        else:
            self._push(message, result, own)
        return result

    def _push(self, message: Message[Any], result: "TaskResult[..., Any]", connection: BaseDatabaseWrapper | None = None) -> None:
        # The client refuses a connection that is not in a transaction.
        with transaction.atomic(using=connection.alias) if connection and connection.get_autocommit() else nullcontext():
            self._send(message, result, connection)
        task_enqueued.send(type(self), task_result=result)

    def _send(self, message: Message[Any], result: "TaskResult[..., Any]", connection: object) -> None:
        try:
            self.client.queue(result.task.queue_name).push_many([message], connection=connection)
        except DatabaseError as error:
            # psycopg and psycopg2 both have `diag`.
            if hint := HINTS.get(getattr(getattr(error.__cause__, "diag", None), "sqlstate", "")):
                error.add_note(hint)
            raise


def _require_text_keys(value: object) -> None:
    """JSON would turn any other key into text, and the task would not find it."""
    if isinstance(value, dict):
        for key, inner in value.items():
            if not isinstance(key, str):
                raise TypeError(f"The key {key!r} in a task's arguments would arrive as text. Use strings as keys, or a list of pairs.")
            _require_text_keys(inner)
    elif isinstance(value, list):
        for inner in value:
            _require_text_keys(inner)
