"""What every client must do so that a partition's jobs finish in order, also when something goes wrong."""

import json
import threading
import time
from collections.abc import Callable
from urllib.parse import parse_qsl

from case import TIMEOUT_SECONDS, Case, expect, wait_until
from gateway import Gateway, lose_request, respond
from scenarios import crashing_job

NOT_SPOOLED = {"error": "the database is unavailable", "code": "not_spooled"}


def nacks(gateway: Gateway) -> list[dict]:
    return [one for request in gateway.seen("ack") for one in request.body["acknowledgments"] if one.get("status") == "failed"]


def refused_spool(case: Case) -> None:
    """A push that the broker may not spool is repeated with its id, and only the client's option allows the spool"""
    gateway = Gateway(case.site.first.port)

    def pushed_ids() -> list[list[str]]:
        return [[item["transactionId"] for item in push.body["items"]] for push in gateway.seen("push")]

    def store_all_but_a(_forward: object) -> tuple:
        rows = [{"transaction_id": name, "status": "queued"} for name in pushed_ids()[-1]]
        rows = [{**row, "status": "failed", **NOT_SPOOLED} if row["transaction_id"] == "a" else row for row in rows]
        return 201, 0, json.dumps(rows).encode()

    items = [{"data": {}, "id": name, "partition": name} for name in "bac"]
    gateway.faults["push"] += [respond(503, NOT_SPOOLED), *[store_all_but_a] * 4]
    expect("results", case.produce(items, urls=[gateway.url]), ["queued"] * 3)
    expect("messages in the later requests", sorted(name for ids in pushed_ids()[1:] for name in ids if name != "a"), ["b", "c"])
    expect("stored by the last request", [one["transactionId"] for one in case.stored(1)], ["a"])
    expect("the field", {push.body.get("spoolOrdered") for push in gateway.seen("push")}, {False})

    gateway.faults["push"] += [store_all_but_a] * 99
    expect("result at the timeout", case.produce(items[1:2], urls=[gateway.url], timeout=1), ["UnavailableError"])
    gateway = Gateway(case.site.first.port)
    case.produce(items, urls=[gateway.url], spoolOrdered=True)
    expect("the field with the option", {push.body.get("spoolOrdered", True) for push in gateway.seen("push")}, {True})


def held_job(case: Case, **options: object) -> None:
    """A failing job keeps its place in a named partition without a limit, and one without a partition becomes a dead letter"""
    case.declare(retryDelayMax=100)
    broken = {"failsUntil": case.gate}
    case.push({"a1": {}, "a2": broken, "a3": {}, "b": {}})
    case.request("POST", "/push", {"items": [{"queue": case.queue, "transactionId": "loose", "payload": broken}]})
    case.worker(**options)
    wait_until("six runs and a dead letter", lambda: case.events("start").count("a2") >= 6 and case.dead_letters())
    case.wait_for("end", ["b"])
    # A batch handler runs the later jobs too, but cannot complete them.
    expect("jobs that are left, and dead letters", (case.depth("pending"), list(case.dead_letters())), (2, ["loose"]))
    expect("last attempts of the held job", set(case.runs_of("a2", "isLastAttempt")), {False})
    expect("last attempts of the other", case.runs_of("loose", "isLastAttempt"), [False, False, False, True])
    case.open_gate()
    wait_until("an empty queue", lambda: case.depth("pending") == 0)
    expect("the last jobs to end", case.events("end")[-2:], ["a2", "a3"])


def held_job_in_batch(case: Case) -> None:
    """A job of a batch keeps its place in the same way"""
    held_job(case, size=10)


def own_retry_limits(case: Case) -> None:
    """Each group has its worker's retry limit, or else the queue's"""
    case.declare(retryLimit=1, retryDelayMax=100)
    case.push({"a": {"throws": ["error"] * 5}})
    limits = {"none": 0, "queue": None, "two": 2, "endless": "unlimited"}
    for group, limit in limits.items():
        case.worker(group=group, start="all", retryLimit=limit)
    case.wait_for("end", ["a"])
    wait_until("three dead letters", lambda: len(case.request("GET", f"/dlq?queue={case.path}")["messages"]) == 3)
    runs = list(zip(case.runs_of("a", "group"), case.runs_of("a", "isLastAttempt"), strict=True))
    last = {group: [is_last for name, is_last in runs if name == group] for group in limits}
    expect("last attempts", last, {"none": [True], "queue": [False, True], "two": [False, False, True], "endless": [False] * 6})
    expect("the dead letter has the error's cause", "card declined" in case.dead_letters()["a"], True)


def own_delays(case: Case) -> None:
    """A worker's retry delays outrank the queue's, the last repeats, and only the failing job counts attempts"""
    gateway = Gateway(case.site.first.port)
    case.declare(retryLimit=3, retryDelay="10m")
    case.push({"a1": {}, "a2": {"throws": ["error"] * 3}, "a3": {}})
    case.worker(retryDelays=[0, 0.25], urls=[gateway.url])
    case.settle({"a2": 4})
    sent = [(nack.get("fallbackDelayMs", 0), nack["delayMs"]) for nack in nacks(gateway)]
    expect(f"delays in {sent}", [(own, 0.8 * own <= jittered <= own) for own, jittered in sent], [(0, True), (250, True), (250, True)])
    expect("failures", case.runs_of("a2", "failures"), [0, 1, 2, 3])
    expect("attempts", (case.runs_of("a2", "attempt"), case.runs_of("a3", "attempt")), ([1, 2, 3, 4], [1]))


