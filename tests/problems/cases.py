"""How to cause each kind of problem, and how to end it.

A case gets a queue with its own name in TENANT. It causes the problem and yields. Once all reports show it, the runner executes the
command of the remedy, if there is one. The rest of the case does what the remedy says in words.
"""

import base64
import os
import subprocess
import time
import urllib.request

from broker import get
from cell import Queue, in_background, until

TENANT, MOVING_TENANT = "00000000-0000-0000-0000-0000000000aa", "00000000-0000-0000-0000-0000000000bb"


def noise(size):
    return base64.b64encode(os.urandom(size)).decode()


def fall_behind(queue, **options):
    queue.configure(**options)
    queue.push(3)
    queue.ack(queue.pop())
    queue.age(400)


def workers_down(queue):
    fall_behind(queue, ordered=False)
    yield
    queue.drain()


def limited_backlog(queue):
    queue.configure(ordered=False, leaseTime=3600, maxConcurrencyPerPartition=1, maxWaitTimeSeconds=36_000)
    queue.push(2)
    held = queue.pop()
    queue.age(30_000)
    yield
    queue.ack(held)
    queue.drain()


def forgotten_pause(queue):
    fall_behind(queue)
    queue.regent("group", "g", "--queue", queue.name, "--pause").check_returncode()
    yield
    queue.drain()


def poison_message(queue):
    queue.configure(leaseTime=1)
    queue.push(3)
    for _ in range(5):
        queue.pop()
    queue.age(400)
    yield
    queue.ack(queue.pop(batch=100, leaseSeconds=600))


def failing_job(queue):
    queue.call("POST", "/api/v1/push", {"items": [{"queue": queue.name, "partition": "p", "payload": 1}] * 2})
    for _ in range(4):
        item = {key: value for key, value in queue.pop()[0].items() if key in ("transactionId", "partitionId", "leaseId")}
        queue.call("POST", "/api/v1/ack", item | {"status": "failed", "keepOrder": True, "consumerGroup": "g"})
    yield
    queue.drain()


def sqs_backoff(queue):
    queue.sqs("CreateQueue")
    queue.regent("queue", queue.name, "--set", "maxConcurrency=1").check_returncode()
    for body in ("bad", "good"):
        queue.sqs("SendMessage", MessageBody=body)
    queue.sqs("ChangeMessageVisibility", ReceiptHandle=queue.receive(), VisibilityTimeout=3600)
    yield
    queue.sqs("DeleteMessage", ReceiptHandle=queue.receive())


def one_partition(queue):
    queue.configure(leaseTime=3600)
    queue.push(2)
    # The job must stay young however long the round takes, or it becomes a long_job.
    held = [queue.backdate_lease(queue.pop()[0], -3600)]
    in_background(lambda: queue.ack(until("the second message", queue.pop, 900)))
    yield
    queue.ack(held)


def hung_job(queue):
    queue.configure(ordered=False, leaseTime=3600)
    queue.push()
    queue.backdate_lease(queue.pop()[0], 3700)
    yield
    queue.drain()


def hung_partition(queue):
    queue.configure(leaseTime=3600)
    queue.push(3)
    queue.backdate_lease(queue.pop()[0], 70)
    queue.age(70)
    yield
    freed = queue.pop(batch=3)
    assert len(freed) == 3, freed
    queue.ack(freed)


def missing_token(queue):
    guarded = queue.cell.start_broker("guarded", "--database-url", queue.cell.database, "--jwt-enabled", "--jwt-secret", "7c" * 32)
    for _ in range(5):
        assert get(f"{guarded.url}/api/v1/pop/queue/{queue.name}")[0] == 401
    yield
    # This problem ends after ten minutes without a refusal, or with its broker.
    guarded.stop()


def missing_key(queue):
    # Only the first broker has a key.
    queue.broker = queue.cell.first
    queue.configure(encryptionEnabled=True)
    queue.push(1)
    keyless = queue.cell.start_broker("keyless", "--database-url", queue.cell.database)
    pop = f"{keyless.url}/api/v1/pop/queue/{queue.name}?consumerGroup=g&subscriptionMode=all&details=true&wait=true&timeout=2000"
    status, text = get(urllib.request.Request(pop, headers=queue.headers), timeout=30)
    assert status == 503, (status, text)
    yield
    # This problem ends two minutes after the last such pop, or with its broker.
    keyless.stop()
    queue.ack(until("the message", queue.pop))


