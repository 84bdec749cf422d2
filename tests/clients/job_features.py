"""What every client must do with priorities, limits per partition and jobs that wait for earlier ones."""

import json
import time
import urllib.parse

from case import expect, wait_until
from gateway import Gateway
from scenarios import quick

WAIT = {"queen-wait": "earlier"}


def declare(case, queues):
    case.exits(case.drive("configure", queues=queues))


def push_to(case, queue, jobs):
    items = [{"queue": queue, "partition": name[0], "transactionId": name, "payload": data} for name, data in jobs.items()]
    case.request("POST", "/push", {"items": items})


def resource(case, queue, suffix=""):
    return case.request("GET", f"/resources/queues/{urllib.parse.quote(queue, safe='')}{suffix}")


def starts(case, field):
    return dict(zip(case.events("start"), case.events("start", field), strict=False))


def priorities(case):
    """A namespace's worker runs urgent jobs first, from both kinds of queue, and `declare` puts only new queues into the namespace"""
    urgent, bulk, foreign = (f"{case.queue}.{name}" for name in ("urgent", "bulk", "foreign"))
    case.request("POST", "/configure", {"queue": foreign, "namespace": "elsewhere"})
    declare(case, {bulk: {"ordered": not case.ordered}, urgent: {"ordered": case.ordered, "priority": 10}, foreign: {"priority": 20}})
    expect("namespaces", [resource(case, queue)["namespace"] for queue in (urgent, foreign)], [case.queue, "elsewhere"])
    jobs = {foreign: {"f": {}}, bulk: quick("bc", 6), urgent: quick("u", 6)}
    for queue, payloads in jobs.items():
        push_to(case, queue, payloads)
    case.exits(case.worker(concurrency=1, namespace=case.queue, untilEmpty=True))
    order = case.events("start")
    expect("queues", starts(case, "queue"), {name: queue for queue in (bulk, urgent) for name in jobs[queue]})
    expect("runs", len(order), 18)
    # A pop waits only so long for the previous job's ack, so a busy machine can let one bulk job in.
    expect(f"urgent jobs came first in {order}", order[0][0] == "u" and set(jobs[urgent]) <= set(order[:7]), True)
    expect("pending jobs", [resource(case, queue, "/depth?group=g")["pending"] for queue in (bulk, urgent)], [0, 0])


def bulk_starts(case, urgent_jobs):
    """The number of bulk jobs that started while the broker still had urgent ones."""
    case.wait_for("end", urgent_jobs)
    order = case.events("start")
    last = [index for index, name in enumerate(order) if name in urgent_jobs][-21]
    return sum(name not in urgent_jobs for name in order[:last])


def two_priorities(case):
    urgent, bulk = (f"{case.queue}.{name}" for name in ("urgent", "bulk"))
    declare(case, {urgent: {"ordered": False, "priority": 10}, bulk: {"ordered": case.ordered}})
    return urgent, bulk


def bulk_share(case, size=None):
    """While urgent jobs wait, bulk jobs that never end get their turn, and hold at most two of ten slots"""
    urgent, bulk = two_priorities(case)
    urgent_jobs = {name: {"seconds": 0.11} for name in quick("u", 250 * (size or 1))}
    push_to(case, urgent, urgent_jobs)
    push_to(case, bulk, {name: {"gate": case.gate} for name in quick("abcdefghijkl", 4)})
    case.worker(concurrency=10, namespace=case.queue, size=size)
    # An ordered pop can put both jobs of its share into one slot.
    expect(f"one or two of {(count := bulk_starts(case, urgent_jobs))} bulk jobs", count in (1, 2), True)


def bulk_share_of_batches(case):
    """The same share applies to a batch handler"""
    bulk_share(case, size=2)


def bulk_share_of_one_slot(case):
    """A worker with one slot follows a slow bulk job with many urgent ones, and bulk jobs still keep moving"""
    urgent, bulk = two_priorities(case)
    push_to(case, urgent, urgent_jobs := {name: {"seconds": 0.11} for name in quick("u", 400)})
    push_to(case, bulk, bulk_jobs := {name: {"seconds": 3} for name in quick("b", 2)})
    began = time.monotonic()
    case.worker(concurrency=1, namespace=case.queue)
    case.wait_for("start", bulk_jobs)
    _, second = (index for index, name in enumerate(case.events("start")) if name in bulk_jobs)
    # Unlike a count of the urgent jobs in between, this lower bound also holds on a slow machine.
    expect("the second bulk job waited for five times the first one's duration", time.monotonic() - began > 5 * 3, True)
    expect("urgent jobs were still waiting", second < len(urgent_jobs), True)


def bulk_came_first(case):
    """Bulk jobs that started before the urgent ones count towards their share"""
    urgent, bulk = two_priorities(case)
    push_to(case, bulk, {name: {"gate": case.gate if index < 6 else f"{case.gate}-never"} for index, name in enumerate(quick("b", 20))})
    case.worker(concurrency=10, namespace=case.queue)
    case.wait_for("start", quick("b", 10))
    push_to(case, urgent, urgent_jobs := {name: {"seconds": 0.11} for name in quick("u", 150)})
    case.open_gate()
    expect("bulk jobs", bulk_starts(case, urgent_jobs), 10)