def own_delivery_limit(case: Case) -> None:
    """A worker's maxDeliveries outranks the queue's, and leads to a dead letter"""
    crashing_job(case, queue_limit=1000, maxDeliveries=2)


def queue_options(case: Case) -> None:
    """A worker without options of its own leaves the lease, the delays and the limits to the queue, and offers its defaults"""
    gateway = Gateway(case.site.first.port)
    case.declare(leaseTime=12, retryDelay=1)
    case.push({"a": {"gate": case.gate, "throws": ["error"] * 3}})
    case.worker(lease=None, urls=[gateway.url])
    wait_until("a renewal", lambda: gateway.seen("lease"))
    case.open_gate()
    case.settle({"a": 4})
    expect("the lease", gateway.seen("lease")[0].body["seconds"], 12)
    sent = [[nack.get(name) for name in ("fallbackDelayMs", "delayMs", "retryLimit", "keepOrder")] for nack in nacks(gateway)]
    expect("nacks", sent, [[delay, None, None, True] for delay in (2000, 10_000, 50_000)])
    pop = dict(parse_qsl(gateway.seen("pop")[0].query))
    names = ("fallbackMaxDeliveries", "deliveryLimit", "retryLimit", "keepOrder")
    expect("the pop", [pop.get(name) for name in names], ["5", None, None, "true"])


def late_response(case: Case) -> None:
    """Jobs whose response arrives after their lease do not start, but those of an equally old long poll do"""
    gateway, taken, released, lease = Gateway(case.site.first.port), threading.Event(), threading.Event(), 8

    def hold(forward: Callable[[], object]) -> object:
        response = forward()
        taken.set()
        released.wait(TIMEOUT_SECONDS)
        return response

    gateway.faults["pop"].append(hold)
    case.push({"a-old": {}})
    case.worker(lease=lease, urls=[gateway.url])
    wait_until("the worker's pop", lambda: taken.is_set() and case.depth("processing") == 1)
    other = f"/pop/queue/{case.path}?consumerGroup=g&autoAck=true"
    wait_until("another consumer's pop", lambda: case.request("GET", other).get("messages"))
    released.set()
    wait_until("an old long poll", lambda: len(pops := gateway.seen("pop")) > 1 and time.monotonic() - pops[1].began > lease)
    case.push({"a-new": {}})
    case.wait_for("end", ["a-new"])
    expect("runs", (case.events("start"), case.runs_of("a-new", "attempt")), (["a-new"], [1]))


def redelivered_job(case: Case) -> None:
    """After a lost lease, a worker waits for its own handler before it runs that job again, and runs other jobs meanwhile"""
    gateway = Gateway(case.site.first.port)
    gateway.faults["lease"].append(respond(200, {"success": False}))
    case.push({"a": {"gate": case.gate, "deaf": True}})
    case.worker(concurrency=2, lease=9, urls=[gateway.url])
    case.wait_for("start", ["a"])
    wait_until("the second delivery", lambda: [pop.status for pop in gateway.seen("pop")].count(200) >= 2)
    case.push({"b": {}})
    case.wait_for("end", ["b"])
    expect("runs so far", case.events("start"), ["a", "b"])
    case.open_gate()
    case.settle({"a": 2})


def new_groups(case: Case) -> None:
    """A group that is added, removed or renamed must state its start, unless its worker began before the others"""
    gateway = Gateway(case.site.first.port)
    gateway.faults["pop"] += [lose_request] * 999
    case.push({"a": {}})
    case.worker(group="early", urls=[gateway.url])
    wait_until("the early worker", lambda: gateway.seen("pop"))
    case.exits(case.worker(untilEmpty=True))
    gateway.faults["pop"].clear()
    wait_until("the early worker's job", lambda: len(case.events("end")) == 2)
    for worker in [case.worker(group=group) for group in ("renamed", "")]:
        case.exits(worker, 1)
    errors = [(event["name"], "start" in event["message"].lower()) for event in case.log() if event["event"] == "error"]
    expect("errors", errors, [("RequestError", True)] * 2)
    expect("runs", len(case.events("start")), 2)
    allowed = [{"group": "audit", "start": "all"}, {"group": "news", "start": "new"}, {"group": "g"}]
    for worker in [case.worker(untilEmpty=True, **options) for options in allowed]:
        case.exits(worker)
    expect("further runs", case.runs_of("a", "group")[2:], ["audit"])


ON_BOTH_KINDS = (late_response, redelivered_job, new_groups, own_retry_limits, own_delays)
# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [
    *((scenario, ordered) for scenario in ON_BOTH_KINDS for ordered in (True, False)),
    *((scenario, True) for scenario in (own_delivery_limit, queue_options, held_job, held_job_in_batch, refused_spool)),
]
