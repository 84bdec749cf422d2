"""Pushes a JSON array of orders from standard input. It is safe to run it again with the same orders."""

import json
import sys

from orders import orders

# One partition per customer keeps each customer's orders in sequence.
for result in orders.push_many(orders.message(order, id=order["id"], partition=order["customer"]) for order in json.load(sys.stdin)):
    print(result.id, result.status)
