import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Generic

from ._message import T

# This stays below the 1 MiB that many proxies allow. A single entry may be larger.
BATCH_BYTES = 256 * 1024


class Batcher(Generic[T]):
    """Lets entries share requests. It sends one request at a time, which keeps their order and needs no timer.

    An entry is a piece of JSON with its owner. `send` must not raise.
    """

    def __init__(self, send: Callable[[list[tuple[str, T]]], Awaitable[None]]) -> None:
        self._send = send
        self.waiting: deque[tuple[str, T]] = deque()
        self.draining: asyncio.Task[None] | None = None

    def add(self, json: str, owner: T) -> None:
        self.waiting.append((json, owner))
        if self.draining is None:
            self.draining = asyncio.create_task(self._drain())

    async def _drain(self) -> None:
        try:
            while self.waiting:
                batch = [self.waiting.popleft()]
                size = len(batch[0][0])
                while self.waiting and (size := size + len(self.waiting[0][0])) <= BATCH_BYTES:
                    batch.append(self.waiting.popleft())
                await self._send(batch)
        finally:
            self.draining = None


def json_array(entries: list[tuple[str, T]]) -> str:
    return f"[{','.join([json for json, _ in entries])}]"
