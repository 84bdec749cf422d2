"""Runs a statement on the application's connection, and reads from its result whether it has run.

PostgreSQL assembles that receipt from pieces, so an object that merely holds the statement's text cannot pass for a result.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from . import _drivers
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
DEPTH_MAX = 4


class Receipts:
    def __init__(self, require_transaction: bool, tenant: ClientTenant) -> None:
        self._is_strict = require_transaction
        self._tenant = tenant
        self._warned: set[str] = set()

    def run(self, statement: Statement, connection: object) -> str:
        statement, sql = self._prepare(statement, connection)
        with _explained():
            if (receipt := _find(_drivers.first_row(connection, sql, statement.values))) == AGAIN:
                receipt = _find(_drivers.first_row(connection, REPEATED.format(statement.expression), statement.values))
        return self._result(statement, connection, receipt)

    async def run_async(self, statement: Statement, connection: object) -> str:
        statement, sql = self._prepare(statement, connection)
        with _explained():
            if (receipt := _find(await _drivers.first_row_async(connection, sql, statement.values))) == AGAIN:
                receipt = _find(await _drivers.first_row_async(connection, REPEATED.format(statement.expression), statement.values))
        return self._result(statement, connection, receipt)

    def _prepare(self, statement: Statement, connection: object) -> tuple[Statement, str]:
        # A test's database has no grants, and so knows only the default tenant.
        if statement.checks_tenant and not is_django_test() and (tenant := self._tenant.describe()):
            statement = for_tenant(statement, tenant)
        is_checked = self._is_strict and not _drivers.begins_transactions(connection)
        return statement, (IN_A_TRANSACTION if is_checked else ALWAYS).format(statement.expression)

    def _result(self, statement: Statement, connection: object, receipt: str | None) -> str:
        name = type(connection).__name__
        if receipt == AGAIN:
            reason = "its transaction has ended, or it commits each statement by itself"
            raise TransactionError(f"require_transaction refuses this {name}, because {reason}; nothing was written", "no_transaction")
        _drivers.report_write(connection)
        if receipt is not None:
            return receipt.removeprefix(RAN)
        problem = f"the {name} returned no row, so the statement may not have run; its execute should return the cursor or the rows"
        if self._is_strict or statement.has_result:
            raise TypeError(problem)
        # An adapter or a mock may return nothing.
        if name not in self._warned:
            self._warned.add(name)
            log.warning("%s", problem)
        return ""


def _find(result: Any, depth: int = DEPTH_MAX) -> str | None:
    # A driver returns bytes for a database with the encoding SQL_ASCII.
    if isinstance(result, str | bytes):
        text = result.decode(errors="replace") if isinstance(result, bytes) else result
        return text if text.startswith((RAN, AGAIN)) else None
    if not depth or not isinstance(result, Mapping | Sequence):
        return None
    return next(filter(None, (_find(inner, depth - 1) for inner in (result.values() if isinstance(result, Mapping) else result))), None)


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except TypeError as error:
        error.add_note(_drivers.SUPPORTED)
        raise
