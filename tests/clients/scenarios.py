"""What every client must do. The first letter of a job's id is its partition, and its payload tells the driver's handler what to do."""

import itertools
import signal
import time

from case import LONG_LEASE, expect, jwt, wait_until
from gateway import Gateway, lose_request, lose_response, respond, unavailable

SHORT_LEASE = 4


def quick(partitions, count):
    return {f"{partition}{n}": {} for n in range(count) for partition in partitions}


def pushes(case):
    """Pushes share requests, keep their options, and fail alone"""
    gateway = Gateway(case.site.first.port)
    items = [{"data": {}, "id": name, "partition": "a", "headers": {"k": "v"}} for name in quick("a", 40)]
    expect("results", case.produce(items, urls=[gateway.url]), ["queued"] * 40)
    expect("requests were shared", len(gateway.seen("push")) < 40, True)
    odd = [items[0], {"data": {}, "headers": {"BAD NAME": ""}}, {"data": {}, "delay": 3600}, {"data": "x" * 1_100_000}]
    expect("results", case.produce(odd), ["duplicate", "RequestError", "queued", "TooLargeError"])
    messages = case.request("GET", f"/pop/queue/{case.path}?partitions=9&wait=true")["messages"]
    expect("messages", [(one["partition"], one.get("headers")) for one in messages], [("a", {"k": "v"})] * 40)


def push_faults(case):
    """A retried push honours Retry-After and is stored once, and `failed` is an error"""
    gateway = Gateway(case.site.first.port)
    gateway.faults["push"] += [unavailable, lose_response]
    expect("result", case.produce([{"data": {}}], urls=[gateway.url]), ["duplicate"])
    first, second, *_ = gateway.seen("push")
    expect("Retry-After was honoured", second.began - first.ended >= 1, True)
    expect("stored messages", case.request("GET", f"/resources/queues/{case.path}/depth")["pending"], 1)
    gateway.faults["push"] += [respond(201, [{"transaction_id": "a", "status": "failed", "error": "disk full"}]), *[unavailable] * 9]
    expect("result", case.produce([{"data": {}}], urls=[gateway.url]), ["PushError"])
    expect("result", case.produce([{"data": {}}], urls=[gateway.url], timeout=0.5), ["UnavailableError"])


def declarations(case):
    """Declaring keeps other options, and a schedule can be set twice"""
    case.declare(retryLimit=7)
    case.exits(case.drive("declare", path=f"/api/v1/resources/queues/{case.path}"))
    options = case.events("response", "body")[0]["options"]
    expect("options", (options["retryLimit"], options["retryDelay"], options["keepLastMessage"]), (7, 2000, True))
    expect("timers", [row["timerKey"] for row in case.request("GET", f"/timers/{case.path}")["rows"]], ["yearly"])
    expect("warnings", case.output("err") if "Unclosed" in case.output("err") else "", "")


def ineffective_options(case):
    """A declaration is refused if an option would have no effect, and the broker's warnings are logged"""
    case.exits(case.drive("configure", queues={case.queue: {"retryBackoff": 2}}), 1)
    expect("the error names the cause", "no effect until you set retryDelay" in case.events("error", "message")[0], True)
    case.exits(case.drive("configure", queues={case.queue: {"retentionSeconds": "8d", "retentionEnabled": False}}))
    expect("the warning", "no effect until you set retentionEnabled" in case.output("err"), True)


def failures(case):
    """A failure, a later retry, a dead letter and a refused transaction affect only their own job"""
    case.declare(retryLimit=1)
    odd = {"a3": {"fail": "once"}, "a9": {"fail": "always"}, "b4": {"act": "later", "fail": "always"}, "b12": {"act": "dead"}}
    slow = "s" if case.ordered else "a-slow"
    case.push({slow: {"gate": case.gate}, **quick("ab", 20), **odd, "b15": {"act": "forward"}})
    case.worker()
    case.wait_for("end", ["a3", "a19", "b15", "b19"])
    errors, runs = {"a9": "out of paper", "b4": "out of paper", "b12": "hopeless"}, {"a3": 2, "a9": 2, "b4": 3}
    case.push({"c": {"act": "forward"}})
    errors["c"], runs["c"] = "duplicate", 2
    case.open_gate()
    case.settle(runs, dead=errors)
    expect("wrong errors", [text for name, text in case.dead_letters().items() if errors[name] not in text], [])
    expect("forwarded", len(case.forwarded(1)), 1)


