"""What every client must do so that data arrives as it was sent, also between languages."""

import base64

from case import Case, expect, wait_until

BYTES = bytes(range(255, -1, -1))
ENCODED = {"payload-encoding": "base64"}
ROW = 2**62 + 1


def exact_payloads(case: Case) -> None:
    """Bytes and 64-bit integers arrive exactly on every path, and plain HTTP sees bytes as base64 with a header"""
    ways = {"push": {}, "delayed": {"delay": 0.01}, "sql": {"way": "sql"}}
    if "keys" not in case.client.lacks:
        ways["keyed"] = {"delay": 0}
    contents = {"bytes": {"bytes": BYTES.hex()}, "empty": {"bytes": ""}, "row": {"row": str(ROW)}}
    on_wire = {"bytes": (base64.b64encode(BYTES).decode(), ENCODED), "empty": ("", ENCODED), "row": ({"row": ROW}, {})}
    names = {f"{kind} {way}": (kind, way) for kind in contents for way in ways}
    items = [{"id": name, **contents[kind], **ways[way]} | ({"key": name} if way == "keyed" else {}) for name, (kind, way) in names.items()]
    results = case.produce(items, sql=case.client.sql_drivers[0], messageHeaders={"trace": "t"})
    expect("results", set(results), {"queued", "staged"})
    case.drive("relay")
    case.wait_for("received", names)
    received = {event["id"]: (event["content"], event["headers"]) for event in case.log() if event["event"] == "received"}
    expect("received", received, {name: (contents[kind], {"trace": "t"}) for name, (kind, _) in names.items()})
    expected = {name: (on_wire[kind][0], {"trace": "t", **on_wire[kind][1]}) for name, (kind, _) in names.items()}
    for what, messages in {"pushed": case.stored(len(names)), "relayed": case.forwarded(len(names))}.items():
        expect(what, {one["transactionId"]: (one["data"], one["headers"]) for one in messages}, expected)
    if "schedules" not in case.client.lacks:
        case.produce([{"bytes": "ff00", "way": "schedule"}])
        timer = case.request("GET", f"/timers/{case.path}/yearly")
        expect("the schedule", (base64.b64decode(timer["payload"]), timer["headers"]), (b'"/wA="', ENCODED))


def invalid_bytes(case: Case) -> None:
    """A payload that is not what its header says fails alone"""
    case.declare(retryLimit=0)
    invalid = {"characters": "/w*=", "padding": "/wA", "url": "_wA=", "lines": "/w\nA=", "number": 7, "null": None, "other": "/wA="}
    items = [{"queue": case.queue, "transactionId": name, "payload": data, "headers": ENCODED} for name, data in invalid.items()]
    items[-1]["headers"] = {"payload-encoding": "gzip"}
    items.append({"queue": case.queue, "payload": "/wA=", "headers": {"Payload-Encoding": "base64"}})
    case.request("POST", "/push", {"items": items})
    case.drive("relay")
    wait_until("all outcomes", lambda: case.events("received") and case.depth("pending") == 0)
    expect("received", case.events("received", "content"), [{"bytes": "ff00"}])
    errors = case.dead_letters()
    expect(f"errors in {errors}", {name: "payload-encoding" in text for name, text in errors.items()}, dict.fromkeys(invalid, True))


def refused_text(case: Case) -> None:
    """Text that is not Unicode, and the header that marks bytes, are refused over HTTP and in SQL"""
    faults = [{"id": "a\ud800"}, {"partition": "a\ud800"}, {"headers": {"k": "a\ud800"}}, {"headers": ENCODED}]
    items = [{"data": {}, **fault, **way} for fault in (*faults, {"headers": {"Payload-Encoding": "x"}}) for way in ({}, {"way": "sql"})]
    results = case.produce([*items, {"data": {}, "id": "valid"}], sql=case.client.sql_drivers[0])
    expect(f"refusals in {results}", [status.endswith("Error") for status in results], [*[True] * len(items), False])
    expect("stored", [one["transactionId"] for one in case.stored(1)], ["valid"])


def replayed_job(case: Case) -> None:
    """A job keeps its id through replays, and can pass its headers on"""
    case.declare(retryLimit=0)
    payload = {"failsUntil": case.gate, "act": "relay"}
    case.request("POST", "/push", {"items": [{"queue": case.queue, "transactionId": "a", "payload": payload, "headers": {"trace": "t"}}]})
    case.worker()
    for runs in (1, 2):
        wait_until("a dead letter", lambda runs=runs: len(case.events("start")) == runs and case.dead_letters())
        if runs == 2:
            case.open_gate()
        case.request("POST", "/dlq/replay", {"queue": case.queue, "onlyFailedGroup": True})
    relayed = {one["transactionId"]: one["headers"] for one in case.forwarded(2)}
    expect("ids and headers", (case.events("start"), relayed["plain"]), (["a"] * 3, {"trace": "t"}))


# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [(exact_payloads, True), (invalid_bytes, True), (refused_text, True), (replayed_job, True), (replayed_job, False)]
