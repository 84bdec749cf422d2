"""What every client must do with the application's transactions."""

import json
import time
import uuid
from collections.abc import Callable

from case import Case, expect, jwt, wait_until
from gateway import Gateway
from scenarios import quick

# The brokers of these scenarios have no tenant claim, and the drivers roll this one back.
TENANT_CLAIM = """INSERT INTO queen.system_state (key, value) VALUES ('tenant_claim', '{"name": "org"}')"""
DEFAULT_TENANT = "00000000-0000-0000-0000-000000000001"


def acked(case: Case, how: str, **more: object) -> dict[str, object]:
    return {"sql": case.client.sql_drivers[0], "ack": how, **more}


def skipped_events(case: Case) -> None:
    """An ack in SQL that overtakes the worker's ack of an earlier job causes no late ack and no warning"""
    gateway, late = Gateway(case.site.first.port), []

    def overtaken(forward: Callable[[], tuple]) -> tuple:
        # A client may also let its ack in SQL wait for this request.
        deadline = time.monotonic() + 3
        wait_until("the commit", lambda: case.events("committed") or time.monotonic() > deadline)
        response = forward()
        pairs = zip(gateway.seen("ack")[0].body["acknowledgments"], json.loads(response[2]), strict=True)
        late.extend(ack["transactionId"] for ack, result in pairs if result["error"] and not ack.get("probe"))
        return response

    gateway.faults["ack"].append(overtaken)
    case.push({"a-skipped": {}, "a-paid": acked(case, "commit", seconds=0.2)})
    worker = case.worker(urls=[gateway.url])
    case.settle()
    case.stop(worker)
    expect("late acks and the log", (late, case.output("err")), ([], ""))


def silent_rollback(case: Case) -> None:
    """A job whose ack rolled back unnoticed runs again before the next, even while another job keeps its lease alive"""
    jobs = {"a1": acked(case, "commit"), "a2": acked(case, "rollback"), "a3": acked(case, "commit"), "b": acked(case, "rollback")}
    case.push({**jobs, "slow": {"gate": case.gate}})
    case.worker(concurrency=9, lease=15, retryDelays=[0])
    case.wait_for("committed", jobs)
    case.open_gate()
    case.settle({"a2": 2, "b": 2})
    committed = [name for name in case.events("committed") if name != "b"]
    expect("commits", committed if case.ordered else sorted(committed), ["a1", "a2", "a3"])


def error_after_commit(case: Case) -> None:
    """An error after the commit neither repeats the job nor holds up the next"""
    case.push(dict.fromkeys(quick("a", 3), acked(case, "throw")))
    case.worker()
    case.wait_for("committed", case.pushed)
    wait_until("an empty queue", lambda: case.depth("pending") == 0)
    expect("runs and dead letters", (sorted(case.events("start")), case.dead_letters()), (case.pushed, {}))


def late_calls(case: Case) -> None:
    """After a rollback, a push and an ack on that connection write nothing, even if the handler ignores the error"""
    case.push({"a": {"ack": "late"}, "b": {"ack": "late, ignored"}})
    case.worker(retryDelays=[0])
    case.settle({"a": 2, "b": 2})
    expect("refused pushes", sorted(case.events("refused")), ["a", "b"])


def other_tenant(case: Case) -> None:
    """A push in SQL is refused if the role has another tenant than the client's header or token, however that is given"""
    other, token_file = str(uuid.uuid4()), case.folder / "token"
    token_file.write_text(foreign := jwt("read-write", org=other))
    clients = [
        {"token": jwt("read-write", org=DEFAULT_TENANT)},
        {"token": foreign},
        {"tokenFile": str(token_file)},
        {"token": None, "headers": {"Authorization": f"Bearer {foreign}"}},
        {"headers": {"X-Queen-Tenant": other}},
    ]
    push = {"items": [{"data": {}, "way": "sql"}], "sql": case.client.sql_drivers[0], "setup": TENANT_CLAIM}
    expect("the role's own tenant", case.produce(**push, **clients[0]), ["staged"])
    for producer in [case.drive("push", **push, **options) for options in clients[1:]]:
        case.exits(producer)
    outcomes = [event for event in case.log() if event["event"] == "pushed"][1:]
    expect(f"refusals in {outcomes}", [f"acts for tenant {other}" in one.get("message", "") for one in outcomes], [True] * 4)


SINGLE = (skipped_events, error_after_commit, late_calls, other_tenant)
# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [(silent_rollback, True), (silent_rollback, False), *((scenario, True) for scenario in SINGLE)]
