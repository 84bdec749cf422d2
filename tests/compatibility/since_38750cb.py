"""Fills and checks the data that releases since 38750cb can store: last errors, kept leases, causes of problems and records of deletions.

`since_11b5709.py` explains why none of it expires.
"""

import sqs
from since_11b5709 import EXTEND_LEASES, LEASE_FIELDS, UNORDERED, ack, expect_attempts, lease, push
from since_c4abe8e import FOREVER, TENANT, create, dead_letter, expect_messages, sql_ack
from stand import fields, request, same, wait_for

ENCRYPTED = {"encryptionEnabled": True}
FAILING = {
    "failing": FOREVER,
    "failing-jobs": UNORDERED,
    "failing-secrets": {**FOREVER, **ENCRYPTED},
    "failing-secret-jobs": {**UNORDERED, **ENCRYPTED},
}
ERROR = 'Müller said "no" ✓'
PROBLEMS = {("expired_unread", "unread")}
UNFINISHED_REMOVAL = "resources/queues/pushed-again/partitions/a/messages/kept"


def jobs_path(queue):
    return f"consumer-groups/workers/queues/{queue}/jobs"


def expect_last_error(stand, queue):
    listed = stand.api("GET", f"{jobs_path(queue)}?state=retrying")["jobs"]
    expected = {"transactionId": "failed", "offset": 1, "attempts": 1, "failures": 1, "lastError": ERROR}
    same(fields(listed, expected), [expected], f"the retrying jobs of {queue}")


def problems(stand):
    listed = (finding.get("problem") for finding in stand.api("GET", "system/doctor")["findings"])
    return {(problem["kind"], problem["queue"]) for problem in listed if problem}


def fill_last_errors(stand):
    for queue, options in FAILING.items():
        create(stand, queue, ["completed", "failed"], options)
        ack(stand, lease(stand, queue))
        ack(stand, lease(stand, queue), "failed", error=ERROR)


def fill_kept_lease(stand):
    """Leaves a batch of which one job has failed, and the other is still leased."""
    create(stand, "parallel", ["failed", "running"], UNORDERED)
    failed, running = lease(stand, "parallel", batch=2)
    ack(stand, [failed], "failed", keepLease=True)
    return [running]


def fill_backlog(stand):
    """Leaves a job that waits behind the backlog after three deliveries, and a cursor that has cached this."""
    create(stand, "backlog", ["repeated"], UNORDERED)
    for _ in range(2):
        ack(stand, lease(stand, "backlog"), "retry")
    held = lease(stand, "backlog")
    for name in ("completed", "waiting"):
        push(stand, "backlog", "a", name)
    ack(stand, held, "retry")
    ack(stand, lease(stand, "backlog"))
    assert stand.sql("SELECT 1 FROM queen.log_consumers WHERE due_marks IS NOT NULL"), "no cursor has cached its due jobs"


def fill_released(stand):
    """Leaves a message that a group has received, and that its latest delivery did not include."""
    create(stand, "released", ["first", "last"])
    for batch in (2, 1):
        ack(stand, lease(stand, "released", batch=batch)[:1], "retry")


def fill_problems(stand):
    stand.api("POST", "configure", {"queue": "unread", "options": {**FOREVER, "retentionEnabled": True, "retentionSeconds": 1}})
    stand.pop("unread", "workers")
    push(stand, "unread", "a", "expired")
    wait_for("the problems", lambda: PROBLEMS <= problems(stand), 60)


def fill_deletions(stand):
    """Leaves the name of a deleted SQS queue, and the trace of a deleted partition. Returns the path of that trace."""
    client = sqs.Client(stand)
    client.call("CreateQueue", QueueName="deleted-sqs")
    client.call("DeleteQueue", "deleted-sqs")
    create(stand, "deleted", ["traced"])
    (message,) = stand.read("deleted", "recorder", 1)
    stand.api("POST", "traces", {"transactionId": "traced", "partitionId": message["partitionId"], "data": {"step": "paid"}})
    stand.api("DELETE", "resources/queues/deleted")
    wait_for("the deletion of the partition", lambda: stand.sql("SELECT 1 FROM queen.former_partitions"), 60)
    return f"traces/{message['partitionId']}/traced"


