"""The calling conventions of database libraries. No library is imported unless the application uses it."""

import asyncio
import importlib
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

SUPPORTED = (
    "connection may come from psycopg 2 or 3, asyncpg, SQLAlchemy 2 or Django. For another library, pass an object whose method "
    "execute(sql, values) runs the SQL, which has a %s for each value, and returns the rows."
)


def first_row(connection: Any, sql: str, values: list[str]) -> Any:
    _check(connection := _behind_cursor(connection))
    if _is_known_as_async(connection):
        raise _wrong_client(connection, "an asyncio", "AsyncRegent")
    if callable(getattr(connection, "cursor", None)):
        with connection.cursor() as cursor:
            _refuse_awaitable(cursor.execute(*_arguments(cursor, sql, values)), connection)
            with _as_tuples(cursor):
                return _fetch(cursor)
    result = connection.execute(*_arguments(connection, sql, values))
    _refuse_awaitable(result, connection)
    with _as_tuples(source := _source(result, connection)):
        return _fetch(source)


async def first_row_async(connection: Any, sql: str, values: list[str], on_turn: Callable[[], None] | None) -> Any:
    """If the connection `reports_its_turn`, it calls `on_turn` just before it sends the statement."""
    _check(connection := _behind_cursor(connection))
    if not (_is_known_as_async(connection) or await _returns_awaitables(connection)):
        raise _wrong_client(connection, "a blocking", "Regent")
    if _comes_from("asyncpg", connection):
        return await connection.fetchval(*_arguments(connection, sql, values))
    arguments = (_watched_sql()(sql, on_turn), values) if on_turn else _arguments(connection, sql, values)
    with _as_tuples(source := _source(await connection.execute(*arguments), connection)):
        row = _fetch(source)
        return await row if inspect.isawaitable(row) else row


def is_in_transaction(connection: Any) -> bool:
    """Whether a statement that starts now is known to run in a transaction, which saves the check its round trip."""
    connection = _behind_cursor(connection)
    if _comes_from("asyncpg", connection):
        # asyncpg refuses a statement while another, such as a rollback, is under way.
        return not hasattr(connection, "acquire") and bool(connection.is_in_transaction())
    if _comes_from("django", connection):
        return getattr(connection, "in_atomic_block", False) is True
    return (_comes_from("psycopg", connection) or _comes_from("psycopg2", connection)) and getattr(connection, "autocommit", True) is False


def returns_rows(connection: object) -> bool:
    return any(_comes_from(package, connection) for package in ("psycopg", "psycopg2", "asyncpg", "sqlalchemy", "django"))


def reports_its_turn(connection: Any) -> bool:
    """The statements of several tasks queue for psycopg's lock. In a pipeline, its status would be outdated."""
    connection = _behind_cursor(connection)
    return _comes_from("psycopg", connection) and hasattr(connection, "pgconn") and not connection.pgconn.pipeline_status


def would_autocommit(connection: Any) -> bool:
    connection = _behind_cursor(connection)
    return bool(connection.autocommit and connection.info.transaction_status.name == "IDLE")


@cache
def _watched_sql() -> Any:
    """psycopg renders a statement once it holds the connection's lock, so no other can come between a check there and the statement."""

    class Watched(importlib.import_module("psycopg.sql").SQL):  # type: ignore[misc]
        def __init__(self, sql: str, on_turn: Callable[[], None]) -> None:
            super().__init__(sql)
            self._on_turn = on_turn

        def as_bytes(self, context: object = None) -> Any:
            self._on_turn()
            return super().as_bytes(context)

    return Watched


def savepoint_of(connection: Any) -> object:
    """A value that changes when a savepoint of the library begins or ends. asyncpg needs none, because it refuses concurrent calls."""
    connection = _behind_cursor(connection)
    if _comes_from("psycopg", connection):
        return getattr(connection, "_num_transactions", None)
    if _comes_from("sqlalchemy", connection):
        connection = _behind_registry(connection)
        connection = getattr(connection, "sync_session", None) or getattr(connection, "sync_connection", None)
        return connection and connection.get_nested_transaction()
    return None