def whole_backlog_in_one_pop(queue):
    queue.configure(ordered=False, leaseTime=3600)
    queue.push(5)
    held = queue.pop(batch=200)
    in_background(lambda: queue.ack(until("a further message", queue.pop, 900)))
    yield
    queue.ack(held)
    queue.push()


def slow_handler(queue):
    queue.push()
    late = queue.pop(leaseSeconds=1)
    again = queue.pop()
    queue.ack(late + again)
    yield
    # This problem ends after ten minutes without such an ack. A restart saves the wait.
    queue.cell.restart_second()


def slow_sqs_handler(queue):
    queue.sqs("CreateQueue", Attributes={"VisibilityTimeout": "1"})
    queue.sqs("SendMessage", MessageBody="slow")
    for handle in reversed([queue.receive(), queue.receive()]):
        queue.sqs("DeleteMessage", ReceiptHandle=handle)
    yield


def mistyped_status(queue):
    queue.push()
    queue.ack(queue.pop(), "done")
    queue.drain()
    yield


def abandoned_group(queue):
    queue.configure(retentionEnabled=True, completedRetentionSeconds=1)
    queue.pop("old", wait="false")
    queue.push()
    queue.drain()
    yield


def forgotten_test(queue):
    queue.push()
    queue.pop("__console_test__")
    queue.drain()
    queue.age(400)
    yield


def never_read(queue):
    queue.push()
    queue.age(400)
    yield
    queue.drain()


def paused_queue(queue):
    queue.configure()
    queue.regent("queue", queue.name, "--pause").check_returncode()
    yield


def full_queue(queue):
    queue.configure(maxStoredBytes=10_000)
    queue.push(payload=noise(20_000))
    queue.drain()
    yield
    until("an accepted push", queue.push)
    queue.drain()


def no_retention(queue):
    queue.push(payload=noise(1_200_000))
    queue.drain()
    yield


def dead_letter(queue):
    queue.push()
    queue.ack(queue.pop(), "dlq")
    yield
    queue.regent("dlq", "delete", "--queue", queue.name, "--yes").check_returncode()


