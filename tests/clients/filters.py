"""What every client must do with a group's filter, and with a token for one job."""

import json

from case import Case, expect, jwt, wait_until
from customers import waiting_pops
from gateway import Gateway
from job_features import WAIT

PAID = {"type": ["paid", "refunded"]}
SHIPPED = {"type": "shipped.*"}


def push(case: Case, types: dict[str, str], payload: object = None, **headers: str) -> None:
    """Pushes a job of the given type for each id."""
    common = {"queue": case.queue, "payload": payload or {}}
    items = [{**common, "partition": id[0], "transactionId": id, "headers": {"type": type, **headers}} for id, type in types.items()]
    case.request("POST", "/push", {"items": items})


def set_filter(case: Case, where: object) -> bool:
    case.exits(case.drive("set_filter", where=where))
    return case.events("filter", "changed")[-1]


def filtered_batches(case: Case) -> None:
    """A filtered worker drains a backlog with gaps, acknowledges its batches in SQL, and runs a follow-up last"""
    push(case, {f"a{n}": "viewed" for n in range(2000)})
    push(case, {"a-1": "paid", "a-x": "viewed", "a-2": "refunded", "b-x": "viewed", "a-y": "viewed", "a-3": "paid", "a-z": "viewed"})
    push(case, {"a-summary": "paid"}, **WAIT)
    case.exits(case.worker(concurrency=1, size=2, whole=True, where=PAID, untilEmpty=True, sql=case.client.sql_drivers[0]))
    expect("commits", case.events("end"), ["a-1", "a-2", "a-3", "a-summary"])
    expect("the ending and the lag", (case.events("drained", "reason"), case.depth("pending")), (["empty"], 0))


def filtered_poll(case: Case) -> None:
    """A filtered worker waits through other messages, and a shutdown loses none of its own"""
    push(case, {"a": "viewed"})
    worker = case.worker(concurrency=1, where=SHIPPED, shutdown=1)
    wait_until("a long poll", lambda: waiting_pops(case) > 0)
    push(case, {"a0": "paid", "b0": "shipped"})
    wait_until("the skipped messages", lambda: case.depth("pending") == 0)
    push(case, {"a1": "shipped.eu", "a2": "paid", "a3": "shipped.us", "a4": "paid"}, {"gate": case.gate})
    case.wait_for("start", ["a1"])
    case.stop(worker)
    case.open_gate()
    case.exits(case.worker(concurrency=1, where=SHIPPED, untilEmpty=True))
    expect("completed jobs and the lag", (sorted(case.events("end")), case.depth("pending")), (["a1", "a3"], 0))


def changed_filter(case: Case) -> None:
    """A new worker with another filter fails, and a running one finishes its job, waits, and resumes after a rollback"""
    expect("a change for a missing group", set_filter(case, PAID), False)
    push(case, {"a1": "paid"}, {"gate": case.gate})
    old = case.worker(where=PAID)
    case.wait_for("start", ["a1"])
    case.exits(case.worker(), 1)
    expect("the error", (case.events("error", "name"), case.events("error", "where")), (["FilterMismatchError"], [PAID]))
    expect("a change", set_filter(case, None), True)
    push(case, {"b1": "paid"})
    wait_until("the old worker's error", lambda: "takes no jobs while its group has another filter" in case.output("err"))
    case.open_gate()
    wait_until("the old worker's ack", lambda: case.depth("pending") == 1)
    expect("jobs before the rollback", case.events("start"), ["a1"])
    expect("a rollback", set_filter(case, {"type": ["refunded", "paid"]}), True)
    case.wait_for("end", ["b1"])
    case.stop(old)


def ignored_filter(case: Case) -> None:
    """A worker runs no job from a broker that ignores its filter, and refuses a filter that no URL can hold"""

    def without_filtered(forward):
        status, retry_after, content = forward()
        return status, retry_after, json.dumps({name: value for name, value in json.loads(content).items() if name != "filtered"}).encode()

    gateway = Gateway(case.site.first.port)
    gateway.faults["pop"].append(without_filtered)
    push(case, {"a": "paid"})
    case.exits(case.worker(where=PAID, urls=[gateway.url]), 1)
    expect("the remedy, and jobs", ("upgrade all brokers" in case.events("error", "message")[0], case.events("start")), (True, []))
    case.exits(case.worker(where={"type": "x" * 70_000}), 1)
    expect("the error", case.events("error", "name")[-1], "TooLargeError")
    case.exits(case.worker(where=PAID, untilEmpty=True))
    expect("attempts", case.runs_of("a", "attempt"), [1])


def narrow_token(case: Case) -> None:
    """A token for one group runs its worker, and any other call fails with the permission that it lacks"""
    case.queue = case.path = case.folder.name
    case.declare()
    token = jwt(f"consume:{case.queue}/g")
    push(case, {"a": "paid"})
    case.exits(case.worker(token=token, where=PAID, untilEmpty=True))
    expect("completed jobs", case.events("end"), ["a"])
    case.exits(case.worker(token=token, group="other"), 1)
    expect("the error", case.events("error", "permission"), [f"consume:{case.queue}/other"])
    expect("a push", case.produce([{"data": {}}], token=token), ["MissingPermissionError"])


# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [
    *((scenario, ordered) for scenario in (filtered_batches, filtered_poll) for ordered in (True, False)),
    *((scenario, True) for scenario in (changed_filter, ignored_filter, narrow_token)),
]
