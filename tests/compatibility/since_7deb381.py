"""Fills and checks the data that releases since 7deb381 can store: limits per partition, priorities, follow-ups and new counts of attempts.

`since_11b5709.py` explains why none of it expires.
"""

from since_11b5709 import EXTEND_LEASES, LEASE_FIELDS, UNORDERED, ack, expect_attempts, lease, push
from since_38750cb import ENCRYPTED, jobs_path, problems
from since_c4abe8e import FOREVER, HEADERS, create, dead_letter, sql_push
from stand import fields, same, wait_for

FOLLOW_UP = {**HEADERS, "queen-wait": "earlier"}
OPTIONS = {
    "slots": {**UNORDERED, "maxConcurrencyPerPartition": 2},
    # The lowest rate allows one delivery in 1,000,000 seconds.
    "rated": {**UNORDERED, "maxRatePerPartition": 0.000001},
    # The order of their priorities differs from those of their names and of their creation.
    "ranked.bulk": {**UNORDERED, "priority": -5},
    "ranked.urgent": {**UNORDERED, "priority": 10},
    "ranked.normal": {**FOREVER, "priority": 0},
}
WAITING = {"follow-ups": UNORDERED, "secret-follow-ups": {**UNORDERED, **ENCRYPTED}}
POSTPONED = {"postponed": FOREVER, "postponed-jobs": UNORDERED}
# A message is stuck after five deliveries that are not excused.
DELIVERIES = 6


def expect_rows(stand, table, condition, count):
    """Makes sure that the recording holds a state that the API does not show."""
    same(stand.sql(f"SELECT count(*) FROM queen.{table} WHERE {condition}"), [str(count)], f"the rows of {table} where {condition}")


def pop_one(stand, queue, query="&batch=1"):
    (message,) = wait_for(f"a message of {queue}", lambda: stand.pop(queue, "workers", f"&details=true&wait=true&timeout=500{query}"), 60)
    return message


def ack_offset(message, status):
    return f"SELECT queen.ack_offset('{message['leaseId']}', '{message['partitionId']}', {message['offset']}, '{status}')"


def fill_limits(stand):
    """Leaves a partition whose slots are all held, and one that has used up its rate."""
    create(stand, "slots", ["first", "second", "next", "last"], OPTIONS["slots"])
    held = [message for _ in range(2) for message in lease(stand, "slots")]
    create(stand, "rated", ["completed", "next", "last"], OPTIONS["rated"])
    ack(stand, lease(stand, "rated"))
    for queue in ("slots", "rated"):
        push(stand, queue, "b", "other")
    return held


def fill_priorities(stand):
    for queue, options in OPTIONS.items():
        if "priority" in options:
            stand.api("POST", "configure", {"queue": queue, "labelsFromName": True, "options": options})
            push(stand, queue, "a", queue)


def hold_back(stand, queue):
    """Lets a pop reach the follow-up of the partition `a`, which must then wait."""

    def is_waiting():
        same(stand.pop(f"{queue}/partition/a", "workers", "&leaseSeconds=86400"), [], f"what a group gets of {queue} before its follow-up")
        return stand.api("GET", f"{jobs_path(queue)}?state=waiting&partition=a")["jobs"]

    expected = {"transactionId": "follow-up", "waitsFor": "earlier_jobs"}
    same(fields(wait_for(f"the waiting job of {queue}", is_waiting, 60), expected), [expected], f"the waiting jobs of {queue}")


def fill_waiting(stand, queue):
    """Leaves a follow-up that a pop has held back, behind a dead letter and a leased job."""
    create(stand, queue, ["dead", "running"], WAITING[queue])
    push(stand, queue, "a", "follow-up", headers=FOLLOW_UP)
    ack(stand, lease(stand, queue), "dlq")
    held = lease(stand, queue)
    hold_back(stand, queue)
    return held


def fill_other_follow_ups(stand):
    """Leaves follow-ups that no pop has reached: a stored one, a delayed one and a dead letter. Prepares the queues for two more."""
    for source in ("stored", "delayed", "staged", "spooled"):
        create(stand, f"{source}-follow-up", ["earlier"], UNORDERED)
    push(stand, "stored-follow-up", "a", "follow-up", headers=FOLLOW_UP)
    push(stand, "delayed-follow-up", "a", "follow-up", headers=FOLLOW_UP, delayMs=1)
    stand.api("POST", "configure", {"queue": "dead-follow-up", "options": UNORDERED})
    push(stand, "dead-follow-up", "a", "follow-up", headers=FOLLOW_UP)
    ack(stand, lease(stand, "dead-follow-up"), "dlq")


