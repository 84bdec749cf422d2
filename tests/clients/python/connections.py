"""Pushes, cancellations and acks on the application's own connection."""

import asyncio
import base64
import contextlib
import dataclasses
import enum
import inspect
import json
import os
import uuid

import asyncpg
import psycopg
import psycopg2.extras
import sqlalchemy
import sqlmodel
import sqlmodel.ext.asyncio.session
import transaction as zope_transaction
import zope.sqlalchemy
from bench import admin, equal, logged, raises, result, trial, until
from regent_client import RequestError, TransactionError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

URL = os.environ["DATABASE_URL"]
SQLALCHEMY_URL = URL.replace("postgres:", "postgresql+psycopg:")


def stored(t, count):
    """The messages of the queue, once a last push from SQL has arrived after them."""
    with psycopg.connect(URL) as connection:
        admin.queue(t.name).push("last", connection=connection)
    t.work(lambda job: result(t.seen.append(job)))
    until(lambda: len(t.seen) > count and any(job.data == "last" for job in t.seen))
    return [job for job in t.seen if job.data != "last"]


@contextlib.asynccontextmanager
async def connect(library, autocommit=False):
    """A connection that commits at the end. Without `autocommit`, it is in a transaction that has not written yet."""
    options = {"poolclass": sqlalchemy.NullPool, **({"isolation_level": "AUTOCOMMIT"} if autocommit else {})}
    if library == "psycopg":
        row = psycopg.rows.class_row(dataclasses.make_dataclass("Order", ["total"]))
        with psycopg.connect(URL, autocommit=autocommit, row_factory=row) as connection:
            yield connection
    elif library == "psycopg cursor":
        with psycopg.connect(URL, autocommit=autocommit) as connection, connection.cursor(row_factory=psycopg.rows.dict_row) as cursor:
            yield cursor
            equal(cursor.execute("SELECT 1 AS one").fetchone(), {"one": 1})
    elif library.startswith("psycopg2"):
        with contextlib.closing(psycopg2.connect(URL, cursor_factory=psycopg2.extras.RealDictCursor)) as connection:
            connection.autocommit = autocommit
            yield connection.cursor() if library.endswith("cursor") else connection
            connection.commit()
    elif library == "SQLModel":
        with sqlmodel.Session(sqlalchemy.create_engine(SQLALCHEMY_URL, **options)) as session, session.begin():
            yield session
    elif library == "async psycopg":
        async with await psycopg.AsyncConnection.connect(URL, autocommit=autocommit) as connection:
            yield connection
    elif library == "async SQLModel":
        async with sqlmodel.ext.asyncio.session.AsyncSession(create_async_engine(SQLALCHEMY_URL, **options)) as session, session.begin():
            yield session
    else:
        async with asyncpg.create_pool(URL, min_size=1) as pool, pool.acquire() as connection:
            async with contextlib.nullcontext() if autocommit else connection.transaction():
                yield connection


def libraries(blocking):
    if blocking:
        return ["psycopg", "psycopg cursor", "psycopg2", "psycopg2 cursor", "SQLModel"]
    return ["async psycopg", "async SQLModel", "asyncpg"]


@trial
def every_library_needs_a_transaction_unless_autocommit_is_allowed(t):
    async def push(library, autocommit, *payloads):
        async with connect(library, autocommit) as connection:
            await result(t.queue.push_many(payloads, connection=connection))

    expected = []
    for library in libraries(t.blocking):
        t.connect()
        for payloads in ([f"{library} alone"], [f"{library} first", f"{library} second"]):
            with raises(TransactionError, "nothing was written"):
                t.call(push(library, True, *payloads))
            t.call(push(library, False, *payloads))
            expected += payloads
        t.connect(require_transaction=False)
        t.call(push(library, True, library))
        expected.append(library)
    equal([job.data for job in stored(t, len(expected))], expected)


@trial
def the_wrong_client_stages_nothing(t):
    async def push(library):
        async with connect(library) as connection:
            with raises(TypeError, "so use it with"):
                await result(t.queue.push(library, connection=connection))

    for library in libraries(not t.blocking):
        asyncio.run(push(library))
    equal(stored(t, 0), [])


@trial
def a_late_ack_or_cancellation_is_refused_after_a_rollback(t):
    async def handle(job):
        t.seen.append(job.failures)
        async with connect("psycopg" if t.blocking else "asyncpg", autocommit=not job.failures) as connection:
            with contextlib.nullcontext() if job.failures else raises(TransactionError, "has ended"):
                await result(t.queue.cancel("key", connection=connection))
        async with connect("psycopg" if t.blocking else "asyncpg", autocommit=not job.failures) as connection:
            await result(job.ack(connection))

    t.push("a")
    t.complete(handle, retry_delays=[])
    equal((t.seen, t.dead()), ([0, 1], {}))


