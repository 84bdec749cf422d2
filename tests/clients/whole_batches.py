"""What every client must do with batches that wait, fail or commit as a whole."""

from case import LONG_LEASE, Case, expect, wait_until
from customers import waiting_pops
from gateway import Gateway
from job_features import WAIT
from scenarios import quick


def batches(case: Case) -> list[str]:
    return [" ".join(ids) for ids in case.events("batch", "ids")]


def halves(case: Case) -> None:
    """A batch that throws runs again in halves and in order, and only the job that throws alone fails"""
    case.push({**quick("a", 8), "a2": {"act": "dead"}})
    case.exits(case.worker(concurrency=1, size=8, whole=True, untilEmpty=True, sql=case.client.sql_drivers[0]))
    expect("the first calls", batches(case)[:5], [" ".join(case.pushed), "a0 a1 a2 a3", "a0 a1", "a2 a3", "a2"])
    expect("completed jobs", case.events("end"), [name for name in case.pushed if name != "a2"])
    expect("dead letters and pending jobs", (list(case.dead_letters()), case.depth("pending")), (["a2"], 0))


def no_halves_without_retries(case: Case) -> None:
    """A worker without retries runs no job of a batch twice"""
    case.push({"a": {}, "b": {"act": "dead"}, "c": {}})
    case.exits(case.worker(concurrency=1, size=8, whole=True, untilEmpty=True, retryLimit=0))
    expect("calls", [sorted(ids) for ids in case.events("batch", "ids")], [["a", "b", "c"]])
    expect("dead letters", sorted(case.dead_letters()), ["a", "b", "c"])


def batch_rollback(case: Case) -> None:
    """A batch whose ack rolled back unnoticed runs again, and each job commits once"""
    case.push({**quick("ab", 3), "a1": {"ack": "rollback"}})
    case.worker(concurrency=1, size=6, whole=True, lease=8, retryDelays=[0], sql=case.client.sql_drivers[0])
    case.wait_for("end", case.pushed)
    wait_until("an empty queue", lambda: case.depth("pending") == 0)
    expect("commits", sorted(case.events("end")), sorted(case.pushed))


def skipping_ack(case: Case) -> None:
    """The ack of a part of a batch completes no earlier job of its partition"""
    case.push({"a1": {}, "a2": {"ack": "alone"}})
    case.worker(concurrency=1, size=2, whole=True, retryDelays=[0], sql=case.client.sql_drivers[0])
    case.wait_for("end", case.pushed)
    expect("the first call, and the commits", (batches(case)[0], case.events("end")), ("a1 a2", ["a1", "a2"]))


def waiting_batch(case: Case) -> None:
    """A batch waits until it is full, and its leases share their renewals meanwhile"""
    gateway = Gateway(case.site.first.port)
    case.worker(concurrency=1, size=9, whole=True, wait=LONG_LEASE, lease=12, urls=[gateway.url])
    for count, name in enumerate("abcdefgh", 1):
        wait_until("the next pop", lambda count=count: len(gateway.seen("pop")) >= count)
        case.push({name: {}})
    wait_until("a shared renewal", lambda: any(renewal.body.get("otherLeaseIds") for renewal in gateway.seen("lease")))
    case.push({"i": {}})
    case.wait_for("end", case.pushed)
    expect("calls", [sorted(ids) for ids in case.events("batch", "ids")], [case.pushed])


def batch_shutdown(case: Case) -> None:
    """A shutdown hands back the running batch and the one that is filling, without a charge"""
    case.declare(retryLimit=0)
    case.push({"a1": {"gate": case.gate}, "a2": {"gate": case.gate}})
    worker = case.worker(concurrency=2, size=2, wait=LONG_LEASE, shutdown=1)
    case.wait_for("start", ["a1"])
    case.push({"b": {}})
    wait_until("the next pop", lambda: case.depth("processing") == 3 and waiting_pops(case) > 0)
    case.stop(worker)
    case.open_gate()
    case.worker()
    case.settle(may_repeat=["a1", "a2"])
    expect("attempts", (case.runs_of("a1", "attempt"), case.runs_of("b", "attempt")), ([1, 2], [1]))


def follow_up_in_batch(case: Case) -> None:
    """A job that waits for earlier ones never shares their batch"""
    case.push(quick("a", 2))
    summary = {"queue": case.queue, "partition": "a", "transactionId": "summary", "payload": {}, "headers": WAIT}
    case.request("POST", "/push", {"items": [summary]})
    case.worker(concurrency=1, size=9, whole=True)
    case.wait_for("end", ["summary"])
    expect("calls", batches(case), ["a0 a1", "summary"])


# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [
    *((scenario, ordered) for scenario in (batch_rollback, batch_shutdown, halves) for ordered in (True, False)),
    *((scenario, True) for scenario in (waiting_batch, skipping_ack, follow_up_in_batch)),
    (no_halves_without_retries, False),
]
