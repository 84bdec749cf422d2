"""Runs a statement on the application's connection, and reads from its result whether it has run.

PostgreSQL assembles that receipt from pieces, so an object that merely holds the statement's text cannot pass for a result.
"""

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from . import _drivers, _savepoints
from ._destination import is_django_test
from ._errors import TransactionError
from ._log import log
from ._sql import Statement, for_tenant
from ._tenant import ClientTenant

RAN, AGAIN = "regent:ran", "regent:again"
ALWAYS = "SELECT concat('regent', ':', 'ran', {})"
HAS_ID = "pg_current_xact_id_if_assigned() IS NOT NULL"
# The setting has a character for each statement that is about to be repeated. Concurrent pushes must not overtake those.
REPEATS = "concat(current_setting('regent_client.repeats', true))"
# Only a transaction block keeps its id until the next statement. If there is no id yet, this assigns one and writes nothing.
IN_A_TRANSACTION = f"""SELECT concat('regent', ':', CASE WHEN {HAS_ID} AND {REPEATS} = '' THEN concat('ran', {{}})
    ELSE concat('again', left(concat(pg_current_xact_id(), set_config('regent_client.repeats', {REPEATS} || '.', true)), 0)) END)"""
REPEATED = f"""SELECT concat('regent', ':', CASE WHEN {HAS_ID}
    THEN concat('ran', {{}}, left(set_config('regent_client.repeats', substr({REPEATS}, 2), true), 0)) ELSE 'again' END)"""
# An adapter may drop the rows, so a failing cast refuses it. The clock keeps the planner from trying that cast early.
ASSIGN_ID = "SELECT concat(pg_current_xact_id())"
NO_TRANSACTION = "regent:no_transaction"
OR_FAIL = f"""SELECT concat('regent', ':', CASE WHEN {HAS_ID} THEN concat('ran', {{}})
    ELSE concat(CAST(concat('regent', ':no_transaction', left(concat(clock_timestamp()), 0)) AS int)) END)"""
DEPTH_MAX = 4
# Yields each SQL text with its values, and receives the first row.
Statements = Generator[tuple[str, list[str]], Any, str]


class Receipts:
    def __init__(self, require_transaction: bool | None, tenant: ClientTenant) -> None:
        self._is_checked, self._needs_rows = require_transaction is not False, bool(require_transaction)
        self._tenant = tenant
        self._warned: set[str] = set()

    def run(self, statement: Statement, connection: object) -> str:
        statements, row = self._statements(statement, connection, _drivers.is_in_transaction(connection)), None
        while True:
            try:
                sql, values = statements.send(row)
            except StopIteration as end:
                return str(end.value)
            with _explained(connection):
                row = _drivers.first_row(connection, sql, values)

    async def run_async(self, statement: Statement, connection: object) -> str:
        """A coroutine can wait for its turn on the connection, so other tasks may end the transaction or begin a savepoint meanwhile."""
        connection, check_savepoint = _savepoints.unpin(connection, self._is_checked)
        is_checked_in_turn = self._is_checked and _drivers.reports_its_turn(connection)

        def check_in_turn() -> None:
            if _drivers.would_autocommit(connection):
                raise _no_transaction(connection)
            check_savepoint()

        on_turn: Callable[[], None] | None = check_in_turn if is_checked_in_turn else None
        statements, row = self._statements(statement, connection, is_checked_in_turn or _drivers.is_in_transaction(connection)), None
        while True:
            check_savepoint()
            try:
                sql, values = statements.send(row)
            except StopIteration as end:
                return str(end.value)
            with _explained(connection):
                row = await _drivers.first_row_async(connection, sql, values, on_turn)

    def _statements(self, statement: Statement, connection: object, is_safe: bool) -> Statements:
        # A test's database has no grants, and so knows only the default tenant.
        if statement.checks_tenant and not is_django_test() and (tenant := self._tenant.describe()):
            statement = for_tenant(statement, tenant)
        if is_safe or not self._is_checked:
            template = ALWAYS
        elif self._needs_rows or _drivers.returns_rows(connection):
            template = IN_A_TRANSACTION
        else:
            yield ASSIGN_ID, []
            template = OR_FAIL
        if (receipt := _find((yield template.format(statement.expression), statement.values))) == AGAIN:
            receipt = _find((yield REPEATED.format(statement.expression), statement.values))
        return self._result(statement, connection, receipt)

    def _result(self, statement: Statement, connection: object, receipt: str | None) -> str:
        name = type(connection).__name__
        if receipt == AGAIN:
            raise _no_transaction(connection)
        _drivers.report_write(connection)
        if receipt is not None:
            return receipt.removeprefix(RAN)
        problem = f"the {name} returned no row, so the statement may not have run; its execute should return the cursor or the rows"
        if self._needs_rows or statement.has_result:
            raise TypeError(problem)
        # An adapter or a mock may return nothing.
        if name not in self._warned:
            self._warned.add(name)
            log.warning("%s", problem)
        return ""


def _no_transaction(connection: object) -> TransactionError:
    problem = f"this {type(connection).__name__} is not in a transaction, perhaps because that has ended; nothing was written"
    return TransactionError(f"{problem}. To commit each statement by itself, pass require_transaction=False", "no_transaction")


def _find(result: Any, depth: int = DEPTH_MAX) -> str | None:
    # A driver returns bytes for a database with the encoding SQL_ASCII.
    if isinstance(result, str | bytes):
        text = result.decode(errors="replace") if isinstance(result, bytes) else result
        return text if text.startswith((RAN, AGAIN)) else None
    if not depth or not isinstance(result, Mapping | Sequence):
        return None
    return next(filter(None, (_find(inner, depth - 1) for inner in (result.values() if isinstance(result, Mapping) else result))), None)


@contextmanager
def _explained(connection: object) -> Iterator[None]:
    try:
        yield
    except TypeError as error:
        error.add_note(_drivers.SUPPORTED)
        raise
    except Exception as error:
        # An ORM wraps the driver's error in one that quotes the statement's values.
        if NO_TRANSACTION in str(error.__cause__ or error):
            raise _no_transaction(connection) from None
        raise
