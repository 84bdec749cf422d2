"""Checks the programs in the folder `transactions`: pushes that commit or roll back, and batches that are acknowledged in SQL."""

from shop import Shop
from stand import same


class Transactions(Shop):
    folder = "transactions"
    languages = ("python", "typescript", "go")

    def check_programs(self) -> None:
        for program in ("producer", "worker"):
            self.start(program)
            self.finish()
        credited = self.stand.sql(f"SELECT click FROM clicks WHERE shop = '{self.name}' ORDER BY click")
        same(credited, ["1", "2", "3", "4", "5"], "the committed credits")
        queue = f"{self.name}-credits"
        same(self.stand.api("GET", f"resources/queues/{queue}")["options"]["retryLimit"], 5, "the declared retry limit")
        same(self.stand.pop(queue, "ledger"), [], "what the worker's group has left")