@trial
def a_push_through_a_cursor_leaves_its_rows(t):
    async def push(library):
        async with connect(library) as cursor:
            cursor.execute("SELECT generate_series(1, 3) AS number")
            for row in cursor:
                t.queue.push(row["number"], connection=cursor)

    if t.blocking:
        for library in ("psycopg cursor", "psycopg2 cursor"):
            asyncio.run(push(library))
        equal([job.data for job in stored(t, 6)], [1, 2, 3] * 2)


@trial
def a_repeated_statement_keeps_its_place(t):
    async def push():
        async with connect("async psycopg", autocommit=True) as connection, connection.transaction():
            ways = [(other, connection), (t.queue, connection), (t.queue, connection.cursor()), (other, connection), (t.queue, connection)]
            await asyncio.gather(*(queue.push(number, connection=through) for number, (queue, through) in enumerate(ways)))

    if not t.blocking:
        other = t.queue
        t.connect()
        t.call(push())
        equal([job.data for job in stored(t, 5)], [*range(5)])


@trial
def a_push_stays_ahead_of_a_savepoint(t):
    async def undo(connection, push):
        await connection.execute("SAVEPOINT step")
        await push
        await connection.execute("ROLLBACK TO step")

    async def push(autocommit):
        async with connect("async psycopg", autocommit) as connection, connection.transaction():
            task = asyncio.create_task(t.queue.push("kept", connection=connection))
            await asyncio.gather(task, undo(connection, task))

    if not t.blocking:
        for autocommit in (False, True):
            t.call(push(autocommit))
        equal([job.data for job in stored(t, 0)], ["kept"] * 2)


@trial
def a_push_that_a_savepoint_overtakes_does_not_report_success(t):
    async def push(library):
        async with connect(library) as connection:
            savepoint = getattr(connection, "begin_nested", None) or connection.transaction
            async with savepoint():
                await asyncio.create_task(t.queue.push(library, connection=connection))
            task = asyncio.create_task(t.queue.push("overtaken", connection=connection))
            with contextlib.suppress(LookupError):
                async with savepoint():
                    await asyncio.wait([task])
                    raise LookupError
            with raises(asyncpg.InterfaceError if library == "asyncpg" else TransactionError, "in progress|await each call"):
                await task

    if not t.blocking:
        for library in libraries(False):
            t.call(push(library))
        equal([job.data for job in stored(t, 0)], libraries(False))
        equal(inspect.iscoroutinefunction(t.queue.push), True)


@trial
def a_push_that_waits_behind_a_rollback_is_refused(t):
    async def push():
        async with connect("async psycopg", autocommit=True) as connection:
            await connection.execute("BEGIN")
            statements = [connection.execute(sql) for sql in ("SELECT pg_sleep(0.2)", "ROLLBACK")]
            with raises(TransactionError, "nothing was written"):
                await asyncio.gather(*statements, t.queue.push("late", connection=connection))

    if not t.blocking:
        t.call(push())
        equal(stored(t, 0), [])


@trial
def an_async_session_that_is_scoped_to_its_task_pushes(t):
    async def push():
        engine = create_async_engine(SQLALCHEMY_URL, poolclass=sqlalchemy.NullPool)
        sessions = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        await t.queue.push("scoped", connection=sessions)
        await sessions.commit()
        await sessions.remove()

    if not t.blocking:
        t.call(push())
        equal([job.data for job in stored(t, 0)], ["scoped"])


@trial
def a_transaction_manager_commits_a_push_that_is_the_only_write(t):
    if not t.blocking:
        return
    engine, manager = sqlalchemy.create_engine(SQLALCHEMY_URL, poolclass=sqlalchemy.NullPool), zope_transaction.TransactionManager(True)
    sessions = sqlalchemy.orm.scoped_session(sqlalchemy.orm.sessionmaker(engine))
    zope.sqlalchemy.register(sessions, transaction_manager=manager)
    ways = {"scoped": lambda: sessions, "session": sessions, "connection": sessions.connection}
    for name, connection in ways.items():
        with manager:
            t.queue.push(name, connection=connection())
    equal([job.data for job in stored(t, 0)], [*ways])


