"""Fills and checks the data that releases since 11b5709 can store: unordered queues, limits, erasures, delayed pushes and SQS queues.

The result must not depend on the day of the check. A lease or delay has therefore either ended before the recording, or lasts for decades.
The API allows less, so SQL extends them. It changes only their end, because a broker repairs a row whose start is in the future.

An export file holds no leases, so the checks expect a leased message to be delivered again after an import.
"""

import time

import since_11b5709_sqs
from since_c4abe8e import FOREVER, HEADERS, create, dead_letter, expect_messages, sql_ack
from stand import fields, request, same, wait_for

DECADES = 2_000_000_000
UNORDERED = {**FOREVER, "ordered": False}
OPTIONS = {
    "jobs": {**UNORDERED, "retryLimit": 1},
    "crashing-jobs": {**UNORDERED, "maxDeliveries": 2},
    "suspects": {**FOREVER, "maxDeliveries": 2},
    "limited": {**UNORDERED, "maxConcurrency": 1, "maxMessagesPerSecond": 906},
    "bounded": {**FOREVER, "maxStoredBytes": 10**11, "deadLetterRetentionSeconds": DECADES + 1, "groupExpirySeconds": DECADES + 2},
}
LEASE_FIELDS = ("transactionId", "partitionId", "leaseId")
EXTEND_LEASES = "; ".join(
    f"UPDATE queen.{table} SET {end} = '2100-01-01Z' WHERE {end} > now() + interval '1 hour'"
    for table, end in (("deliveries", "due_at"), ("log_consumers", "lease_expires_at"))
)


def push(stand, queue, partition, name, **item):
    item = {"queue": queue, "partition": partition, "transactionId": name, "payload": name, "headers": HEADERS, **item}
    return stand.api("POST", "push", {"items": [item]})[0]["status"]


def lease(stand, queue, seconds=86_400, batch=1):
    """The next messages of the group `workers`."""
    query = f"&batch={batch}&leaseSeconds={seconds}&wait=true&timeout=500"
    return wait_for(f"a message of {queue}", lambda: stand.pop(queue, "workers", query), 60, every=0)


def ack(stand, messages, status="completed", **more):
    items = [{**item, "status": status, **more} for item in fields(messages, LEASE_FIELDS)]
    results = stand.api("POST", "ack/batch", {"consumerGroup": "workers", "acknowledgments": items})
    assert all(result["success"] and not result["noop"] for result in results), results


def crash(stand, queue):
    """Lets the lease on the next message expire."""
    lease(stand, queue, seconds=1)
    time.sleep(1.5)


def erase(stand, path):
    assert stand.api("DELETE", f"resources/queues/erased/partitions/{path}")["complete"]


def fill_fired_timer(stand):
    """Leaves a repeating timer that has fired. Timers must still be firing."""
    stand.api("POST", "configure", {"queue": "ticks", "options": FOREVER})
    timer = {"op": "schedule", "queue": "ticks", "timerKey": "daily", "txn": "daily", "payload": "MQ=="}
    stand.api("POST", "timers", {"operations": [{**timer, "delayMs": 0, "repeat": {"everySeconds": 86_400}}]})
    stand.read("ticks", "recorder", 1)


def fill_jobs(stand):
    """Leaves a message of an unordered queue in each state. Finished messages lie between the unfinished ones."""
    names = ["leased", "completed", "waiting", "dead", "failed", "expired"]
    create(stand, "jobs", [*names, "new"], OPTIONS["jobs"])
    held = {name: lease(stand, "jobs") for name in names[:-1]}
    lease(stand, "jobs", seconds=1)
    ack(stand, held["completed"])
    ack(stand, held["waiting"], "failed", delayMs=2_592_000_000)
    ack(stand, held["dead"], "dlq", error="card declined")
    ack(stand, held["failed"], "failed", delayMs=1)
    return held["leased"]


def fill_suspects(stand):
    """Leaves an expired last delivery on an unordered queue. On an ordered one, a live last delivery blocks another suspect."""
    create(stand, "crashing-jobs", ["crashing"], OPTIONS["crashing-jobs"])
    create(stand, "suspects", ["last"], OPTIONS["suspects"])
    push(stand, "suspects", "b", "blocked")
    for queue in ("crashing-jobs", "crashing-jobs", "suspects/partition/a", "suspects/partition/b"):
        crash(stand, queue)
    return lease(stand, "suspects/partition/a")