def slow_jobs(case):
    """Slow jobs outlast their lease, and the jobs that were taken with them go to another worker"""
    gateway = Gateway(case.site.first.port)
    case.push(quick("a", 60))
    case.worker(concurrency=2, lease=12, urls=[gateway.url])
    case.wait_for("end", ["a59"])
    case.push({name: {"gate": case.gate} for name in "stuvwx"})
    wait_until("two slow jobs", lambda: len(case.events("start")) >= 62 and case.depth("processing") == 2)
    case.worker(concurrency=5)
    case.wait_for("start", "stuvwx")
    time.sleep(13)
    case.open_gate()
    case.settle()
    # Whether jobs in threads end close enough together depends on the machine.
    if case.client.name != "Python":
        expect("acks shared requests", len(gateway.seen("ack")) < 60, True)


def two_brokers(case):
    """Workers on two brokers run each job once despite lost acks, and never two jobs of an ordered partition at a time"""
    gateway = Gateway(case.site.second.port)
    gateway.faults["pop"] += [unavailable, lose_request]

    def pool(forward):
        result = {"success": False, "error": "pool", "code": "retryable"}
        return respond(200, [result] * len(gateway.seen("ack")[-1].body["acknowledgments"]))(forward)

    gateway.faults["ack"] += [pool, unavailable, lose_response]
    case.push({name: {"gate": case.gate} for name in "stuvwxyz"})
    case.worker()
    case.worker(urls=[gateway.url])
    case.wait_for("start", "stuvwxyz")
    case.push(quick("abcdefghij", 15))
    case.open_gate()
    case.settle()
    for partition in "abcdefghij" if case.ordered else "":
        expect("events", [event["event"] for event in case.log() if event["id"][0] == partition], ["start", "end"] * 15)


def slow_broker(case):
    """Batches grow although each pop takes long"""
    gateway = Gateway(case.site.first.port)
    gateway.faults["pop"] += [lambda forward: time.sleep(0.5) or forward()] * 60
    case.push(quick("a", 60))
    case.worker(concurrency=1, urls=[gateway.url])
    case.settle()
    expect("jobs shared pops", len(gateway.seen("pop")) < 45, True)


def empty_pops(case):
    """A worker pauses when pops return empty without waiting"""
    gateway = Gateway(case.site.first.port)
    gateway.faults["pop"] += [respond(200, {"messages": []})] * 3
    case.push({"a": {}})
    case.worker(urls=[gateway.url])
    case.settle()
    pops = gateway.seen("pop")
    expect("the worker paused", pops[3].began - pops[0].began >= 1, True)


def failed_subtask(case):
    """An error in a handler's subtask fails the job, and later jobs still fail and complete as usual"""
    case.declare(retryLimit=1)
    case.push({"a": {"act": "subtask"}, "ab": {"fail": "always"}, "ac": {}})
    case.worker(concurrency=1)
    case.settle({"a": 2, "ab": 2}, dead=["a", "ab"])


def repeated_ids(case):
    """The ack of a job completes no other job with the same id"""
    case.declare(dedupWindowSeconds=0)
    for job in ({"a": {}}, {"ab": {"gate": case.gate, "fail": "once"}}, {"a": {}}):
        case.push(job)
    case.worker()
    wait_until("the first ack", lambda: "ab" in case.events("start") and case.depth("pending") < 3)
    case.open_gate()
    case.settle({"a": 2, "ab": 2})


def sigterm(case):
    """After SIGTERM, running jobs finish or are interrupted at the deadline, and the rest is handed back without a charge"""
    case.declare(retryLimit=0)
    case.push({**quick("a", 45), "a30": {"gate": case.gate}})
    hasty = case.worker(concurrency=1, shutdown=1)
    case.wait_for("start", ["a30"])
    case.stop(hasty)
    patient = case.worker(concurrency=1)
    wait_until("the second run", lambda: case.events("start").count("a30") == 2)
    patient.terminate()
    time.sleep(1)
    case.open_gate()
    case.exits(patient)
    expect("the running job has ended", "a30" in case.events("end"), True)
    case.push({"a-last": {}})
    last = case.worker()
    case.settle({"a30": 2})
    last.send_signal(signal.SIGINT)
    case.exits(last)


def killed(case):
    """After kill -9, only the unacknowledged job runs again"""
    case.push(quick("a", 10))
    worker = case.worker(lease=12)
    case.settle()
    case.push({"a-slow": {"gate": case.gate}})
    case.wait_for("start", ["a-slow"])
    worker.kill()
    worker.wait()
    case.open_gate()
    case.worker()
    case.settle({"a-slow": 2})


