"""Fills and checks the data that releases since 3b575af can store: declared lease times, initial offsets and encrypted last errors.

It also covers cron expressions that this release misread, whose schedules must keep their times.
`since_11b5709.py` explains why none of it expires.
"""

from datetime import datetime, timedelta

from since_11b5709 import UNORDERED, ack, lease, push
from since_8438b01 import store_cron
from since_c4abe8e import FOREVER, create
from stand import Stand, same

LEASES = {"declared-lease": ({"leaseTime": 77}, 77), "default-lease": ({}, 5)}
INITIAL_OFFSET = 5000
ENCRYPTED = {"secret-errors": FOREVER, "secret-job-errors": UNORDERED}
ERROR = "no account for Müller"
# The release fires this expression every day.
MISREAD_CRON = "0 0 * * SUN-SUN"


def fill_database(stand: Stand) -> None:
    """The firing of timers must be paused."""
    for queue, (options, _) in LEASES.items():
        create(stand, queue, ["leased"], FOREVER | options)

    # Retention raises this offset when it deletes a partition that has been empty for days.
    stand.api("POST", "configure", {"queue": "recreated", "options": FOREVER})
    stand.sql(f"UPDATE queen.queues SET initial_offset = {INITIAL_OFFSET} WHERE name = 'recreated'")
    push(stand, "recreated", "a", "first")

    for queue, options in ENCRYPTED.items():
        create(stand, queue, ["failed"], options | {"encryptionEnabled": True})
        ack(stand, lease(stand, queue), "failed", error=ERROR, delayMs=1)

    store_cron(stand, "misread", MISREAD_CRON, "2027-01-03")


def check(stand: Stand) -> None:
    """Checks a database or an imported file. Maintenance mode must be off, and timers must be firing."""
    for queue, (_, seconds) in LEASES.items():
        query = "consumerGroup=later&subscriptionMode=all&leaseSeconds=5&preferLeaseTime=true&wait=true"
        same(stand.api("GET", f"pop/queue/{queue}?{query}")["leaseSeconds"], seconds, f"the lease time of a worker on {queue}")

    push(stand, "recreated", "b", "later")
    for partition in "ab":
        (message,) = stand.pop(f"recreated/partition/{partition}", "later", "&details=true&wait=true")
        same(message["offset"], INITIAL_OFFSET, f"the first offset of the partition {partition}")

    for queue in ENCRYPTED:
        (group,) = stand.api("GET", f"resources/queues/{queue}/partitions/a/messages/failed")["groups"]
        same(group["lastError"], ERROR, f"the encrypted last error in {queue}")

    runs = [datetime.fromisoformat(message["transactionId"].partition("@")[2]) for message in stand.read("cron-misread", "later", 3)]
    same(runs, [runs[0] + timedelta(days=n) for n in range(len(runs))], f"the runs of {MISREAD_CRON}")