def fill_limits(stand):
    """Leaves a group at its maxConcurrency, a paused group, a group in mode `new`, and a full queue."""
    create(stand, "limited", ["running", "next"], OPTIONS["limited"])
    create(stand, "bounded", ["dead", "unread"], OPTIONS["bounded"])
    ack(stand, lease(stand, "bounded"), "dlq")
    stand.api("POST", "consumer-groups/workers/queues/bounded/pause")
    stand.api("GET", "pop/queue/bounded?consumerGroup=latecomers&subscriptionMode=new")
    create(stand, "full", ["stored"])
    stand.api("POST", "configure", {"queue": "full", "options": {**FOREVER, "maxStoredBytes": 1}})
    return lease(stand, "limited")


def fill_reordered(stand):
    """Leaves a queue that was unordered for a while."""
    create(stand, "reordered", ["completed", "first", "second"], UNORDERED)
    ack(stand, lease(stand, "reordered"))
    stand.api("POST", "configure", {"queue": "reordered", "options": {**FOREVER, "ordered": True}})


def fill_erasures(stand):
    """Leaves a message that was removed under a lease, and an erased partition. It gets a new message, or it would be cleaned up."""
    create(stand, "erased", ["first", "removed", "last"])
    held = lease(stand, "erased/partition/a", batch=2)
    erase(stand, "a/messages/removed")
    push(stand, "erased", "b", "erased")
    erase(stand, "b")
    push(stand, "erased", "b", "kept")
    return held


def fill_delays(stand):
    stand.api("POST", "configure", {"queue": "delayed", "options": FOREVER})
    push(stand, "delayed", "a", "relative", delayMs=1)
    push(stand, "delayed", "b", "absolute", deliverAt=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 2)))
    stand.api("PUT", "kv/billing/offer", {"value": 5, "ttlSeconds": DECADES})
    # This write keeps the expiry, so the key stores separately when that was set.
    stand.api("POST", "kv", {"operations": [{"op": "incr", "ns": "billing", "key": "offer", "delta": 1, "ttlSeconds": 1}]})


def fill_database(stand):
    """Returns what the checks need. The firing of timers must be paused."""
    fills = {"jobs": fill_jobs, "suspects": fill_suspects, "limited": fill_limits, "erased": fill_erasures}
    leases = {queue: fields(fill(stand), LEASE_FIELDS) for queue, fill in fills.items()}
    fill_reordered(stand)
    fill_delays(stand)
    create(stand, "staged-jobs", ["dead", "retried"], UNORDERED)
    recorded = {"leases": leases, "key": stand.api("GET", "kv/billing/offer"), "sqs": since_11b5709_sqs.fill_database(stand)}
    stand.sql(EXTEND_LEASES)
    return recorded


def fill_spool(stand):
    """Spools messages before and after erasures. Maintenance mode must be on."""
    erase(stand, "spooled-after")
    spooled = {"spooled-after": ["kept"], "spooled-before": ["erased"], "spooled-removed": ["removed", "kept"]}
    for partition, names in spooled.items():
        same([push(stand, "erased", partition, name) for name in names], ["buffered"] * len(names), "the pushes to the spool")
    erase(stand, "spooled-before")
    erase(stand, "spooled-removed/messages/removed")


def unprocessed_statements(stand):
    """The statements whose effects the dump must hold before a broker has processed them. They change no exported record."""
    (dead,), (retried,) = lease(stand, "staged-jobs"), lease(stand, "staged-jobs")
    acks = [sql_ack(dead, "'dlq', 'card declined'"), sql_ack(retried, "'failed', delay_ms => 1")]
    return [*acks, *since_11b5709_sqs.unfinished_work()]


def renew_erasures(stand):
    """Dates the erasures of spooled messages today. Call this before a broker migrates the restored database.

    A broker may forget an erasure after a week or a year, and ignores one in the future, so no recorded time would last.
    """
    stand.sql("UPDATE queen.erasures SET erased_at = now() WHERE partition IN ('spooled-before', 'spooled-removed')")


def expect_attempts(stand, queue, attempts):
    """Leases these messages in any order, and no others. Returns them by name."""
    found = {message["transactionId"]: message for _ in attempts for message in lease(stand, queue)}
    same({name: message["deliveryAttempt"] for name, message in found.items()}, attempts, f"the deliveries of {queue}")
    same(stand.pop(queue, "workers"), [], f"the other messages of {queue}")
    return found


def dead_letters(stand, queue):
    return sorted(letter["transactionId"] for letter in stand.api("GET", f"dlq?queue={queue}")["messages"])