def namespace_leases(case):
    """A namespace's worker renews a lease that covers several queues, and hands its jobs back at shutdown"""
    gateway = Gateway(case.site.first.port)
    queues = [f"{case.queue}.{name}" for name in "ab"]
    declare(case, {queue: {"ordered": case.ordered, "retryLimit": 0} for queue in queues})
    for queue in queues:
        push_to(case, queue, {queue[-1]: {"gate": case.gate}})
    worker = case.worker(namespace=case.queue, lease=12, shutdown=0, urls=[gateway.url])
    case.wait_for("start", "ab")
    wait_until("more renewals than a lease lasts", lambda: len(gateway.seen("lease")) >= 4)
    case.stop(worker)
    expect("runs before the shutdown", sorted(case.events("start")), ["a", "b"])
    case.open_gate()
    case.worker(namespace=case.queue)
    wait_until("empty queues", lambda: not any(resource(case, queue, "/depth?group=g")["pending"] for queue in queues))
    expect("runs", sorted(case.events("start")), ["a", "a", "b", "b"])


def partition_concurrency(case):
    """Workers on two brokers run only two jobs of a partition at a time, and meanwhile those of other partitions"""
    declare(case, {case.queue: {"maxConcurrencyPerPartition": 2}})
    case.push({name: {"gate": case.gate} for name in quick("a", 10)})
    case.worker()
    case.worker(urls=[case.site.second.url])
    wait_until("two running jobs", lambda: len(case.events("start")) >= 2)
    case.push(quick("bc", 10))
    case.wait_for("end", quick("bc", 10))
    expect("started jobs of the full partition", case.events("start", "partition").count("a"), 2)
    case.open_gate()
    case.settle()
    running = dict.fromkeys("abc", 0)
    for event in case.log():
        running[event["id"][0]] += 1 if event["event"] == "start" else -1
        expect(f"the limit holds at {event['id']}", max(running.values()) <= 2, True)


def partition_rate(case):
    """A partition keeps to a fractional rate, and an ordered queue refuses the limit"""
    case.exits(case.drive("configure", queues={f"{case.queue}.ordered": {"maxRatePerPartition": 0.5}}), 1)
    expect("the error names the option", "maxRatePerPartition" in case.events("error", "message")[0], True)
    declare(case, {case.queue: {"maxRatePerPartition": 0.5}})
    case.worker()
    case.push({"b": {}})
    case.wait_for("end", "b")
    began = time.monotonic()
    case.push(quick("a", 3))
    case.settle()
    expect("the rate was kept", time.monotonic() - began >= 4, True)


def follow_up(case):
    """A follow-up waits for retries and running jobs, counts dead letters, and does not pass its wait on"""
    case.declare(retryLimit=1)
    case.push({"a-retried": {"fail": "once"}, "a-dead": {"act": "dead"}, "a-slow": {"gate": case.gate}})
    case.produce([{"data": {"act": "relay"}, "id": "a-summary", "partition": "a", "headers": {"trace": "t"}, "wait": True}])
    case.pushed.append("a-summary")
    case.push({"a-later": {}})
    case.worker()
    case.wait_for("start", ["a-slow"])
    case.wait_for("end", ["a-retried"] if case.ordered else ["a-retried", "a-later"])
    expect("the follow-up has started", "a-summary" in case.events("start"), False)
    case.open_gate()
    case.settle({"a-retried": 2}, dead=["a-dead"])
    expect("dead letters", {name: count for name, count in starts(case, "deadLettersBefore").items() if count != 0}, {"a-summary": 1})
    relayed = {one["transactionId"]: one["headers"] for one in case.forwarded(2)}
    expect("relayed headers", relayed, {"plain": {"trace": "t"}, "waits": {"trace": "t", **WAIT}})


def ways_to_wait(case):
    """Every way to push can make a job wait"""
    case.exits(case.drive("follow_ups", sql=case.client.sql_drivers[0]))
    stored = {one["transactionId"]: one.get("headers") for one in case.stored(5)}
    expect("headers", stored, dict.fromkeys(("push", "many", "delayed", "keyed", "sql"), WAIT))
    expect("the schedule's headers", case.request("GET", f"/timers/{case.path}/yearly").get("headers"), WAIT)


def old_broker(case):
    """A worker stops at a broker that is too old, names the version that it needs, and hands its jobs back without a charge"""

    def without(*names):
        def respond_without(forward):
            status, retry_after, content = forward()
            popped = json.loads(content)
            for fields in (popped, *popped["messages"]):
                for name in names:
                    fields.pop(name, None)
            return status, retry_after, json.dumps(popped).encode()

        return respond_without

    queue, names = f"{case.queue}.jobs", ["a1", "a2", "b"]
    declare(case, {queue: {"ordered": case.ordered, "retryLimit": 0, "maxDeliveries": 1}})
    push_to(case, queue, dict.fromkeys(names, {}))
    sources = [{"queue": queue}] if "namespaces" in case.client.lacks else [{"queue": queue}, {"namespace": case.queue}]
    # The responses of 0.7.0, and those of the first releases.
    for missing in (["leaseSeconds"], ["retryLimit", "priority", "ordered", "queue", "offset", "attempt", "failures"]):
        for source in sources:
            gateway = Gateway(case.site.first.port)
            gateway.faults["pop"].append(without(*missing))
            case.exits(case.worker(urls=[gateway.url], lease=None, **source), 1)
    expect("errors", ["needs Regent 0.8.0 or newer" in text for text in case.events("error", "message")], [True] * 2 * len(sources))
    expect("started jobs", case.events("start"), [])
    case.worker(**sources[-1])
    case.wait_for("end", names)


# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [
    *((scenario, ordered) for scenario in (namespace_leases, priorities, bulk_share, follow_up) for ordered in (True, False)),
    (bulk_share_of_batches, False),
    (bulk_share_of_one_slot, False),
    (bulk_came_first, False),
    (partition_concurrency, False),
    (partition_rate, False),
    (ways_to_wait, True),
    (old_broker, True),
    (old_broker, False),
]
