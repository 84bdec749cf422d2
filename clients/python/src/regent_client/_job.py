import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any, Generic, Literal, NoReturn

from . import _sql
from ._api import Api, Steps, read_object
from ._clock import monotonic
from ._errors import TransactionError, ungroup
from ._json import Json, encode
from ._message import ORIGINAL_ID, Message, T, check_routes, timers, visible
from ._receipts import Receipts
from ._savepoints import pins_connection

TURN_SECONDS = 0.01
# The wait for the previous job's commit is bounded, because PostgreSQL would not see a deadlock in it.
COMMIT_SECONDS = 5
ACK_FIELDS = ("transactionId", "partitionId", "offset", "leaseId", "consumerGroup")
OUT_OF_TURN = "that would complete an earlier job of its partition, which failed, rolled back or is not acknowledged"


class BaseJob(Generic[T]):
    # How the handler has acknowledged the job by itself. Only the broker knows whether an ack from SQL has committed.
    _own_ack: Literal["none", "sql", "sent", "done"] = "none"
    _ack_call: Literal["running", "returned"] | None = None
    # In an ordered batch, the id of the SQL transaction that acknowledged the job.
    _transaction: str | None = None
    _pushed_a_duplicate = False
    # Why the worker has reported the job without waiting for its handler.
    _given_up: str | None = None
    # The neighbours from the same ordered partition in a batch.
    _previous: "BaseJob[Any] | None" = None
    _next: "BaseJob[Any] | None" = None
    _follows_failure = False

    def __init__(self, queue: str, delivery: Json) -> None:
        self._delivery = delivery
        self.queue: str = delivery.get("queue", queue)
        """The job's own queue, also in the worker of a namespace."""
        self.data: T = delivery["data"]
        self.headers = visible(delivery.get("headers", {}))
        self.id: str = self.headers.get(ORIGINAL_ID, delivery["transactionId"])
        """The id that the producer gave, also after a replay."""
        self.partition: str = delivery["partition"]
        self.attempt: int = delivery["attempt"]
        """Counts from 1, and omits deliveries in which the job is known not to have started."""
        self.failures: int = delivery["failures"]
        """How many retries the job has used up."""
        self.is_last_attempt: bool = self.failures >= delivery["retryLimit"]
        """Whether the job has no retry left. It is never true for a job without a retry limit."""
        self.dead_letters_before: int = delivery.get("deadLettersBefore", 0)
        """With `wait_for_earlier`, how many earlier jobs of the partition are dead letters of this group, up to 10,000. Otherwise 0."""
        self.error: BaseException | None = None
        """What was passed to `fail`."""

    @property
    def created_at(self) -> datetime:
        return datetime.fromisoformat(self._delivery["createdAt"])

    def fail(self, error: BaseException | str) -> None:
        """Fails this job of a batch, as raising `error` would. On an ordered queue, the later jobs of its partition run again too."""
        self.error = ungroup(error) if isinstance(error, BaseException) else Exception(error)
        later = self._next
        while later and not later._follows_failure:
            later._follows_failure, later = True, later._next

    def __repr__(self) -> str:
        return f"{type(self).__name__}(id={self.id!r}, partition={self.partition!r}, attempt={self.attempt})"

    def _begin_ack(self, how: Literal["sql", "sent"]) -> Steps[None]:
        """Waits for the ack of the previous job, which this one would otherwise complete without its writes or pushes."""
        previous, has_waited = self._previous, False
        while previous and previous._ack_call == "running" and not self._given_up:
            has_waited = True
            yield TURN_SECONDS
        # A handler may go on after it has seen that the message of `ack_and_push` already exists.
        is_in_turn = not previous or previous._ack_call == "returned" or (previous._pushed_a_duplicate and not has_waited)
        if self._given_up or self._follows_failure or not is_in_turn:
            self._refuse_ack()
        self._own_ack = how

    def _refuse_ack(self) -> NoReturn:
        reason = self._given_up or (OUT_OF_TURN if self.error is None or isinstance(self.error, TransactionError) else "it has failed")
        error = TransactionError(f"job {self.id} cannot be acknowledged: {reason}", "ack_rejected")
        self.fail(error if self.error is None else self.error)
        raise error

    def _sql_ack(self) -> _sql.Statement:
        previous = self._previous
        if not (previous or self._next):
            return _sql.ack(self._delivery)
        delivery, transaction = (previous._delivery, previous._transaction) if previous else (None, None)
        return _sql.ack_after(self._delivery, delivery, transaction, is_last=not self._next)

    def _await_commit(self, since: float) -> Steps[None]:
        yield TURN_SECONDS
        if self._given_up or monotonic() > since + COMMIT_SECONDS:
            self._refuse_ack()

    def _end_sql_ack(self, statement: _sql.Statement, result: str) -> None:
        if statement.has_result:
            if not result:
                self._refuse_ack()
            self._transaction = result

    @contextmanager
    def _acknowledging(self) -> Iterator[None]:
        self._ack_call = "running"
        try:
            yield
        except BaseException:
            self._ack_call = None
            raise
        self._ack_call = "returned"

    def _ack_and_push(self, api: Api, messages: Sequence[Message[Any]]) -> Steps[None]:
        check_routes(messages, api.route)
        ack = {name: self._delivery[name] for name in ACK_FIELDS}
        pushes = [{"type": "push", **message.item} for message in messages if "timerKey" not in message.item]
        keyed = timers(messages)
        body = encode({"operations": [{"type": "ack", **ack}, *pushes], **({"timers": keyed} if keyed else {})})
        yield from self._begin_ack("sent")
        result = yield from api.send("POST", "/api/v1/transaction", body, read_object("success"), "work")
        if not result["success"]:
            self._pushed_a_duplicate = result["reason"] == "duplicate"
            raise TransactionError(result["error"], result["reason"])
        self._own_ack = "done"


