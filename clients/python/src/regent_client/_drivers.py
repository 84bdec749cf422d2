"""The calling conventions of database libraries. No library is imported unless the application uses it."""

import asyncio
import importlib
import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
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


async def first_row_async(connection: Any, sql: str, values: list[str]) -> Any:
    _check(connection := _behind_cursor(connection))
    if not (_is_known_as_async(connection) or await _returns_awaitables(connection)):
        raise _wrong_client(connection, "a blocking", "Regent")
    if _comes_from("asyncpg", connection):
        return await connection.fetchval(*_arguments(connection, sql, values))
    with _as_tuples(source := _source(await connection.execute(*_arguments(connection, sql, values)), connection)):
        row = _fetch(source)
        return await row if inspect.isawaitable(row) else row


def begins_transactions(connection: Any) -> bool:
    """Whether the library is known to run every statement in a transaction."""
    return _comes_from("psycopg", connection) and getattr(getattr(connection, "connection", connection), "autocommit", True) is False


def report_write(connection: Any) -> None:
    """zope.sqlalchemy, which Pyramid uses, rolls back a session in which it has seen no write."""
    manager = sys.modules.get("zope.sqlalchemy.datamanager")
    if manager is None or not _comes_from("sqlalchemy", connection):
        return
    session = connection() if hasattr(connection, "registry") and callable(connection) else connection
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
