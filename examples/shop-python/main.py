"""Usage: main.py setup | order ID EMAIL CENTS | work | drain"""

import sys

import shop
from tracing import traced, tracer

match sys.argv[1:]:
    case ["setup"]:
        shop.Base.metadata.create_all(shop.engine)
        shop.mail.declare(ordered=False)
        shop.reports.schedule("revenue", "0 * * * *", None, partition="revenue")
    case ["order", id, email, cents] if cents.isdecimal():
        with tracer.start_as_current_span("place order"):
            shop.place(id, email, int(cents))
    case ["work" | "drain" as command]:
        shop.regent.work(
            shop.orders.worker(shop.bill, group="billing", concurrency=4, around=traced),
            shop.orders.batch_worker(shop.count_sales, group="analytics", start="all", size=100, wait=1),
            shop.mail.worker(shop.send, concurrency=10, timeout_seconds=30, around=traced),
            shop.reports.worker(shop.report, group="reports", newest_only=True, around=traced),
            until_empty=command == "drain",
        )
    case _:
        sys.exit(__doc__)
