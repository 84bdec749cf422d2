"""Fills a database and a spool through one broker, and checks their contents through a later one.

Nothing that is written here may expire, because it is read years later.
"""

import signal

import exported
import since_3b575af
import since_7deb381
import since_11b5709
import since_8438b01
import since_38750cb
import since_c4abe8e
from stand import fields, same

QUEUES = {
    "orders": {"dedupWindowSeconds": 2_000_000_000, "leaseTime": 123, "retryLimit": 7},
    "secrets": {"encryptionEnabled": True},
}
PAYLOADS = [{"n": 1}, "Müller ✓", 2**70, {"compressed": "long " * 400}, None, [1.5, {"nested": True}]]
MESSAGE_FIELDS = ("id", "transactionId", "partition", "partitionId", "createdAt", "data")
LETTER_FIELDS = ("transactionId", "queue", "partition", "consumerGroup", "errorMessage", "data")


def push(stand, queue, partition, prefix, expected_status):
    items = [
        {"queue": queue, "partition": partition, "transactionId": f"{prefix}-{partition}-{n}", "payload": payload}
        for n, payload in enumerate(PAYLOADS)
    ]
    results = stand.api("POST", "push", {"items": items})
    assert [result["status"] for result in results] == [expected_status] * len(items), results
    return [
        {"id": result["message_id"], "transactionId": item["transactionId"], "partition": partition, "data": item["payload"]}
        for item, result in zip(items, results, strict=True)
    ]


def settle(stand, queue, status):
    """Lets the group `billing` settle the next message of the partition `a`."""
    (message,) = stand.pop(f"{queue}/partition/a", "billing", "&batch=1&wait=true&timeout=5000")
    ack = {name: message[name] for name in ("transactionId", "partitionId", "leaseId")}
    (result,) = stand.api("POST", "ack", {**ack, "consumerGroup": "billing", "status": status, "error": "card declined"})
    assert result["success"], result


def dead_letters(stand):
    return [letter for queue in QUEUES for letter in fields(stand.api("GET", f"dlq?queue={queue}")["messages"], LETTER_FIELDS)]


def fill_database(stand):
    """Returns what a later broker must find."""
    contents = {"stored": {}}
    for queue, options in QUEUES.items():
        stand.api("POST", "configure", {"queue": queue, "options": options})
        count = sum(len(push(stand, queue, partition, "stored", "queued")) for partition in "ab")
        contents["stored"][queue] = fields(stand.read(queue, "recorder", count), MESSAGE_FIELDS)
        settle(stand, queue, "completed")
        settle(stand, queue, "dlq")
    contents["deadLetters"] = dead_letters(stand)
    stand.api("PUT", "kv/billing/rate", {"value": 19, "forever": True})
    contents["key"] = fields([stand.api("GET", "kv/billing/rate")], ("value", "version"))
    timer = {"op": "schedule", "queue": "reports", "timerKey": "yearly", "txn": "yearly", "payload": "MQ=="}
    stand.api("POST", "timers", {"operations": [{**timer, "repeat": {"cron": "0 0 1 1 *"}}]})
    stand.sql("CALL queen.grant_push('shop')")
    since_11b5709.fill_fired_timer(stand)
    since_c4abe8e.fill_database(stand)
    # These keys tell the checks which kinds of data a recording has.
    contents["sinceC4abe8e"] = True
    contents["since11b5709"] = since_11b5709.fill_database(stand)
    contents["since38750cb"] = since_38750cb.fill_database(stand)
    contents["since7deb381"] = since_7deb381.fill_database(stand)
    contents["since8438b01"] = since_8438b01.fill_database(stand)
    since_3b575af.fill_database(stand)
    contents["since3b575af"] = True
    return contents


def write_export(stand, path):
    stand.api("POST", "system/maintenance", {"enabled": True})
    since_c4abe8e.stage_message(stand)
    since_7deb381.stage_follow_up(stand)
    since_8438b01.stage_capitals(stand)
    exported.write(stand, path)