@trial
def the_role_must_belong_to_the_clients_tenant(t):
    async def change(library):
        async with connect(library) as connection:
            await result(t.queue.push(library, connection=connection))
            await result(t.queue.cancel("key", connection=connection))

    own, other = "00000000-0000-0000-0000-000000000001", str(uuid.uuid4())
    for library in libraries(t.blocking):
        t.connect(headers={"x-queen-tenant": other})
        with raises(Exception, f"acts for tenant {other}"):
            t.call(change(library))
        t.connect(headers={"x-queen-tenant": own})
        t.call(change(library))
    equal([job.data for job in stored(t, 0)], libraries(t.blocking))

    if t.blocking:
        claims = base64.urlsafe_b64encode(json.dumps({"app": {"org": other}}).encode()).rstrip(b"=").decode()
        for options in ({"token": lambda: f"e30.{claims}.x"}, {"headers": {"authorization": f"Bearer e30.{claims}.x"}}):
            t.connect(**options)
            # The brokers of these trials have no tenant claim, and the rollback keeps this one from the other trials.
            with psycopg.connect(URL) as connection, raises(psycopg.Error, f"acts for tenant {other}"):
                with connection.transaction(force_rollback=True):
                    connection.execute("""INSERT INTO queen.system_state (key, value) VALUES ('tenant_claim', '{"name": "app.org"}')""")
                    t.queue.cancel("key", connection=connection)


@trial
def a_key_and_a_schedule_never_change_each_others_timer(t):
    async def in_transaction(change):
        async with t.transaction() as connection:
            await result(change(connection))

    t.call(t.queue.schedule("report", "0 3 1 1 *", "yearly"))
    t.call(t.queue.push(1, key="trial", delay=3600))
    for change in (lambda on: t.queue.push(1, key="report", delay=0, connection=on), lambda on: t.queue.cancel("report", connection=on)):
        with raises(RequestError, "names a schedule"):
            t.call(change(None))
        with raises(psycopg.Error, "names a schedule"):
            t.call(in_transaction(change))
    for change in (lambda: t.queue.schedule("trial", "0 3 1 1 *", "yearly"), lambda: t.queue.unschedule("trial")):
        with raises(RequestError, "names a delayed job"):
            t.call(change())
    rows = admin.request("GET", f"/api/v1/timers/{t.name}")["rows"]
    equal([(row["timerKey"], "repeat" in row) for row in rows], [("report", True), ("trial", False)])


@trial
def an_adapter_needs_a_transaction_and_on_request_a_receipt(t):
    def push(payload, returned, autocommit=False):
        def execute(_self, sql, values):
            return returned(connection.execute(sql, values), sql)

        async def execute_async(self, sql, values):
            return execute(self, sql, values)

        with psycopg.connect(URL, autocommit=autocommit) as connection:
            adapter = type(t.name, (), {"execute": execute if t.blocking else execute_async})()
            t.call(t.queue.push(payload, connection=adapter))

    silent = (lambda _cursor, _sql: None, lambda _cursor, sql: [sql], lambda cursor, _sql: cursor.close() or cursor)
    for returned in silent:
        push("silent", returned)
        with raises(TransactionError, "nothing was written"):
            push("late", returned, autocommit=True)
    equal(sum(f"{t.name} returned no row" in line for line in logged), 1)
    t.connect(require_transaction=True)
    push("rows", lambda cursor, _sql: cursor.fetchall())
    for returned in silent:
        with raises(TypeError, "returned no row"):
            push("refused", returned)
    equal([job.data for job in stored(t, 4)], ["silent"] * 3 + ["rows"])


@trial
def options_mean_the_same_with_and_without_a_connection(t):
    async def push(transaction):
        async with transaction as connection:
            for value in (0, 42, token, enum.Enum("Region", {"EU": "eu"}, type=str).EU, enum.Enum("Tier", {"GOLD": 1}).GOLD):
                options = {"partition": value, "headers": {"k": value}, "connection": connection}
                assert (await result(t.queue.push(1, id=value, **options))).id in names
                await result(t.queue.push(1, id=value, key=value, delay=0, **options | {"partition": ""}))

    token = uuid.uuid4()
    names, expected = ["0", "42", str(token), "eu", "1"], []
    for transaction in (contextlib.nullcontext(), t.transaction()):
        t.queue = t.regent.queue(f"{t.name}.{len(expected)}")
        t.call(push(transaction))
        expected += [(name, partition, name) for name in names for partition in (name, "Default")]
    t.queue = t.regent.namespace(t.name)
    t.work(lambda job: result(t.seen.append((job.id, job.partition, job.headers["k"]))))
    until(lambda: len(t.seen) >= len(expected))
    equal(sorted(t.seen), sorted(expected))


@trial
def a_composite_name_has_the_text_that_postgresql_gives_it(t):
    values = [("a", 1), {"bb": [1e21, -1.5e-7, 1.0, -0.0], "é": None, "c": {2: True}, "ab": 'x"\n'}, {}, 1e16]
    with psycopg.connect(URL) as connection:
        for value in values:
            (name,) = connection.execute("SELECT %s::jsonb->>0", [json.dumps([value])]).fetchone()
            equal(t.queue.message(1, partition=value).item["partition"], name)
    equal(len({t.queue.message(1, id=empty).item["transactionId"] for empty in ((), [], {}, b"", False) * 2}), 10)