def fill_database(stand):
    """Returns what the checks need."""
    for fill in (fill_last_errors, fill_backlog, fill_released, fill_problems):
        fill(stand)
    create(stand, "staged-secrets", ["running", "failed"], {**UNORDERED, **ENCRYPTED})
    create(stand, "pushed-again", ["kept"])
    recorded = {"lease": fields(fill_kept_lease(stand), LEASE_FIELDS), "trace": fill_deletions(stand)}
    stand.sql(EXTEND_LEASES)
    return recorded


def unprocessed_statements(stand, recorded):
    """The statements whose effects the dump must hold before a broker has processed them. They change no exported record.

    They leave a nack that keeps its lease and whose error is not yet encrypted, and a removal that began before a later push of its id.
    """
    running, failed = lease(stand, "staged-secrets", batch=2)
    recorded["stagedLease"] = fields([running], LEASE_FIELDS)
    return [
        sql_ack(failed, f"'failed', keep_lease => true, reason => '{ERROR}'"),
        EXTEND_LEASES,
        f"SELECT queen.begin_erasure(gen_random_uuid(), '{TENANT}', 'pushed-again', 'a', 'kept')",
        """UPDATE queen.erasures SET log_end = 0, partition_id = (
               SELECT p.id FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id WHERE q.name = 'pushed-again')
            WHERE queue = 'pushed-again'""",
    ]


def renew(stand):
    """Dates today the rows that last for an hour, a day or a year. Call this before a broker migrates the restored database."""
    stand.sql(
        """UPDATE queen.unread_expiries SET last_at = now();
           UPDATE queen.deleted_queues SET deleted_at = now() WHERE name = 'deleted-sqs';
           UPDATE queen.traces SET created_at = now()"""
    )


def check(stand):
    """Checks the data that both the database and the export file hold. Maintenance mode must be off."""
    for queue in FAILING:
        expect_last_error(stand, queue)
        stand.api("POST", f"{jobs_path(queue)}/dead-letter", {"partition": "a", "transactionId": "failed"})
        same(dead_letter(stand, queue)["errorMessage"], ERROR, f"the reason of the dead letter of {queue}")
    deliveries = [(message["transactionId"], message["deliveryAttempt"]) for _ in range(2) for message in lease(stand, "backlog")]
    same(deliveries, [("waiting", 1), ("repeated", 4)], "the order of the backlog")


def check_deletions(stand, recorded):
    stand.pop("deleted-sqs", "workers")
    same(request(stand.port, "GET", "/api/v1/resources/queues/deleted-sqs", timeout=60)[0], 404, "a deleted SQS queue after a pop")
    same(fields(stand.api("GET", recorded["trace"])["traces"], ["data"]), [{"data": {"step": "paid"}}], "the trace of a deleted queue")
    stand.api("DELETE", "resources/queues/deleted/partitions/a")
    same(stand.api("GET", recorded["trace"])["traces"], [], "the traces of a deleted partition after its erasure")

    removal = stand.api("DELETE", "resources/queues/released/partitions/a/messages/last")
    same(removal["receivedBy"], ["workers"], "the groups that received a message before a smaller redelivery")
    wait_for("the resumed removal", lambda: stand.api("DELETE", f"{UNFINISHED_REMOVAL}?dryRun=true")["complete"], 60)
    expect_messages(stand, "pushed-again", "later", ["kept"])


def check_database(stand, recorded):
    """Also checks the leases, problems and deletions, which the export file does not hold."""
    check(stand)
    expect_attempts(stand, "parallel", {"failed": 2})
    ack(stand, recorded["lease"])

    wait_for("the staged error", lambda: any(job["lastError"] for job in stand.api("GET", jobs_path("staged-secrets"))["jobs"]), 60)
    expect_last_error(stand, "staged-secrets")
    retried = expect_attempts(stand, "staged-secrets", {"failed": 2})["failed"]
    nack = sql_ack(retried, "'retry', keep_lease => true")
    same(stand.sql(f"SET SESSION AUTHORIZATION shop; {nack}"), ["t"], "a nack with keep_lease by a granted role")
    ack(stand, recorded["stagedLease"])

    same(PROBLEMS - problems(stand), set(), "the problems that are no longer listed")
    check_deletions(stand, recorded)
