"""Fills and checks the data that releases since c4abe8e can store: headers, retry options, stream state, limits and staged rows.

The recording has the firing of timers paused, so that its timers are still pending on the day that it is read.
"""

import json
import signal

from stand import fields, same, wait_for

HEADERS = {"type": "order.paid", "city": "Köln"}
FOREVER = {"dedupWindowSeconds": 2_000_000_000}
OPTIONS = {**FOREVER, "maxDeliveries": 9, "retryDelay": 250, "retryBackoff": 1.5, "retryDelayMax": 60_000}
TENANT = "00000000-0000-0000-0000-000000000001"
LIMITS = {"requestsPerSecond": 90_001, "messagesPerSecond": 90_002, "storedBytes": 10**12, "queues": 904, "parkedPops": 905}
QUOTA = {"maxRows": 901, "maxBytes": 10**9, "maxTimers": 903, "maxHorizonSeconds": 100_000_000, "maxQueries": 905}
STATE = {"10:01": {"acc": 30, "windowEnd": 120_000}, "nul\0key": [2**70, "Müller ✓"]}


def create(stand, queue, transaction_ids, options=FOREVER):
    stand.api("POST", "configure", {"queue": queue, "options": options})
    items = [{"queue": queue, "partition": "a", "transactionId": name, "payload": name, "headers": HEADERS} for name in transaction_ids]
    stand.api("POST", "push", {"items": items})


def lease(stand, queue, group):
    (message,) = stand.pop(queue, group, "&batch=1&wait=true&timeout=5000")
    return message


def sql_push(stand, queue, name, **options):
    stand.sql(f"SELECT queen.push('{queue}', 'a', '\"{name}\"', '{name}', '{json.dumps({'headers': HEADERS, **options})}')")


def sql_ack(message, arguments):
    return f"SELECT queen.ack('{message['leaseId']}', '{message['transactionId']}', {arguments})"


def dead_letter(stand, queue):
    """The only dead letter of the queue. A broker writes it shortly after an ack from SQL."""
    (letter,) = wait_for(f"a dead letter of {queue}", lambda: stand.api("GET", f"dlq?queue={queue}")["messages"], 60)
    return letter


def expect_messages(stand, queue, group, names):
    found = fields(stand.read(queue, group, len(names)), ("transactionId", "data", "headers"))
    same(found, [{"transactionId": name, "data": name, "headers": HEADERS} for name in names], f"the messages of {queue} for {group}")


def fill_acks(stand):
    """Leaves a message that is replayed for one group, a dead letter with headers, and a cursor with a retry delay."""
    create(stand, "payments", ["replayed", "dead", "delayed"], OPTIONS)
    stand.sql(sql_ack(lease(stand, "payments", "billing"), "'dlq'"))
    stand.api("POST", f"dlq/{dead_letter(stand, 'payments')['id']}/replay", {"onlyFailedGroup": True})
    stand.sql(sql_ack(lease(stand, "payments", "billing"), "'dlq', 'card declined'"))
    dead_letter(stand, "payments")
    stand.sql(sql_ack(lease(stand, "payments", "billing"), "'failed', delay_ms => 2592000000"))


def fill_timers(stand):
    stand.api("POST", "configure", {"queue": "mail", "options": FOREVER})
    timer = {"op": "schedule", "queue": "mail", "partition": "a", "timerKey": "http", "txn": "http", "payload": "Imh0dHAi"}
    stand.api("POST", "timers", {"operations": [{**timer, "delayMs": 0, "headers": HEADERS}]})
    sql_push(stand, "mail", "sql", delayMs=1, timerKey="sql")


def fill_streams(stand):
    create(stand, "sales", ["sale"])
    query = stand.call("POST", "/streams/v1/queries", {"name": "revenue", "source_queue": "sales", "config_hash": "9f2c"})
    message = lease(stand, "sales", "streams.revenue")
    cycle = {
        "query_id": query["query_id"],
        "partition_id": message["partitionId"],
        "consumer_group": "streams.revenue",
        "state_ops": [{"type": "upsert", "key": key, "value": value} for key, value in STATE.items()],
        "ack": {"transactionId": "sale", "leaseId": message["leaseId"]},
    }
    assert stand.call("POST", "/streams/v1/cycle", cycle)["success"]


