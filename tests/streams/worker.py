"""One worker of the query that `run` checks, written with the published client. Usage: worker.py URL BATCH"""

import asyncio
import sys

from queen import Queen, Stream


async def main(url, batch):
    async with Queen(url) as queen:
        await (
            Stream.from_(queen.queue("payments"))
            # These options are the ones that docs/guides/queen-mq-clients.md asks for.
            .window_tumbling(seconds=60, event_time=lambda message: message["data"]["at"], idle_flush_ms=0, on_late="include")
            .aggregate({"count": lambda _: 1, "sum": lambda payment: payment["amount"]})
            .map(lambda totals, window: {**totals, "start": window["windowStart"]})
            .to(queen.queue("totals"))
            .run(query_id="totals", url=url, batch_size=batch, subscription_mode="all")
        )
        await asyncio.Event().wait()


asyncio.run(main(sys.argv[1], int(sys.argv[2])))
