from collections.abc import Mapping
from datetime import datetime
from typing import Any, Generic, Literal

from . import _sql
from ._errors import TransactionError
from ._http import Http
from ._message import Json, Message, T, encode


class BaseJob(Generic[T]):
    def __init__(self, delivery: Json) -> None:
        self._delivery = delivery
        self.data: T = delivery["data"]
        self.id: str = delivery["transactionId"]
        self.partition: str = delivery["partition"]
        self.headers: Mapping[str, str] = delivery.get("headers", {})
        self.attempt: int = delivery["deliveryAttempt"]
        """The broker's count of deliveries, from 1. It can include deliveries in which the job did not start."""

    @property
    def created_at(self) -> datetime:
        return datetime.fromisoformat(self._delivery["createdAt"])

    def __repr__(self) -> str:
        return f"{type(self).__name__}(id={self.id!r}, partition={self.partition!r}, attempt={self.attempt})"


class AsyncJob(BaseJob[T]):
    """A job of an asyncio handler. The handler is cancelled when its lease is lost or the shutdown deadline passes."""

    # How far the handler has got in acknowledging the job by itself.
    _own_ack: Literal["none", "tried", "done"] = "none"
    _interrupted = False

    def __init__(self, http: Http, delivery: Json) -> None:
        super().__init__(delivery)
        self._http = http

    async def ack(self, connection: object) -> None:
        """Completes the job in your SQL transaction. Call it last, and commit before the handler returns."""
        self._own_ack = "tried"
        await _sql.ack(self._delivery).run_async(connection)
        self._own_ack = "done"

    async def ack_and_push(self, *messages: Message[Any]) -> None:
        """Completes the job and pushes the messages, all in one commit."""
        ack = {name: self._delivery[name] for name in ("transactionId", "partitionId", "leaseId", "consumerGroup")}
        body = encode({"operations": [{"type": "ack", **ack}, *({"type": "push", **message.item} for message in messages)]})
        self._own_ack = "tried"
        result = await self._http.send("POST", "/api/v1/transaction", body)
        if not result["success"]:
            raise TransactionError(result["error"], result["reason"])
        self._own_ack = "done"
