"""Sums each customer's sales per minute with a stream query. A minute's total appears once the customer has a later sale."""

import asyncio

from queen import Queen, Stream

URL = "http://127.0.0.1:6632"

async def main():
    async with Queen(URL) as queen:
        sales = [("10:00:05", 30), ("10:00:40", 12), ("10:01:10", 5)]
        await queen.queue("sales").partition("ann").push(
            [{"data": {"at": f"2030-01-01T{time}Z", "amount": amount}} for time, amount in sales])

        worker = await (
            Stream.from_(queen.queue("sales"))
            .window_tumbling(seconds=60, event_time=lambda message: message["data"]["at"], idle_flush_ms=0, on_late="include")
            .aggregate({"revenue": lambda sale: sale["amount"]})
            .map(lambda totals, window: {"customer": window["partition"], "minute": window["windowKey"], **totals})
            .to(queen.queue("revenue"))
            .run(query_id="revenue-per-minute", url=URL, subscription_mode="all")
        )
        for message in await queen.queue("revenue").wait(True).pop():
            print(message["data"])
        await worker.stop()

asyncio.run(main())