class Job(BaseJob[T]):
    """A job of a blocking handler."""

    def __init__(self, api: Api, receipts: Receipts, run: Callable[[Steps[None]], None], queue: str, delivery: Json) -> None:
        super().__init__(queue, delivery)
        self._api, self._receipts, self._run = api, receipts, run
        self.lease_lost = threading.Event()
        """Set at the time limit or the shutdown deadline, or when the lease is lost or the batch is halved. The job may run again."""

    def ack(self, connection: object) -> None:
        """Completes the job in your SQL transaction. Call it last, and commit before the handler returns."""
        with self._acknowledging():
            self._run(self._begin_ack("sql"))
            statement, since = self._sql_ack(), monotonic()
            while (result := self._receipts.run(statement, connection)) == _sql.UNDECIDED:
                self._run(self._await_commit(since))
            self._end_sql_ack(statement, result)

    def ack_and_push(self, *messages: Message[Any]) -> None:
        """Completes the job and pushes the messages, all in one commit."""
        with self._acknowledging():
            self._run(self._ack_and_push(self._api, messages))


class AsyncJob(BaseJob[T]):
    """A job of an asyncio handler. The handler is cancelled when its lease is lost, or the time limit or the shutdown deadline passes."""

    def __init__(self, api: Api, receipts: Receipts, run: Callable[[Steps[None]], Awaitable[None]], queue: str, delivery: Json) -> None:
        super().__init__(queue, delivery)
        self._api, self._receipts, self._run = api, receipts, run

    @pins_connection
    async def ack(self, connection: object) -> None:
        """Completes the job in your SQL transaction. Call it last, and commit before the handler returns."""
        with self._acknowledging():
            await self._run(self._begin_ack("sql"))
            statement, since = self._sql_ack(), monotonic()
            while (result := await self._receipts.run_async(statement, connection)) == _sql.UNDECIDED:
                await self._run(self._await_commit(since))
            self._end_sql_ack(statement, result)

    async def ack_and_push(self, *messages: Message[Any]) -> None:
        """Completes the job and pushes the messages, all in one commit."""
        with self._acknowledging():
            await self._run(self._ack_and_push(self._api, messages))