def fill_hashes(stand):
    """Leaves the deduplication hash of a message that retention has deleted."""
    create(stand, "trimmed", ["deleted"], {**FOREVER, "retentionEnabled": True, "retentionSeconds": 1})
    wait_for("retention", lambda: stand.sql("SELECT 1 FROM queen.retention_history LIMIT 1"), 60)
    create(stand, "trimmed", ["kept"], {**FOREVER, "retentionEnabled": False, "retentionSeconds": 0})


def fill_subscriptions(stand):
    stand.pop("future/partition/a", "waiting")
    stand.api("GET", "pop?namespace=future&consumerGroup=waiting")
    # A subscription expires some time after its last pop.
    for table in ("queue_subscriptions", "label_subscriptions"):
        stand.sql(f"UPDATE queen.{table} SET seen_at = '2100-01-01Z'")


def fill_database(stand):
    stand.api("POST", "system/kv-timers", {"timersFire": False})
    # Otherwise the hashes of this queue would expire, and a later export would differ from the recorded one.
    stand.api("POST", "configure", {"queue": "secrets", "options": {**FOREVER, "encryptionEnabled": True}})
    stand.api("PUT", f"system/limits/{TENANT}", LIMITS)
    stand.api("PUT", "system/kv-timers/quotas/default", QUOTA)
    stand.sql("CALL queen.grant_ack('shop')")
    for fill in (fill_acks, fill_timers, fill_streams, fill_hashes, fill_subscriptions):
        fill(stand)
    create(stand, "refunds", ["refund"])
    stand.api("POST", "configure", {"queue": "staged", "options": FOREVER})


def stage_message(stand):
    """Pushes from SQL in maintenance mode, which keeps the message in its staging table."""
    sql_push(stand, "staged", "staged")


def dump_with_staged_rows(stand, dump, statements):
    """Dumps the database with an ack, a dead letter and a timer from SQL that the broker has not processed yet.

    The broker does not see the effects of `statements` before the dump either.
    """
    # The export file has no cursor in this queue, so the ack changes none of its records.
    message = lease(stand, "refunds", "billing")
    stand.broker.send_signal(signal.SIGSTOP)
    try:
        stand.sql(sql_ack(message, "'dlq', 'card declined'"))
        sql_push(stand, "reminders", "reminder", delayMs=1)
        for statement in statements:
            stand.sql(statement)
        stand.dump(dump)
    finally:
        stand.broker.send_signal(signal.SIGCONT)


def check(stand):
    """Checks the data that both the database and the export file hold. Maintenance mode must be off."""
    options = stand.api("GET", "resources/queues/payments")["options"]
    same(fields([options], OPTIONS), [OPTIONS], "the options of payments")
    expect_messages(stand, "payments", "later", ["replayed", "dead", "delayed"])
    same(stand.pop("payments", "later"), [], "what another group gets of a replay for billing")
    same(dead_letter(stand, "payments")["headers"], HEADERS, "the headers of the dead letter")
    expect_messages(stand, "staged", "later", ["staged"])

    (result,) = stand.api("POST", "push", {"items": [{"queue": "trimmed", "partition": "a", "transactionId": "deleted", "payload": 1}]})
    same(result["status"], "duplicate", "a repeated push of a message that retention has deleted")

    query = stand.call("POST", "/streams/v1/queries", {"name": "revenue", "source_queue": "sales", "config_hash": "9f2c"})
    (shard,) = stand.call("POST", "/streams/v1/state/partitions", {"query_id": query["query_id"]})["partitions"]
    rows = stand.call("POST", "/streams/v1/state/get", {"query_id": query["query_id"], "partition_id": shard["partition_id"]})["rows"]
    same({row["key"]: row["value"] for row in rows}, STATE, "the stream state")

    same(stand.api("GET", "system/kv-timers/quotas/default")["quota"], QUOTA, "the quota")
    stand.api("POST", "system/kv-timers", {"timersFire": True})
    expect_messages(stand, "mail", "later", ["http", "sql"])


def check_database_only(stand):
    """Checks the staged rows and the grant, which the export file does not hold. Timers must be firing."""
    expected = {"transactionId": "refund", "data": "refund", "headers": HEADERS, "errorMessage": "card declined"}
    same(fields([dead_letter(stand, "refunds")], expected), [expected], "the staged dead letter")
    expect_messages(stand, "reminders", "later", ["reminder"])
    ack = sql_ack(lease(stand, "sales", "shop"), "'retry', delay_ms => 0")
    same(stand.sql(f"SET SESSION AUTHORIZATION shop; {ack}"), ["t"], "a delayed ack by a granted role")