def fill_postponed(stand):
    """Leaves messages whose deliveries are excused by the delays that followed them. Without those delays, a message is stuck."""
    for queue, options in POSTPONED.items():
        for name, delay in ((queue, {"delayMs": 1}), (f"never-{queue}", {})):
            create(stand, name, ["repeated"], options)
            for _ in range(DELIVERIES - 1):
                ack(stand, lease(stand, name), "retry", **delay)
            ack(stand, lease(stand, name), "retry")
    for table in ("log_consumers", "deliveries"):
        expect_rows(stand, table, f"excused_attempts = {DELIVERIES - 1}", 1)


def fill_unstarted(stand):
    """Leaves messages that have run once, and were then handed back without having started."""
    for queue, options in (("unstarted", FOREVER), ("unstarted-jobs", UNORDERED)):
        create(stand, queue, ["returned"], options)
        for started in (True, False):
            ack(stand, lease(stand, queue), "retry", started=started)


def fill_later_failure(stand):
    """Leaves a cursor that has marked the failure of a message behind an unfinished one."""
    create(stand, "marked", ["earlier", "failed"])
    _, failed = stand.pop("marked", "workers", "&autopilot=true&wait=true&timeout=5000")
    ack(stand, [failed], "failed")
    ack(stand, [pop_one(stand, "marked", "&autopilot=true")], "retry")
    expect_rows(stand, "log_consumers", "-1 = ANY (expired_ends)", 1)


def fill_reduced_lease(stand):
    """Leaves a lease from which an operator has taken one job."""
    create(stand, "reduced", ["taken", "running"], UNORDERED)
    _, running = lease(stand, "reduced", batch=2)
    stand.api("POST", f"{jobs_path('reduced')}/dead-letter", {"partition": "a", "transactionId": "taken"})
    expect_rows(stand, "leases", "partition_ids = '{}'", 1)
    return [running]


def fill_database(stand):
    """Returns what the checks need. The firing of timers must be paused."""
    for fill in (fill_priorities, fill_other_follow_ups, fill_postponed, fill_unstarted, fill_later_failure):
        fill(stand)
    create(stand, "staged-offsets", ["dead", "next"], UNORDERED)
    leases = {"slots": fill_limits(stand), "reduced": fill_reduced_lease(stand), **{queue: fill_waiting(stand, queue) for queue in WAITING}}
    stand.sql(EXTEND_LEASES)
    return {"leases": {queue: fields(held, LEASE_FIELDS) for queue, held in leases.items()}}


def stage_follow_up(stand):
    """Maintenance mode must be on, which keeps the message in its staging table."""
    sql_push(stand, "staged-follow-up", "follow-up", headers=FOLLOW_UP)


def fill_spool(stand):
    """Maintenance mode must be on."""
    same(push(stand, "spooled-follow-up", "a", "follow-up", headers=FOLLOW_UP), "buffered", "the push of a follow-up to the spool")


def unprocessed_statements(stand):
    """The statements whose effects the dump must hold before a broker has processed them. They change no exported record."""
    return [ack_offset(pop_one(stand, "staged-offsets"), "dlq")]


def renew(stand):
    """Dates today the delivery that has used up a rate. Call this before a broker migrates the restored database."""
    stand.sql("UPDATE queen.log_consumers SET rate_at = now() + interval '1000000 seconds' WHERE rate_at IS NOT NULL")


def expect_limited(stand, queue, name):
    same(stand.pop(f"{queue}/partition/a", "workers"), [], f"what a partition of {queue} delivers at its limit")
    (group,) = stand.api("GET", f"resources/queues/{queue}/partitions/a/messages/{name}")["groups"]
    same(group.get("waitsFor"), "partition_limit", f"why {name} of {queue} waits")