def check_jobs(stand, leases, is_imported):
    found = expect_attempts(stand, "jobs", {"failed": 2, "expired": 2, "new": 1, **({"leased": 2} if is_imported else {})})
    ack(stand, [found["leased"]] if is_imported else leases["jobs"])
    ack(stand, [found["new"]])
    # Only the message that has failed before has used up its retry.
    for name in ("failed", "expired"):
        ack(stand, [found[name]], "failed")
    same(dead_letters(stand, "jobs"), ["dead", "failed"], "the dead letters of jobs")
    ack(stand, lease(stand, "jobs"))
    same(stand.api("GET", "resources/queues/jobs/depth?group=workers")["pending"], 1, "the jobs that wait for their retry")
    expect_messages(stand, "reordered", "workers", ["first", "second"])


def check_limits(stand, leases, is_imported):
    for queue, options in OPTIONS.items():
        same(fields([stand.api("GET", f"resources/queues/{queue}")["options"]], options), [options], f"the options of {queue}")
    running = [expect_attempts(stand, "limited", {"running": 2})["running"]] if is_imported else leases["limited"]
    same(stand.pop("limited", "workers"), [], "what a group at its maxConcurrency gets")
    ack(stand, running)
    expect_attempts(stand, "limited", {"next": 1})

    same(dead_letters(stand, "bounded"), ["dead"], "the dead letters of bounded")
    same(stand.pop("bounded", "workers"), [], "what a paused group gets")
    stand.api("POST", "consumer-groups/workers/queues/bounded/resume")
    push(stand, "bounded", "a", "new")
    expect_messages(stand, "bounded", "workers", ["unread", "new"])
    expect_messages(stand, "bounded", "latecomers", ["new"])
    items = {"items": [{"queue": "full", "payload": 1}]}
    wait_for("a refused push to a full queue", lambda: request(stand.port, "POST", "/api/v1/push", items)[0] == 429, 60)


def check_erasures(stand):
    expect_messages(stand, "erased/partition/a", "later", ["first", "last"])
    expect_messages(stand, "erased/partition/b", "later", ["kept"])
    entries = stand.api("POST", "fetch", {"entries": [{"queue": "erased", "partition": name, "offset": 1} for name in "ab"]})["entries"]
    found = fields([entry["records"][0] for entry in entries], ("transactionId", "payload"))
    same(found, [{"transactionId": "removed", "payload": None}, {"transactionId": "kept", "payload": "kept"}], "the messages at offset 1")
    same(push(stand, "erased", "a", "removed"), "duplicate", "a repeated push of a removed message")
    same(push(stand, "erased", "b", "erased"), "queued", "a repeated push to an erased partition")


def check(stand, recorded, is_imported):
    """Checks the data that both the database and the export file hold. Maintenance mode must be off, and timers must be firing."""
    check_jobs(stand, recorded["leases"], is_imported)
    check_limits(stand, recorded["leases"], is_imported)
    check_erasures(stand)
    expect_messages(stand, "delayed", "later", ["relative", "absolute"])
    same(stand.api("GET", "timers/ticks/daily")["repeat"]["everySeconds"], 86_400, "the timer that has fired")
    same(fields([stand.api("GET", "kv/billing/offer")], recorded["key"]), [recorded["key"]], "the key that expires")
    since_11b5709_sqs.check(stand, recorded["sqs"], is_imported)


def check_database(stand, recorded):
    """Also checks the leases, the spool and the unfinished work, which the export file does not hold."""
    check(stand, recorded, is_imported=False)
    leases = recorded["leases"]
    ack(stand, leases["erased"])
    expect_messages(stand, "erased/partition/a", "workers", ["last"])

    same(stand.pop("suspects", "workers"), [], "what a group gets during a suspect's last delivery")
    ack(stand, leases["suspects"])
    expect_attempts(stand, "suspects", {"blocked": 2})

    def is_dead():
        same(stand.pop("crashing-jobs", "workers"), [], "what a group gets after a last delivery has expired")
        return dead_letters(stand, "crashing-jobs") == ["crashing"]

    wait_for("the dead letter of crashing-jobs", is_dead, 60)

    same(dead_letter(stand, "staged-jobs")["errorMessage"], "card declined", "the staged dead letter of an unordered queue")
    expect_attempts(stand, "staged-jobs", {"retried": 2})

    for partition, kept in (("spooled-after", ["kept"]), ("spooled-before", []), ("spooled-removed", ["kept"])):
        # This push is stored after the partition's spooled messages.
        push(stand, "erased", partition, "new")
        expect_messages(stand, f"erased/partition/{partition}", "later", [*kept, "new"])
    since_11b5709_sqs.check_database_only(stand, recorded["sqs"])


def check_imported(stand, recorded):
    """Ends with a broker that requires authentication."""
    check(stand, recorded, is_imported=True)
    since_11b5709_sqs.check_key(stand, recorded["sqs"])
