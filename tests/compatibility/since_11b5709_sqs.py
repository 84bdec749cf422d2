"""Fills and checks the SQS data that releases since 11b5709 can store. `since_11b5709.py` explains why none of it expires."""

import base64
import hmac
import json
import time

import sqs
from stand import Stand, fields, same, wait_for

# SQS allows 14 days at most, so the retention is set as a queue option.
FOREVER = {"dedupWindowSeconds": 2_000_000_000, "retentionSeconds": 2_000_000_000}
STANDARD = {
    "VisibilityTimeout": "77",
    "MaximumMessageSize": "4096",
    "ReceiveMessageWaitTimeSeconds": "3",
    "RedrivePolicy": sqs.redrive_policy("tasks-dead", 3),
    "RedriveAllowPolicy": '{"redrivePermission":"denyAll"}',
    "KmsMasterKeyId": "alias/shop",
    "KmsDataKeyReusePeriodSeconds": "600",
}
BY_CONTENT = {"ContentBasedDeduplication": "true", "DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}
QUEUES = {
    "tasks-dead": {},
    "tasks-moved": {},
    "tasks": STANDARD,
    "events.fifo": {"FifoQueue": "true"},
    "digests.fifo": {"FifoQueue": "true", "DelaySeconds": "900", **BY_CONTENT},
}
TAGS = {"team": "shop", "city": "Köln"}
# A broker resumes this tenant's unfinished work as soon as it starts. In the exported tenant, that would change the compared records.
BUSY_TENANT = "00000000-0000-0000-0000-000000000002"
MOVING = ["first", "second", "third"]
AUTHENTICATION = {"JWT_ENABLED": "true", "JWT_SECRET": "6a" * 32, "REGENT_SQS_SECRET": "7b" * 32}


def send(client, queue, body, **parameters):
    """Returns what a receive must report about the message, before its first receive is counted."""
    extras = {"MessageAttributes": sqs.ATTRIBUTES, "MessageSystemAttributes": sqs.TRACE}
    sent = client.call("SendMessage", queue, MessageBody=body, **extras, **parameters)
    known = {**sent, **parameters, "ApproximateReceiveCount": "0", "AWSTraceHeader": sqs.TRACE["AWSTraceHeader"]["StringValue"]}
    names = ("ApproximateReceiveCount", "AWSTraceHeader", "MessageGroupId", "MessageDeduplicationId", "SequenceNumber")
    attributes = {name: known[name] for name in names if name in known}
    return {"MessageId": sent["MessageId"], "Body": body, "MessageAttributes": sqs.ATTRIBUTES, "Attributes": attributes}


def send_in_order(client, body):
    """The body's first letter is its message group."""
    return send(client, "events.fifo", body, MessageGroupId=body[0], MessageDeduplicationId=f"key-{body}")


def release(client, queue, message):
    client.call("ChangeMessageVisibility", queue, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)


def delete(client, queue, message):
    client.call("DeleteMessage", queue, ReceiptHandle=message["ReceiptHandle"])


def send_and_receive(client, body, times):
    """Leaves the message hidden in the queue `tasks`, which must have no visible messages."""
    send(client, "tasks", body)
    for _ in range(times - 1):
        release(client, "tasks", *client.receive("tasks", 1))
    return client.receive("tasks", 1)[0]


def count(client, queue, name="ApproximateNumberOfMessages"):
    return int(client.attributes(queue)[name])


def settings(client, queue):
    return {name: value for name, value in client.attributes(queue).items() if not name.startswith("Approximate")}


def fill_standard(client):
    send(client, "tasks", "purged")
    client.call("PurgeQueue", "tasks")
    messages = {"redriven": send_and_receive(client, "redriven", 3)}
    release(client, "tasks", messages["redriven"])
    wait_for("the redrive", lambda: not client.poll("tasks") and count(client, "tasks-dead"), 60)
    messages |= {body: send_and_receive(client, body, times) for body, times in (("hidden", 1), ("returned", 2), ("exhausted", 3))}
    delete(client, "tasks", send_and_receive(client, "deleted", 1))
    for body in ("returned", "exhausted"):
        release(client, "tasks", messages[body])
    messages["json"] = send(client, "tasks", '{"total": 19.990}', MessageGroupId="fair")
    messages["delayed"] = send(client, "tasks", 'Müller <&> "✓"\n', DelaySeconds=1)
    return messages


def fill_fifo(client):
    """Leaves a1 hidden with a2 behind it, b1 deleted, and b2 visible."""
    for body in ("a1", "b1"):
        send_in_order(client, body)
    messages = {message["Body"]: message for message in client.receive("events.fifo", 2)}
    delete(client, "events.fifo", messages["b1"])
    messages |= {body: send_in_order(client, body) for body in ("a2", "b2")}
    return messages | {"digest": send(client, "digests.fifo", "digest", MessageGroupId="a")}


def fill_busy_tenant(stand):
    """Leaves a move task that is suspended half way, and a queue for `unfinished_work` to purge."""
    client = sqs.Client(stand, BUSY_TENANT)
    for queue, attributes in (("dead", {}), ("purged", {}), ("source", {"RedrivePolicy": sqs.redrive_policy("dead", 1)})):
        client.call("CreateQueue", QueueName=queue, Attributes=attributes)
    stand.sql(f"UPDATE queen.queues SET retention_seconds = {FOREVER['retentionSeconds']} WHERE tenant = '{BUSY_TENANT}'")
    send(client, "purged", "purged")
    for body in MOVING:
        send(client, "dead", body)
    client.call("StartMessageMoveTask", SourceArn=sqs.arn("dead"), DestinationArn=sqs.arn("source"), MaxNumberOfMessagesPerSecond=1)
    suspend = "UPDATE queen.move_tasks SET due_at = '2100-01-01Z' WHERE state = 'running' AND moved > 0 AND holder IS NULL RETURNING 1"
    wait_for("a step of the move task", lambda: stand.sql(suspend), 60, every=0)


def unfinished_work():
    """The statements that leave a move task and an erasure as a broker does that stops in the middle of them."""
    return [
        "UPDATE queen.move_tasks SET due_at = now() WHERE state = 'running'",
        f"SELECT queen.begin_erasure(gen_random_uuid(), '{BUSY_TENANT}', 'purged', NULL, NULL)",
    ]


def issue_key(binary):
    """Returns an access key that is valid for 126 years. A broker stores no keys, so a later one must derive the same secret."""

    def encoded(data):
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    claims = {"sub": "shop", "role": "admin", "exp": int(time.time()) + 3600}
    text = ".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
    token = f"{text}.{encoded(hmac.digest(AUTHENTICATION['JWT_SECRET'].encode(), text.encode(), 'sha256'))}"
    with Stand(binary) as stand:
        stand.start_broker(**AUTHENTICATION)
        return json.loads(stand.command("sqs", "credentials", "--expires-in", "46000d", "--token", token, "--json"))


def fill_database(stand):
    client = sqs.Client(stand)
    for queue, attributes in QUEUES.items():
        client.call("CreateQueue", QueueName=queue, Attributes=attributes, tags=TAGS)
        stand.api("POST", "configure", {"queue": queue, "mode": "merge", "options": FOREVER})
    client.call("AddPermission", "tasks", Label="senders", AWSAccountIds=["111122223333"], Actions=["SendMessage"])
    send(client, "tasks-dead", "moved")
    task = {"SourceArn": sqs.arn("tasks-dead"), "DestinationArn": sqs.arn("tasks-moved"), "MaxNumberOfMessagesPerSecond": 7}
    client.call("StartMessageMoveTask", **task)
    client.await_move_task("tasks-dead")
    messages = fill_standard(client) | fill_fifo(client)
    fill_busy_tenant(stand)
    # Otherwise a key would last five minutes, and a finished task a week. Only a clock repair would move these times back.
    stand.sql("UPDATE queen.send_keys SET sent_at = '2100-01-01Z'; UPDATE queen.move_tasks SET created_at = '2100-01-01Z'")
    queues = {queue: settings(client, queue) for queue in QUEUES}
    return {"queues": queues, "messages": messages, "moveTask": client.move_task("tasks-dead"), "key": issue_key(stand.binary)}


def expect_messages(client, queue, recorded):
    """Receives these messages in any order, and no others. Each must have been received once more than when it was recorded."""
    found = {message["Body"]: message for message in client.receive(queue, len(recorded))}
    same(sorted(found), sorted(message["Body"] for message in recorded), f"the visible messages of {queue}")
    for message in recorded:
        later, what = found[message["Body"]], f"the message {message['Body']!r} of {queue}"
        names = message.keys() - {"ReceiptHandle", "Attributes"}
        same(fields([later], names), fields([message], names), what)
        attributes = {**message["Attributes"], "ApproximateReceiveCount": str(int(message["Attributes"]["ApproximateReceiveCount"]) + 1)}
        same(fields([later["Attributes"]], attributes), [attributes], f"the attributes of {what}")
    same(client.poll(queue), [], f"the other messages of {queue}")
    return found


def check_queues(client, recorded):
    for queue, attributes in recorded["queues"].items():
        found = client.attributes(queue)
        if client.stand.sql(f"SELECT 1 FROM queen.queues WHERE name = '{queue}' AND NOT encryption_enabled"):
            # Releases up to 0.7.0 reported encryption for queues that had none.
            attributes = {name: value for name, value in attributes.items() if not name.startswith("Kms")}
            attributes["SqsManagedSseEnabled"] = "false"
            assert "KmsMasterKeyId" not in found, f"{queue} reports a key, and is not encrypted"
        same(fields([found], attributes), [attributes], f"the attributes of {queue}")
        same(client.call("ListQueueTags", queue).get("Tags"), TAGS, f"the tags of {queue}")
    (url,) = client.call("ListDeadLetterSourceQueues", "tasks-dead")["queueUrls"]
    same(url.rpartition("/")[2], "tasks", "the source of tasks-dead")
    same(fields(client.receive("tasks-moved", 1), ["Body"]), [{"Body": "moved"}], "the message that a task has moved")


def check_standard(client, messages, is_imported):
    visible = ["returned", "json", "delayed", *(["hidden"] if is_imported else [])]
    found = expect_messages(client, "tasks", [messages[name] for name in visible])
    dead = [messages[name] for name in ("redriven", "exhausted")]
    source = {"DeadLetterQueueSourceArn": sqs.arn("tasks")}
    expect_messages(client, "tasks-dead", [{**message, "Attributes": message["Attributes"] | source} for message in dead])
    delete(client, "tasks", found.get("hidden", messages["hidden"]))
    same(count(client, "tasks", "ApproximateNumberOfMessagesNotVisible"), 3, "the messages in flight after a deletion")


def check_fifo(client, messages, is_imported):
    repeated = {"b1": send_in_order(client, "b1"), "digest": send(client, "digests.fifo", "digest", MessageGroupId="a")}
    for name, message in repeated.items():
        same(message["MessageId"], messages[name]["MessageId"], f"the id that a repeated send of {name} returns")
    if is_imported:
        expect_messages(client, "events.fifo", [messages[name] for name in ("a1", "a2", "b2")])
    else:
        expect_messages(client, "events.fifo", [messages["b2"]])
        delete(client, "events.fifo", messages["a1"])
        expect_messages(client, "events.fifo", [messages["a2"]])


def check(stand, recorded, is_imported):
    client = sqs.Client(stand)
    check_queues(client, recorded)
    check_standard(client, recorded["messages"], is_imported)
    check_fifo(client, recorded["messages"], is_imported)


def check_database_only(stand, recorded):
    same(fields([sqs.Client(stand).move_task("tasks-dead")], recorded["moveTask"]), [recorded["moveTask"]], "the finished move task")
    client = sqs.Client(stand, BUSY_TENANT)
    client.await_move_task("dead")
    same(client.move_task("dead")["Status"], "COMPLETED", "the resumed move task")
    same(sorted(message["Body"] for message in client.receive("source", len(MOVING))), MOVING, "the messages of the resumed move task")
    wait_for("the resumed erasure", lambda: count(client, "purged") == 0, 60)


def check_key(stand, recorded):
    """Replaces the broker with one that requires authentication."""
    stand.broker.kill()
    stand.broker.wait()
    stand.start_broker(**AUTHENTICATION)
    same(sqs.Client(stand).attempt("ListQueues")[0], 403, "the status of an unsigned request")
    same(sqs.Client(stand, key=recorded["key"]).call("ListQueueTags", "tasks").get("Tags"), TAGS, "the tags that the access key reads")
