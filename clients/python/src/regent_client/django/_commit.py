"""Finds the transactions whose outcome a task must share."""

from collections.abc import Callable, Sequence
from functools import partial

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError


def other_transactions(own: BaseDatabaseWrapper) -> list[BaseDatabaseWrapper]:
    """The databases that are in an `atomic` block, unless the backend's own database is in a transaction."""
    if own.in_atomic_block:
        return []
    others = [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]
    if not others or not own.get_autocommit():
        return []
    for connection in others:
        if not connection.commit_on_exit:
            raise TransactionManagementError(
                f"A task cannot wait for the commit of the database {connection.alias!r}, whose autocommit is off. "
                "Enqueue it after that commit."
            )
    return others


def after_commits(databases: Sequence[BaseDatabaseWrapper], action: Callable[[], None]) -> None:
    """Calls `action` once all have committed. Django drops a callback at a rollback, also at that of a savepoint."""
    waiting = {connection.alias for connection in databases}

    def committed(alias: str) -> None:
        waiting.discard(alias)
        if not waiting:
            action()

    for connection in databases:
        connection.on_commit(partial(committed, connection.alias))
