"""What every client must do so that a healthy job does not become a dead letter."""

import signal
from urllib.parse import quote

from case import LONG_LEASE, Case, expect, wait_until
from gateway import Gateway
from scenarios import SHORT_LEASE

DELAY_MAX_MS = 30 * 86_400_000


def delays(gateway: Gateway) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for ack in (one for request in gateway.seen("ack") for one in request.body["acknowledgments"] if "delayMs" in one):
        found.setdefault(ack["transactionId"], []).append(ack["delayMs"])
    return found


def grouped_errors(case: Case, **options: object) -> None:
    """RetryLater and DeadLetter keep their meaning in nested groups, unless these also hold a real error"""
    gateway = Gateway(case.site.first.port)
    case.declare(retryLimit=1, retryDelay=1)
    groups = {"later": [[0.01, [0.2]]], "dead": [[[0.01], "dead"]], "broken": [[0.01, ["error"]], ["dead", "error"]]}
    can_pause = "whole partitions" not in case.client.lacks
    groups["whole"] = [[1, "whole" if can_pause else 600]]
    case.push({name: {"throws": throws} for name, throws in groups.items()})
    case.worker(urls=[gateway.url], **options)
    case.wait_for("end", ["later"])
    wait_until("the outcomes", lambda: len(case.dead_letters()) == 2 and "whole" in delays(gateway))
    expect("runs", {name: case.events("start").count(name) for name in groups}, {"later": 2, "dead": 1, "broken": 2, "whole": 1})
    expect("the reason", case.dead_letters()["dead"], "DeadLetter: hopeless")
    expect("delays", delays(gateway), {"later": [200], "whole": [1000 if can_pause else 600_000]})
    expect("pauses", [pause.body for pause in gateway.seen("consumer-groups")], [{"delayMs": 600_000}] if can_pause else [])


def grouped_errors_in_batch(case: Case) -> None:
    """A group that is passed to job.fail means the same as one that is thrown"""
    grouped_errors(case, size=4)


def computed_delays(case: Case) -> None:
    """A delay outside the range is clamped, and a repeated postponement waits a little"""
    gateway = Gateway(case.site.first.port)
    case.declare(retryLimit=0)
    case.push({"past": {"throws": [-5, 0, 0.001, 0.15]}, "far": {"throws": [1e9]}, "endless": {"throws": ["Infinity"]}})
    case.worker(urls=[gateway.url])
    case.wait_for("end", ["past"])
    wait_until("the postponements", lambda: len(delays(gateway)) == 3)
    expect("delays", delays(gateway), {"past": [0, 100, 100, 150], "far": [DELAY_MAX_MS], "endless": [DELAY_MAX_MS]})
    expect("dead letters", case.dead_letters(), {})


def crash_beside_another_queue(case: Case) -> None:
    """A job that may have crashed its process does not run beside such a job of another queue"""
    queues = {"a": case.queue, "b": f"{case.queue}.next"}
    for name, queue in queues.items():
        # On an ordered queue, a job is a suspect only for its last two deliveries.
        case.request("POST", "/configure", {"queue": queue, "mode": "merge", "options": {"ordered": case.ordered, "maxDeliveries": 4}})
        case.request("POST", "/push", {"items": [{"queue": queue, "transactionId": name, "payload": {"gate": case.gate}}]})

    def handed_back() -> list[str]:
        paths = {name: f"/consumer-groups/g/queues/{quote(queue, safe='')}/jobs?state=retrying" for name, queue in queues.items()}
        return [name for name, path in paths.items() if case.request("GET", path)["total"]]

    for runs in (2, 4):
        worker = case.drive("work_on_two", lease=SHORT_LEASE)
        wait_until("both jobs", lambda runs=runs: len(case.events("start")) == runs)
        worker.kill()
        case.exits(worker, -signal.SIGKILL)
    case.drive("work_on_two", lease=LONG_LEASE)
    wait_until("a third run", lambda: len(case.events("start")) > 4)
    wait_until("the other job's return to its queue", lambda: sorted(handed_back() + case.events("start")[4:]) == ["a", "b"])
    case.open_gate()
    case.wait_for("end", queues)
    expect("runs", sorted(case.events("start")), list("aaabbb"))


# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [
    *((scenario, ordered) for scenario in (computed_delays, crash_beside_another_queue) for ordered in (True, False)),
    (grouped_errors, True),
    (grouped_errors_in_batch, False),
]
