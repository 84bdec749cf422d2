"""Finds the transactions whose outcome a task must share."""

from collections.abc import Callable, Sequence
from functools import partial

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError

ONLY_OWN = 'set "IGNORE_OTHER_DATABASES": True in the OPTIONS of the task backend, so that only its DATABASE decides'


def other_transactions(own: BaseDatabaseWrapper) -> list[BaseDatabaseWrapper]:
    """The other databases that are in a transaction, apart from those in which a `TestCase` wraps each test."""
    return [other for other in connections.all(initialized_only=True) if other is not own and _is_in_transaction(other)]


def _is_in_transaction(connection: BaseDatabaseWrapper) -> bool:
    if connection.in_atomic_block:
        return not all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    return connection.connection is not None and not connection.autocommit


def after_commits(databases: Sequence[BaseDatabaseWrapper], action: Callable[[], None]) -> None:
    """Calls `action` once all have committed. Django drops a callback at a rollback, also at that of a savepoint."""
    for connection in databases:
        if len(databases) > 1 and _is_in_transaction(connection) and not (connection.in_atomic_block and connection.commit_on_exit):
            raise TransactionManagementError(
                f"A task cannot wait for the commit of the database {connection.alias!r}, whose autocommit is off. "
                f"Enqueue it after that commit, or {ONLY_OWN}."
            )
    waiting = {connection.alias for connection in databases}

    def committed(alias: str) -> None:
        waiting.discard(alias)
        if not waiting:
            action()

    for connection in databases:
        connection.on_commit(partial(committed, connection.alias))
