"""Checks the programs in the folder `basics`: pushes, retries, groups, schedules, lease renewals and acks in a transaction."""

import time
import uuid

from shop import SECONDS, Shop
from stand import fields, request, same, wait_for

ORDERS = [f"{name}-{n}" for name in ("ann", "bob") for n in (1, 2, 3)]
# How often each mail runs. Its queue allows one retry, which a request to retry later does not use up.
MAILS = {"flaky": 2, "broken": 2, "later": 3, "invalid": 1, "delayed": 1}
GROUPS = [("orders", "billing"), ("orders", "audit"), ("mail", "__QUEUE_MODE__"), ("payments", "billing"), ("reports", "reports")]


class Basics(Shop):
    folder = "basics"

    def wait_for(self, what, condition):
        def is_met():
            assert self.process.poll() is None, f"the worker exited before {what}"
            return condition()

        return wait_for(what, is_met, SECONDS, every=0.5)

    def check_producer(self):
        self.start("producer")
        (printed,) = self.finish()
        queued = [[[name, "queued"] for name in names] for names in (ORDERS, MAILS)]
        same(printed["pushes"], [*queued[0], ["ann-1", "duplicate"], *queued[1], ["committed", "staged"]], "the results of the pushes")
        same(printed["refusal"], 400, "the status of an invalid declaration")
        options = {"ordered": False, "retryLimit": 1, "retryDelay": 10, "retryBackoff": 2}
        same(fields([printed["options"]], options), [options], "the declared options")
        timer = self.stand.api("GET", f"timers/{self.name}.reports/yearly")
        repeat = {"cron": "0 0 29 2 *", "timeZone": "Europe/Paris"}
        same(fields([timer["repeat"]], repeat), [repeat], "the schedule")
        same(fields([timer], ("partition", "headers")), [{"partition": "ann", "headers": {"by": "cron"}}], "the scheduled message")
        same(self.stand.api("GET", f"timers/{self.name}.reports/dropped")["found"], False, "whether a cancelled schedule exists")
        return str(uuid.UUID(printed["generatedId"]))

    def lease_end(self):
        """The end of the lease on the slow job, if it is running."""
        status, listed = request(self.stand.port, "GET", f"/api/v1/consumer-groups/reports/queues/{self.name}.reports/jobs", timeout=60)
        return next((job["leaseExpiresAt"] for job in listed["jobs"]), None) if status == 200 else None

    def run_worker(self):
        self.start("worker")
        first = self.wait_for("the start of the slow job", self.lease_end)
        self.wait_for("a renewal of its lease", lambda: self.lease_end() not in (first, None))
        self.report.touch()
        self.wait_for("the first pop of latecomers", lambda: self.has_group("latecomers"))
        for queue, group in GROUPS:
            path = f"resources/queues/{self.name}.{queue}/depth?group={group}"
            self.wait_for(f"the end of {queue} for {group}", lambda path=path: self.stand.api("GET", path)["pending"] == 0)
        self.process.terminate()
        return self.finish()

    def has_group(self, group):
        return request(self.stand.port, "GET", f"/api/v1/consumer-groups/{group}/queues/{self.name}.orders/jobs", timeout=60)[0] == 200

    def check_runs(self, runs, generated_id):
        """Jobs of one partition must run in order on the ordered queue. A group that starts with new messages must get none."""

        def run(handler, name, partition, data, **headers):
            return {"handler": handler, "id": name, "partition": partition, "data": data, "headers": headers}

        def order(handler, name):
            return run(handler, name, name[:3], {"total": int(name[-1]), "city": "Köln"}, type="order")

        def lane(each):
            return each["handler"], each["id"] if each["handler"] == "send" else each["partition"]

        expected = [
            *(order("audit", name) for name in ORDERS),
            *(order("bill", name) for name in sorted([*ORDERS, "ann-2"])),
            *(run("send", name, "Default", name) for name, times in MAILS.items() for _ in range(times)),
            *[run("pay", "committed", "ann", 2, by="sql")] * 2,
            run("report", generated_id, "Default", "slow"),
        ]
        same(sorted(fields(runs, expected[0]), key=lane), sorted(expected, key=lane), "the runs of the jobs")
        attempts = {}
        for each in runs:
            key = each["handler"], each["id"]
            assert each["attempt"] > attempts.get(key, 0), f"the attempt did not rise: {each}"
            assert self.began - 1 < each["createdAt"] < time.time() + 1, f"the creation time is wrong: {each}"
            attempts[key] = each["attempt"]

    def check_effects(self):
        letters = self.stand.api("GET", f"dlq?queue={self.name}.mail")["messages"]
        reasons = {letter["transactionId"]: letter["errorMessage"].rpartition(": ")[2] for letter in letters}
        same(reasons, {"broken": "mailbox full", "invalid": "no such address"}, "the dead letters")
        same(self.stand.sql(f"SELECT run FROM payments WHERE shop = '{self.name}'"), ["2"], "the payments that have committed")
        expected = [*({"transactionId": name, "data": int(name[-1])} for name in ORDERS), {"transactionId": "payment-2", "data": 2}]
        same(fields(self.stand.read(f"{self.name}.receipts", "later", len(expected)), expected[0]), expected, "the receipts")

    def check_programs(self):
        generated_id = self.check_producer()
        self.check_runs(self.run_worker(), generated_id)
        self.check_effects()
