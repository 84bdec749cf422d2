"""What every client must do to postpone one customer, to spare a customer's rate, and to look up one job."""

import threading
from collections.abc import Callable
from urllib.parse import quote

from case import TIMEOUT_SECONDS, Case, expect, jwt, wait_until
from gateway import Gateway, respond, unavailable
from job_features import declare
from scenarios import quick

CUSTOMER = "ann/é 😀?#%2F.."
PAUSES = "consumer-groups"


def push_throttled(case: Case, partition: str, count: int, queue: str | None = None, **more: object) -> list[str]:
    """These jobs postpone their partition for ten minutes, until the gate is open."""
    names, payload = [f"{partition}{number}" for number in range(count)], {"throttledUntil": case.gate, **more}
    items = [{"queue": queue or case.queue, "partition": partition, "transactionId": name, "payload": payload} for name in names]
    case.request("POST", "/push", {"items": items})
    return names


def retrying(case: Case) -> int:
    total: int = case.request("GET", f"/consumer-groups/g/queues/{case.path}/jobs?state=retrying")["total"]
    return total


def postponed_partition(case: Case, calls: int = 1, **options: object) -> None:
    """A handler postpones its partition for all workers, also the prefetched jobs, and other partitions go on"""
    gateway = Gateway(case.site.first.port)
    # Quick jobs make the worker prefetch.
    case.push(quick("b", 200))
    case.worker(concurrency=1, urls=[gateway.url], **options)
    case.wait_for("start", ["b20"])
    names = push_throttled(case, CUSTOMER, 8)
    case.wait_for("start", names[:1])
    wait_until("the end of all other jobs", lambda: case.depth("pending") == 8 and case.depth("processing") == 0)
    case.push(quick("c", 20))
    case.exits(case.worker(urls=[case.site.second.url], untilEmpty=True))
    case.wait_for("end", case.pushed)
    started = case.events("start", "partition").count(CUSTOMER)
    expect(f"at most {calls} of {started} calls", started <= calls, True)
    expect("pauses", [exchange.body for exchange in gateway.seen(PAUSES)], [{"delayMs": 600_000}])

    case.open_gate()
    where = f"/consumer-groups/g/queues/{case.path}"
    case.request("POST", f"{where}/partitions/{quote(CUSTOMER, safe='')}/resume")
    case.wait_for("end", names)
    expect("calls", case.events("start", "partition").count(CUSTOMER), started + 8)


def postponed_in_namespace(case: Case) -> None:
    """A namespace's worker postpones the partition in the job's own queue"""
    case.request("POST", "/configure", {"queue": case.queue, "mode": "merge", "namespace": f"{case.queue}!"})
    postponed_partition(case, namespace=f"{case.queue}!")


def postponed_in_batch(case: Case) -> None:
    """The jobs of a batch postpone their partition with one request"""
    postponed_partition(case, calls=3, size=3)


def many_postponed(case: Case) -> None:
    """A worker pauses up to eight partitions concurrently, and only the acks of those partitions wait for that"""
    gateway, released = Gateway(case.site.first.port), threading.Event()
    # Connections that overflow the default backlog would be delayed.
    gateway.socket.listen(100)

    def hold(forward: Callable[[], object]) -> object:
        released.wait(TIMEOUT_SECONDS)
        return forward()

    def acked() -> list[str]:
        return [one["transactionId"] for request in gateway.seen("ack") for one in request.body["acknowledgments"]]

    case.push({"warm-up": {}})
    case.worker(concurrency=12, urls=[gateway.url])
    case.wait_for("end", case.pushed)
    gateway.faults[PAUSES] += [hold] * 100
    names = [name for number in range(12) for name in push_throttled(case, f"c{number}-", 1, gate=f"{case.gate}-start")]
    case.wait_for("start", names)
    open(f"{case.gate}-start", "w").close()
    wait_until("a pause", lambda: gateway.seen(PAUSES))
    case.push({"healthy": {}})
    wait_until("the healthy job's ack", lambda: "healthy" in acked() and len(gateway.seen(PAUSES)) > 1)
    early, pauses = acked(), gateway.seen(PAUSES)
    released.set()
    expect("acks before the pauses", early, ["warm-up", "healthy"])
    # Later requests can be repetitions after a timeout.
    concurrent = sum(pause.began < pauses[0].began + 2 for pause in pauses)
    expect(f"2 to 8 concurrent pauses, with {concurrent}", 2 <= concurrent <= 8, True)
    wait_until("the postponed jobs", lambda: case.depth("pending") == len(names) and case.depth("processing") == 0)
    expect("a pause for each partition", len(gateway.seen(PAUSES)) >= len(names), True)
    expect("runs", sorted(case.events("start")), sorted([*names, *case.pushed]))