def crashing_job(case, queue_limit=2, **options):
    """A job that crashes its workers becomes a dead letter at the queue's limit, and its neighbours complete"""
    case.declare(maxDeliveries=queue_limit)
    case.push({"a-crash": {"act": "crash"}})
    for _ in range(2):
        case.exits(case.worker(lease=SHORT_LEASE, **options), -signal.SIGKILL)
    case.push(quick("a", 5))
    case.worker(**options)
    case.settle({"a-crash": 2}, dead=["a-crash"])


def lost_lease(case):
    """A handler is told when its lease cannot be renewed, and returning then completes nothing"""
    case.declare(retryLimit=0)
    gateway = Gateway(case.site.first.port)
    gateway.faults["lease"] += [respond(200, {"success": False}), *[lose_request] * 99]
    case.push({"a": {"gate": case.gate}})
    case.worker(concurrency=1, lease=SHORT_LEASE, urls=[gateway.url])
    wait_until("two interruptions", lambda: len(case.events("interrupted")) >= 2)
    case.open_gate()
    case.settle(may_repeat=["a"])


def rollbacks(case):
    """With every database driver, a push and an ack roll back and commit with the transaction"""
    jobs = {f"a-{driver}": {"sql": driver} for driver in case.client.sql_drivers}
    case.push({**quick("a", 30), **jobs, "a-last": {}})
    case.worker(concurrency=1)
    case.settle(dict.fromkeys(jobs, 2))
    stored = {one["transactionId"]: (one["data"], one["headers"]) for one in case.forwarded(len(jobs))}
    expect("pushed in transactions", stored, {f"{name}-second": ({"text": "'\0é"}, {"by": "sql"}) for name in jobs})


def refusals(case):
    """401, 403 and 413 stop a worker with a typed error"""
    gateway = Gateway(case.site.first.port)
    gateway.faults["ack"].append(respond(413, "too large"))
    case.push({"a": {}})
    for options in ({"token": "invalid"}, {"token": jwt("write-only")}, {"urls": [gateway.url]}):
        case.exits(case.worker(**options), 1)
    expect("errors", case.events("error", "name"), ["AuthError", "AuthError", "TooLargeError"])
    expect("statuses in the messages", [f"HTTP {status}" in case.output("err") for status in (401, 403, 413)], [True] * 3)


def push_without_database(case):
    """Returns a producer that is still retrying, if the queue is ordered."""
    gateway, item = Gateway(case.site.first.port), {"data": {}, "id": "d-down", "partition": "d"}
    case.pushed.append("d-down")
    if not case.ordered:
        expect("push to the spool", case.produce([item]), ["buffered"])
        return None
    expect("push that allows the spool", case.produce([{"data": {}, "id": "s", "partition": "s"}], spoolOrdered=True), ["buffered"])
    case.pushed.append("s")
    producer = case.drive("push", items=[item], urls=[gateway.url], timeout=LONG_LEASE)
    wait_until("a refusal", lambda: any(push.status for push in gateway.seen("push")))
    return producer


def restarts(case):
    """Jobs that end in an outage are acknowledged afterwards, and a push fails over, or waits for the database to keep its order"""
    site = case.site
    worker = case.worker(concurrency=1, urls=[site.second.url])

    def end_job_after(stop, name):
        case.gate += name
        case.push({name: {"gate": case.gate}})
        case.wait_for("start", [name])
        site.together(stop)
        case.open_gate()
        case.wait_for("end", [name])

    end_job_after(site.second.kill, "b")
    [status] = case.produce([{"data": {}, "id": "b-down", "partition": "b"}], urls=[site.second.url, site.first.url])
    expect(f"push with {status}", status == "queued" or (status == "buffered" and not case.ordered), True)
    case.pushed.append("b-down")
    site.together(site.second.start)
    case.settle()

    end_job_after(site.stop_database, "d")
    producer = push_without_database(case)
    site.together(site.restart_database)
    if producer:
        case.exits(producer)
        expect("push that has waited", case.events("pushed", "status")[-1], "queued")
    case.settle()
    case.stop(worker)


ON_BOTH_KINDS = (slow_jobs, killed, crashing_job, sigterm, two_brokers, failures, rollbacks, repeated_ids)
# Pairs of a scenario and whether its queue is ordered. The slowest come first.
BASICS = [
    *itertools.product(ON_BOTH_KINDS, (True, False)),
    *((scenario, True) for scenario in (slow_broker, lost_lease, pushes, push_faults, declarations, ineffective_options, refusals)),
    (empty_pops, True),
    (failed_subtask, False),
]
# These disturb the brokers, so nothing else runs beside them.
DISRUPTIVE = [(restarts, True), (restarts, False)]
