"""Checks the programs in the folder `outcomes`: halved batches, postponed partitions, required transactions and the status of jobs."""

import time

from shop import Shop
from stand import same

DAY = 86_400
COMPLETED = ["completed", None, None]
# The state, the last error and the reason to wait of each job.
OUTCOMES = {
    "halved": [COMPLETED, COMPLETED, ["dead_letter", "bad row", None], COMPLETED],
    "whole": [["dead_letter", "bad batch", None]] * 4,
    "calls": [["pending", None, "paused"], COMPLETED],
}


class Outcomes(Shop):
    folder = "outcomes"

    def check_producer(self) -> None:
        self.start("producer")
        (printed,) = self.finish()
        assert self.began - 60 < printed.pop("deliverAt") - DAY < time.time() + 60, "the delayed job is not due in a day"
        same(printed, {"refusal": "no_transaction", "key": "7", "unknown": None, "isLastAttempt": True}, "what the producer printed")
        options = self.stand.api("GET", f"resources/queues/{self.name}-calls")["options"]
        same((options["maxRatePerPartition"], options.get("deadLetterRetentionSeconds")), (100, None), "the rate and the retention")

    def check_worker(self) -> None:
        self.start("worker")
        (printed,) = self.finish()
        same(printed["ends"], ["empty", "empty", "pending", "stopped"], "why the workers ended")
        # Each client puts the error's class before its message in its own way.
        outcomes = {
            queue: [[state, error and error.rpartition(": ")[2], reason] for state, error, reason in jobs]
            for queue, jobs in printed["outcomes"].items()
        }
        same(outcomes, OUTCOMES, "the outcomes of the jobs")
        same(printed["lastAttempts"], [False, True], "whether each attempt of the bad job was its last")
        same(sorted(printed["called"]), ["ann-1", "bob-1"], "the jobs that ran beside a postponed partition")
        same(printed["billed"], [{"id": "0", "partition": "42", "headers": {"X-Customer": "42"}, "year": 2028}], "the invoices")

    def check_programs(self) -> None:
        self.check_producer()
        self.check_worker()