def check_limits(stand, leases, is_imported):
    """An export file holds neither the slots in use nor the rate that is used up."""
    for queue in ("slots", "rated"):
        expect_attempts(stand, f"{queue}/partition/b", {"other": 1})
    held = list(expect_attempts(stand, "slots", {"first": 2, "second": 2}).values()) if is_imported else leases["slots"]
    expect_limited(stand, "slots", "next")
    ack(stand, held[:1])
    expect_attempts(stand, "slots", {"next": 1})
    if is_imported:
        expect_attempts(stand, "rated", {"next": 1})
    expect_limited(stand, "rated", "last" if is_imported else "next")


def check_priorities(stand):
    def pop():
        response = stand.api("GET", "pop?namespace=ranked&consumerGroup=workers&subscriptionMode=all&autoAck=true&wait=true&timeout=500")
        return response and response["messages"]

    served = [message["queue"] for _ in range(3) for message in wait_for("a message of the namespace ranked", pop, 60)]
    same(served, ["ranked.urgent", "ranked.normal", "ranked.bulk"], "the order of the priorities")


def expect_follow_up(stand, queue, earlier, dead_letters=0):
    """The follow-up must wait until the leased messages in `earlier` are completed. Waiting must not count as an attempt."""
    hold_back(stand, queue)
    ack(stand, earlier)
    expected = {"data": "follow-up", "headers": FOLLOW_UP, "deliveryAttempt": 1, "deadLettersBefore": dead_letters}
    same(fields([pop_one(stand, queue)], expected), [expected], f"the follow-up of {queue}")


def check_follow_ups(stand, leases, is_imported):
    for queue in WAITING:
        expect_follow_up(stand, queue, lease(stand, queue) if is_imported else leases[queue], dead_letters=1)
    for source in ("stored", "delayed", "staged", *(() if is_imported else ("spooled",))):
        queue = f"{source}-follow-up"
        expect_follow_up(stand, queue, lease(stand, queue))
    same(dead_letter(stand, "dead-follow-up")["headers"], FOLLOW_UP, "the headers of a follow-up that is a dead letter")


def check(stand, recorded, is_imported):
    """Checks the data that both the database and the export file hold. Maintenance mode must be off, and timers must be firing."""
    for queue, options in OPTIONS.items():
        same(fields([stand.api("GET", f"resources/queues/{queue}")["options"]], options), [options], f"the options of {queue}")
    check_limits(stand, recorded["leases"], is_imported)
    check_priorities(stand)
    check_follow_ups(stand, recorded["leases"], is_imported)
    for queue in ("unstarted", "unstarted-jobs"):
        same(pop_one(stand, queue)["attempt"], 2, f"the attempt of a message of {queue} that was handed back")


def check_postponed(stand):
    def stuck():
        found = {queue for kind, queue in problems(stand) if kind == "stuck_messages"}
        return found if all(f"never-{queue}" in found for queue in POSTPONED) else None

    same(wait_for("the stuck messages", stuck, 60) & POSTPONED.keys(), set(), "the queues whose postponed messages count as stuck")


def check_reduced_lease(stand, running):
    """An ack of the whole lease would also commit the effects of the job that the operator has taken."""
    whole = f"PERFORM queen.ack('{running[0]['leaseId']}'); RAISE 'the ack of a reduced lease succeeded'"
    stand.sql(f"DO $$ BEGIN {whole}; EXCEPTION WHEN SQLSTATE 'QL001' THEN NULL; END $$")
    ack(stand, running)


def check_database(stand, recorded):
    """Also checks the excused attempts, marks, leases and staged acks, which the export file does not hold."""
    check(stand, recorded, is_imported=False)
    check_postponed(stand)
    check_reduced_lease(stand, recorded["leases"]["reduced"])
    for name, failures in (("earlier", 0), ("failed", 1)):
        message = pop_one(stand, "marked", "&autopilot=true")
        same((message["transactionId"], message["failures"]), (name, failures), "the next message of marked, and its failures")
        ack(stand, [message])

    same(dead_letter(stand, "staged-offsets")["transactionId"], "dead", "the dead letter of a staged ack by offset")
    by_offset = ack_offset(pop_one(stand, "staged-offsets"), "completed")
    same(stand.sql(f"SET SESSION AUTHORIZATION shop; {by_offset}"), ["t"], "an ack by offset by a granted role")