def report_write(connection: Any) -> None:
    """zope.sqlalchemy, which Pyramid uses, rolls back a session in which it has seen no write."""
    manager = sys.modules.get("zope.sqlalchemy.datamanager")
    if manager is None or not _comes_from("sqlalchemy", connection):
        return
    session = _behind_registry(connection)
    session = getattr(session, "sync_session", session)
    # `mark_changed` would take over a session that is not managed yet, and no public call tells those apart.
    managed = manager._SESSION_STATE
    if session in managed:
        manager.mark_changed(session)
    elif isinstance(session, importlib.import_module("sqlalchemy").Connection):
        # The result of `session.connection()` has no reference to its session.
        for owner in filter(None, (reference() for reference in managed.keyrefs())):
            if connection in getattr(owner.get_transaction(), "_connections", ()):
                manager.mark_changed(owner)


def _behind_registry(given: Any) -> Any:
    """The session for which a scoped session of SQLAlchemy stands."""
    return given() if hasattr(given, "registry") and callable(given) else given


def _behind_cursor(given: Any) -> Any:
    """A statement on the application's own cursor would discard the rows that it is reading."""
    if hasattr(given, "fetchone") and (_comes_from("psycopg", given) or _comes_from("psycopg2", given)):
        return given.connection
    return given.db if _comes_from("django", given) and hasattr(given, "fetchone") else given


def _check(connection: object) -> None:
    # A pool would run the statement on any connection, where it would commit even if the caller rolls back.
    if hasattr(connection, "acquire") or not (hasattr(connection, "execute") or hasattr(connection, "cursor")):
        raise TypeError(f"connection must be the connection or session that runs your transaction, not {type(connection).__name__}")


def _is_known_as_async(connection: object) -> bool:
    return _comes_from("asyncpg", connection) or inspect.iscoroutinefunction(getattr(connection, "execute", None))


async def _returns_awaitables(connection: Any) -> bool:
    """A decorator can hide that `execute` is a coroutine function. The trial must write nothing, because a blocking connection runs it."""
    result = connection.execute(*_arguments(connection, "SELECT 1", [])) if hasattr(connection, "execute") else None
    if inspect.iscoroutine(result):
        result.close()
    elif inspect.isawaitable(result):
        await result
    else:
        return False
    return True


def _refuse_awaitable(result: object, connection: object) -> None:
    if inspect.iscoroutine(result):
        result.close()
    elif isinstance(result, asyncio.Future):
        result.cancel()
    elif not inspect.isawaitable(result):
        return
    raise _wrong_client(connection, "an asyncio", "AsyncRegent")


def _wrong_client(connection: object, kind: str, client: str) -> TypeError:
    return TypeError(f"{type(connection).__name__} is {kind} connection, so use it with {client}")


def _arguments(connection: object, sql: str, values: list[str]) -> tuple[object, ...]:
    if _comes_from("sqlalchemy", connection):
        named = {f"value{index}": value for index, value in enumerate(values)}
        return importlib.import_module("sqlalchemy").text(sql % tuple(f":{name}" for name in named)), named
    if _comes_from("asyncpg", connection):
        return sql % tuple(f"${index + 1}" for index in range(len(values))), *values
    return sql, values


def _source(result: object, connection: object) -> Any:
    """The `execute` of a cursor may return nothing, and leave the rows in the cursor."""
    return connection if hasattr(connection, "fetchone") and not hasattr(result, "fetchone") else result


def _fetch(source: Any) -> Any:
    """An adapter may return the rows themselves, or a cursor that it has already closed."""
    return source.fetchone() if hasattr(source, "fetchone") and getattr(source, "closed", False) is not True else source


@contextmanager
def _as_tuples(cursor: Any) -> Iterator[None]:
    """The application's row factory may build a class that has no field for the receipt."""
    if not _comes_from("psycopg", cursor) or cursor.closed:
        yield
        return
    factory, cursor.row_factory = cursor.row_factory, importlib.import_module("psycopg.rows").tuple_row
    try:
        yield
    finally:
        cursor.row_factory = factory


def _comes_from(package: str, connection: object) -> bool:
    return any(base.__module__.partition(".")[0] == package for base in type(connection).__mro__)