def sqs_redrive(queue):
    queue.sqs("CreateQueue")
    arn = queue.sqs("GetQueueAttributes", AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    source = Queue(queue.cell, "source", queue.tenant)
    source.sqs("CreateQueue", Attributes={"RedrivePolicy": f'{{"deadLetterTargetArn":"{arn}","maxReceiveCount":1}}'})
    source.sqs("SendMessage", MessageBody="bad")
    source.receive(VisibilityTimeout=0)
    source.sqs("ReceiveMessage", WaitTimeSeconds=2)
    yield
    queue.sqs("PurgeQueue")


def short_retention(queue):
    queue.configure(retentionEnabled=True, retentionSeconds=1)
    queue.push(3)
    yield


def full_tenant(queue):
    queue.cell.call("PUT", f"/api/v1/system/limits/{TENANT}", {"storedBytes": 1000})
    until("a refusal", lambda: queue.push(payload=noise(2000)) is None)
    queue.drain()
    yield
    queue.cell.call("PUT", f"/api/v1/system/limits/{TENANT}", {})


def interrupted_move(queue):
    # A real move needs a second cell. tests/it/moves interrupts one, and finishes it as the doctor advises.
    queue.cell.sql(f"""INSERT INTO queen.tenant_states (tenant, state, move_id, peer, changed_at)
                       VALUES ('{MOVING_TENANT}', 'switching', gen_random_uuid(), 'other', now() - interval '1 minute')""")
    yield
    queue.cell.sql("DELETE FROM queen.tenant_states")


def open_transaction(queue):
    command = ["psql", "-X", queue.cell.database, "-c", "SELECT pg_current_xact_id(), pg_sleep(900)"]
    queue.cell.spawn(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    time.sleep(1)
    queue.cell.sql("DO $$ BEGIN FOR n IN 1..50000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$")
    yield


def push_maintenance(queue):
    queue.cell.call("POST", "/api/v1/system/maintenance", {"enabled": True})
    yield


def buffered_push(queue):
    assert queue.push()[0]["status"] == "buffered"
    yield
    queue.drain()


def scaled_away(queue):
    leaver = queue.cell.start_broker("leaver", "--database-url", queue.cell.database)
    items = {"items": [{"queue": queue.name, "payload": 1}]}
    assert queue.cell.call("POST", "/api/v1/push", items, queue.headers, leaver)[0]["status"] == "buffered"
    leaver.stop()
    yield


def quarantined_file(queue):
    file = queue.cell.second.data_dir / "spool/failed/damaged.buf"
    file.parent.mkdir(exist_ok=True)
    file.write_text("damaged")
    yield
    file.unlink()


def slow_network(queue):
    queue.cell.proxy.delay = 0.06
    yield
    queue.cell.proxy.delay = 0


def outage(queue):
    # The previous round's alert for a stranded spool may still be firing, and would hide a new one.
    until("the earlier alerts to end", lambda: not any(kind == "spool_stranded" for _, kind, _ in queue.cell.alerts()))
    before = queue.cell.alerts()
    queue.cell.proxy.close()
    assert queue.push()[0]["status"] == "buffered"
    yield
    failing = 'count(increase(regent_loop_passes_total{result="failed"}[10m]) > 3) > 1'
    until("background tasks to fail repeatedly", lambda: queue.cell.series(failing))
    until("the other broker to miss this one", lambda: queue.cell.series('regent_problems{kind="spool_stranded"} > 0'))

    def new_alerts():
        # On a busy test machine, the other broker can really find the database slow.
        new = [alert for alert in queue.cell.alerts() if alert not in before]
        return [name for name, kind, _ in new if name != "RegentCommitsSlow" and kind != "database_slow"]

    until("a single alert", lambda: new_alerts() == ["RegentDatabaseAway"], 30)
    doctor = queue.cell.regent("doctor", broker=queue.cell.second)
    assert doctor.returncode == 4 and "refused" in doctor.stdout, doctor
    queue.cell.proxy.open()


def errors_of_the_outage(queue):
    yield
    queue.cell.restart_second()
    queue.cell.sql("UPDATE queen.broker_minutes SET bucket = bucket - interval '1 hour'")


# Each case has its kind and its severity. The cases of one round are problems at the same time.
ROUNDS = [
    [
        (workers_down, "group_lagging", "critical"),
        (limited_backlog, "backlog_expiring", "warning"),
        (forgotten_pause, "group_paused", "warning"),
        (sqs_backoff, "slots_held", "warning"),
        (one_partition, "idle_consumers", "warning"),
        (hung_job, "long_job", "warning"),
        (hung_partition, "long_job", "warning"),
        (whole_backlog_in_one_pop, "large_batches", "warning"),
        (abandoned_group, "retention_held", "warning"),
        (failing_job, "held_job", "critical"),
        (poison_message, "stuck_messages", "critical"),
        (forgotten_test, "test_consumer", "warning"),
        (never_read, "no_consumers", "warning"),
        (paused_queue, "queue_paused", "warning"),
        (full_queue, "queue_full", "critical"),
        (no_retention, "queue_growing", "warning"),
        (dead_letter, "dead_letters", "warning"),
        (sqs_redrive, "dead_letters", "warning"),
        (short_retention, "expired_unread", "warning"),
    ],
    [
        (missing_token, "tokens_refused", "warning"),
        (missing_key, "key_missing", "critical"),
        (interrupted_move, "move_stuck", "critical"),
        (open_transaction, "vacuum_blocked", "warning"),
        (slow_sqs_handler, "late_acks", "warning"),
        (mistyped_status, "unknown_status", "warning"),
        (slow_handler, "late_acks", "warning"),
    ],
    [(full_tenant, "tenant_full", "critical")],
    [
        (push_maintenance, "maintenance", "warning"),
        (buffered_push, "spooled", "warning"),
        (scaled_away, "spool_stranded", "critical"),
        (quarantined_file, "quarantined", "warning"),
        (slow_network, "database_slow", "warning"),
    ],
    [(outage, "database_unavailable", "critical")],
    [(errors_of_the_outage, "database_errors", "warning")],
]
# This needs a small file system, which tests/it/commands/storage.rs mounts.
TESTED_ELSEWHERE = {"disk_filling"}
# These kinds are left to an alert of their own.
OWN_ALERTS = {
    "held_job": "RegentJobHeld",
    "spooled": "RegentSpoolWaits",
    "database_unavailable": "RegentDatabaseAway",
    "database_errors": "RegentDatabaseAway",
}