def fill_spool(stand, contents, dump):
    """Spools pushes in maintenance mode and during an outage, dumps the database in between, and kills the broker."""
    stand.api("POST", "system/maintenance", {"enabled": True})
    spooled = {queue: push(stand, queue, "a", "maintenance", "buffered") for queue in QUEUES}
    for release in (since_11b5709, since_7deb381, since_8438b01):
        release.fill_spool(stand)
    statements = [
        *since_11b5709.unprocessed_statements(stand),
        *since_38750cb.unprocessed_statements(stand, contents["since38750cb"]),
        *since_7deb381.unprocessed_statements(stand),
        *since_8438b01.unprocessed_statements(),
    ]
    since_c4abe8e.dump_with_staged_rows(stand, dump, statements)
    stand.postgres.send_signal(signal.SIGINT)
    stand.postgres.wait()
    for queue in (*QUEUES, "created-by-the-spool"):
        spooled.setdefault(queue, []).extend(push(stand, queue, "a", "outage", "buffered"))
    stand.broker.kill()
    stand.broker.wait()
    contents["spooled"] = spooled


def restore(stand, contents, dump):
    stand.client("pg_restore", "--exit-on-error", dump)
    if "since11b5709" in contents:
        since_11b5709.renew_erasures(stand)
    if "since38750cb" in contents:
        since_38750cb.renew(stand)
    if "since7deb381" in contents:
        since_7deb381.renew(stand)
    if "since8438b01" in contents:
        since_8438b01.renew(stand)


def check_messages(stand, contents, names):
    """Compares the fields in `names` of the stored messages."""
    for queue, recorded in contents["stored"].items():
        messages = fields(recorded, names)
        options = stand.api("GET", f"resources/queues/{queue}")["options"]
        same({name: options[name] for name in QUEUES[queue]}, QUEUES[queue], f"the options of {queue}")
        same(fields(stand.read(queue, "later", len(messages)), names), messages, f"the messages of {queue}")
        unread = messages[2:]
        same(fields(stand.read(queue, "billing", len(unread)), names), unread, f"what billing has left in {queue}")
        same(stand.pop(queue, "recorder"), [], f"what a group that had finished {queue} gets")
    same(dead_letters(stand), contents["deadLetters"], "the dead letters")


def check_other_data(stand, contents):
    repeated = push(stand, "orders", "b", "stored", "duplicate")
    originals = [message for message in contents["stored"]["orders"] if message["partition"] == "b"]
    same(fields(repeated, ["id"]), fields(originals, ["id"]), "the ids that duplicates return")
    if "key" in contents:
        same(fields([stand.api("GET", "kv/billing/rate")], ("value", "version")), contents["key"], "the key")
        same(stand.api("GET", "timers/reports/yearly")["repeat"]["cron"], "0 0 1 1 *", "the timer")
    if "sinceC4abe8e" in contents:
        since_c4abe8e.check(stand)


def check(stand, contents):
    """Checks a broker that runs on the recorded database and spool."""
    check_messages(stand, contents, MESSAGE_FIELDS)
    stand.api("POST", "system/maintenance", {"enabled": False})
    for queue, messages in contents["spooled"].items():
        same(fields(stand.read(queue, "later", len(messages)), messages[0]), messages, f"the spooled messages of {queue}")
    check_other_data(stand, contents)
    if "key" in contents:
        stand.sql("SET SESSION AUTHORIZATION shop; SELECT queen.push('orders', 'a', '4', transaction_id => 'sql')")
        same(fields(stand.read("orders", "later", 1), ["transactionId"]), [{"transactionId": "sql"}], "a push by a granted role")
    if "sinceC4abe8e" in contents:
        since_c4abe8e.check_database_only(stand)
    if "since11b5709" in contents:
        since_11b5709.check_database(stand, contents["since11b5709"])
    if "since38750cb" in contents:
        since_38750cb.check_database(stand, contents["since38750cb"])
    if "since7deb381" in contents:
        since_7deb381.check_database(stand, contents["since7deb381"])
    if "since8438b01" in contents:
        since_8438b01.check_database(stand, contents["since8438b01"])
    if "since3b575af" in contents:
        since_3b575af.check(stand)


def check_imported(stand, contents):
    """Checks a broker that has imported the export file. Each database assigns its own partition ids."""
    check_messages(stand, contents, [name for name in MESSAGE_FIELDS if name != "partitionId"])
    stand.api("POST", "system/maintenance", {"enabled": False})
    check_other_data(stand, contents)
    if "since38750cb" in contents:
        since_38750cb.check(stand)
    if "since7deb381" in contents:
        since_7deb381.check(stand, contents["since7deb381"], is_imported=True)
    if "since8438b01" in contents:
        since_8438b01.check(stand, is_imported=True)
    if "since3b575af" in contents:
        since_3b575af.check(stand)
    if "since11b5709" in contents:
        since_11b5709.check_imported(stand, contents["since11b5709"])
