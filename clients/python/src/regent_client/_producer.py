import asyncio
from dataclasses import dataclass
from functools import partial
from itertools import islice
from time import monotonic

from ._batcher import Batcher, json_array
from ._errors import PushError, RequestError, UnavailableError
from ._http import Http
from ._message import Json, PushResult, encode


@dataclass(slots=True)
class Call:
    """One call of `push` or `push_many`. Its messages always travel in one request."""

    count: int
    deadline: float
    future: asyncio.Future[list[PushResult]]

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class Producer:
    """Pushes over HTTP. Each queue has its own requests, so that a full queue delays no other."""

    def __init__(self, http: Http) -> None:
        self._http = http
        self._batchers: dict[str, Batcher[Call]] = {}

    async def push(self, queue: str, items: list[Json]) -> list[PushResult]:
        if not items:
            return []
        json = encode(items)[1:-1]
        call = Call(len(items), monotonic() + self._http.timeout, asyncio.Future())
        if queue not in self._batchers:
            self._batchers[queue] = Batcher(partial(self._send_batch, queue))
        self._batchers[queue].add(json, call)
        results = await call.future
        for result in results:
            if result.status == "failed":
                raise PushError(f"the push of {result.id} failed: {result.error}", results)
        return results

    async def flush(self) -> None:
        await asyncio.gather(*(batcher.draining for batcher in self._batchers.values() if batcher.draining))

    async def _send_batch(self, queue: str, calls: list[tuple[str, Call]]) -> None:
        await self._send(queue, calls)
        if not self._batchers[queue].waiting:
            del self._batchers[queue]

    async def _send(self, queue: str, calls: list[tuple[str, Call]]) -> None:
        try:
            rows = iter(await self._http.send("POST", "/api/v1/push", f'{{"items":{json_array(calls)}}}'))
            for _, call in calls:
                results = [PushResult(row["transaction_id"], row["status"], row.get("error")) for row in islice(rows, call.count)]
                if not call.future.done():
                    call.future.set_result(results)
        except Exception as error:
            if len(calls) > 1 and isinstance(error, RequestError) and error.status in (400, 413):
                # Nothing was stored. Halving finds the calls that caused the error, so that only those fail.
                await self._send(queue, calls[: len(calls) // 2])
                await self._send(queue, calls[len(calls) // 2 :])
                return
            # Without this, calls would pile up for as long as an outage lasts.
            waiting = self._batchers[queue].waiting
            while isinstance(error, UnavailableError) and waiting and waiting[0][1].deadline < monotonic():
                calls.append(waiting.popleft())
            for _, call in calls:
                call.fail(error)