def failed_pause(case: Case) -> None:
    """If a pause fails, the worker warns once, postpones single jobs, and goes on"""
    gateway = Gateway(case.site.first.port)
    gateway.faults[PAUSES] += [
        respond(404, {"error": "Not found", "code": "no_such_route"}),
        respond(400, {"error": "delayMs is too large"}),
        respond(403, {"error": "forbidden"}),
        *[unavailable] * 100,
    ]
    names = push_throttled(case, "a", 4)
    worker = case.worker(concurrency=1, urls=[gateway.url])
    case.wait_for("start", names[:1])
    wait_until("four postponed jobs", lambda: retrying(case) == 4)
    case.stop(worker)
    expect("runs", sorted(case.events("start")), names)
    acks = [one for request in gateway.seen("ack") for one in request.body["acknowledgments"]]
    expect("delays", {one["delayMs"] for one in acks if one.get("started")}, {600_000})
    expect("warnings", case.output("err").count("could not pause"), 1)


def dots_in_a_partition(case: Case) -> None:
    """A partition whose name would lead to the route that pauses the whole group is not paused"""
    gateway = Gateway(case.site.first.port)
    names = [name for partition in (".", "..", "x/../..") for name in push_throttled(case, partition, 1)]
    case.worker(concurrency=1, urls=[gateway.url])
    case.wait_for("start", names)
    wait_until("three postponed jobs", lambda: retrying(case) == 3)
    expect("requests", gateway.seen(PAUSES), [])
    expect("the warning names the cause", "cannot be part of a URL's path" in case.output("err"), True)


def waiting_pops(case: Case) -> int:
    groups = [group for group in case.request("GET", "/consumer-groups?consumers=true") if group["queueName"] == case.queue]
    return sum(group.get("consumers", {}).get("waiting", 0) for group in groups)


def unspent_rate(case: Case) -> None:
    """Jobs that are handed back, because they wait for a slot or at shutdown, do not use up their customers' hourly rate"""
    declare(case, {case.queue: {"maxRatePerPartition": "1/hour"}})
    case.push(quick("abc", 1))
    worker = case.worker(size=100, wait=600)
    wait_until("a waiting batch", lambda: case.depth("processing") == 3)
    # The worker cannot hand back jobs whose response is still on its way when it stops.
    wait_until("the next pop", lambda: waiting_pops(case) > 0)
    case.stop(worker)
    expect("started jobs", case.events("start"), [])
    # The pop that follows these quick jobs takes more slow ones than can start.
    case.push({f"{chr(0x100 + number)}": {} for number in range(40)})
    case.push({f"{chr(0x200 + number)}": {"seconds": 0.3} for number in range(12)})
    case.worker(concurrency=1)
    case.settle()


def job_status(case: Case) -> None:
    """A reader's token learns the state of a job in each group, also of a delayed one, and a producer's token does not"""
    case.declare(retryLimit=0)
    case.push({"a/é ?": {}, "b": {"act": "dead"}})
    case.exits(case.worker(untilEmpty=True))
    later = {"queue": case.queue, "transactionId": "later", "payload": {}, "delayMs": 600_000}
    case.request("POST", "/push", {"items": [later, {"queue": case.queue, "partition": "7", "transactionId": "7", "payload": {}}]})
    jobs = [["a/é ?", "a"], ["b", "b"], [7, 7], ["later", None], ["b", "a"], ["b", "unknown"]]
    case.exits(case.drive("status", jobs=jobs, token=jwt("read-only")))
    done, dead, pending, delayed, *unknown = case.events("status", "found")
    expect("a completed job", done, {"id": "a/é ?", "groups": {"g": ["completed", None, None]}, "year": None, "isStaged": False})
    expect("a dead letter", [*dead["groups"]["g"][:2], "hopeless" in dead["groups"]["g"][2]], ["dead_letter", 1, True])
    expect("a pending job", pending["groups"], {"g": ["pending", 0, None]})
    expect("a delayed job", (delayed["groups"], delayed["year"] > 2000), ({}, True))
    expect("unknown jobs", unknown, [None, None])

    gateway = Gateway(case.site.first.port)
    staged = {"transactionId": "s", "partition": "a", "createdAt": "2027-01-01T00:00:00.000Z", "groups": [], "staged": True}
    gateway.faults["resources"] += [respond(200, staged), respond(404, {"error": "the search gave up", "code": "search_incomplete"})]
    case.exits(case.drive("status", jobs=jobs, urls=[gateway.url]), 1)
    expect("a staged job", case.events("status", "found")[-1]["isStaged"], True)
    expect("the error has the broker's reason", "the search gave up" in case.events("error", "message")[0], True)
    case.exits(case.drive("status", jobs=jobs, token=jwt("write-only")), 1)
    expect("errors", case.events("error", "name"), ["RequestError", "AuthError"])
    case.exits(case.drive("status", jobs=[["..", "a"]]), 1)
    expect("the error names the cause", "cannot be part of a URL's path" in case.events("error", "message")[-1], True)


# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [
    *((scenario, ordered) for scenario in (postponed_partition, job_status) for ordered in (True, False)),
    *((scenario, False) for scenario in (postponed_in_namespace, postponed_in_batch, failed_pause, dots_in_a_partition, unspent_rate)),
    (many_postponed, False),
]
