"""Checks the programs in the folder `scheduling`: priorities, limits per partition, follow-ups, later jobs and batches."""

import datetime
import time

from shop import Shop
from since_c4abe8e import dead_letter
from stand import fields, same

RUN_FIELDS = ("id", "data", "failures", "deadLettersBefore")
# The runs of each queue, in their order unless the queue is in CONCURRENT.
RUNS = {
    "mail.urgent": [("reset", "reset", 0, 0)],
    "mail.bulk": [("newsletter", "newsletter", 0, 0)],
    # The rate of Ann's partition holds back her second job.
    "hooks": [("ann-1", "1", 0, 0), ("bob-1", "1", 0, 0)],
    "exports": [("page", "page", 0, 0), ("page", "page", 1, 0), ("zip", "zip", 0, 1)],
    "changes": [("newest", str(2**63 - 1), 0, 0)],
    "clicks": [(f"click-{n}", str(n), 0, 0) for n in (1, 2, 3)],
    "reports": [("endless", "endless", 0, 0)],
}
CONCURRENT = {"hooks"}
DEAD_LETTERS = {"exports": ("page", "unreadable"), "clicks": ("click-3", "a robot"), "reports": ("endless", "time limit")}
DAY = 86_400


class Scheduling(Shop):
    folder = "scheduling"

    def queue(self, name):
        """A dot would put all queues of the shop into one namespace."""
        return f"{self.name}-{name}"

    def timer(self, key):
        return self.stand.api("GET", f"timers/{self.queue('reminders')}/{key}")

    def check_producer(self):
        self.start("producer")
        (printed,) = self.finish()
        captured = {"queue": self.queue("reminders"), "data": "attempt 2", "partition": "ann", "waitForEarlier": True}
        same(printed, {"pushed": [captured], "cancelled": [[self.queue("reminders"), "trial"]]}, "what the helpers for tests captured")
        for queue, options in (
            ("mail.urgent", {"priority": 10}),
            ("hooks", {"maxConcurrencyPerPartition": 2, "maxRatePerPartition": 0.001}),
        ):
            same(fields([self.stand.api("GET", f"resources/queues/{self.queue(queue)}")["options"]], options), [options], "the options")

    def check_timers(self):
        trial = self.timer("trial")
        same(trial["txn"], "replacement", "the job that has replaced another")
        due = datetime.datetime.fromisoformat(trial["deliverAt"]).timestamp()
        assert self.began - 60 < due - 30 * DAY < time.time() + 60, f"the job is not due in 30 days: {trial}"
        same([self.timer(key)["found"] for key in ("dropped", "dropped-in-sql")], [False, False], "whether the cancelled jobs exist")
        same(self.timer("yearly")["headers"].get("queen-wait"), "earlier", "the header of a scheduled follow-up")

    def check_runs(self, runs):
        found = {}
        for run in runs:
            same(run["headers"], {"trace": self.name}, f"the headers of {run['id']}")
            found.setdefault(run["queue"], []).append(tuple(run[name] for name in RUN_FIELDS))
        for name in CONCURRENT:
            found.get(self.queue(name), []).sort()
        same(found, {self.queue(name): expected for name, expected in RUNS.items()}, "the runs of the jobs")
        same([run["id"] for run in runs if "mail." in run["queue"]], ["reset", "newsletter"], "the order of the priorities")

    def check_effects(self):
        for queue, (name, reason) in DEAD_LETTERS.items():
            letter = dead_letter(self.stand, self.queue(queue))
            assert letter["transactionId"] == name and reason in letter["errorMessage"], f"the dead letter of {queue} is wrong: {letter}"
        same(self.stand.sql(f"SELECT click FROM clicks WHERE shop = '{self.name}' ORDER BY click"), ["1", "2"], "the committed clicks")

    def check_programs(self):
        self.check_producer()
        self.start("worker")
        self.check_runs(self.finish())
        self.check_effects()
        self.check_timers()
