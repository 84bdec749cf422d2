"""Steps of `run` for what only a browser does to a list: ticks, refreshes, and long names on a narrow screen."""
import re
from functools import partial
from typing import Any

from console_site import until

# The names differ only at their end.
LONG = "tenant_eu_west_1_production_billing_reconciliation_and_settlement_"
# Lists the elements that hide a part of a long name, or squeeze it into a column of a few letters.
UNREADABLE = """(long) => [...document.querySelectorAll('main .cut, main td, dialog[open] a')]
  .filter(e => e.offsetParent && e.textContent.includes(long) && (e.scrollWidth > e.clientWidth + 1 || e.clientWidth < 100))
  .map(e => e.outerHTML.slice(0, 90))"""


def give_up(walk: Any, queue: str, partition: str, number: int, group: str = "worker") -> None:
    walk.broker.push(queue, [{"partition": partition, "transactionId": f"{partition}-{nth}", "payload": nth} for nth in range(number)])
    for _ in range(number):
        path = f"/api/v1/pop/queue/{queue}/partition/{partition}?consumerGroup={group}&subscriptionMode=all&batch=1&wait=true"
        message = walk.broker.call("GET", path)[1]["messages"][0]
        ack = {key: message[key] for key in ("transactionId", "partitionId", "leaseId")}
        walk.broker.call("POST", "/api/v1/ack", {**ack, "consumerGroup": group, "status": "dlq", "error": "card declined"})


def ticks_follow_the_filters(walk: Any) -> None:
    page = walk.page
    give_up(walk, "customers", "ann", 23)
    give_up(walk, "customers", "bob", 2)
    walk.go("dead-letters?group=worker&partition=ann")
    assert page.get_by_label("Consumer group", exact=True).input_value() == "worker"
    walk.click("#pages a", "Older dead letters")
    walk.rows("#letters tbody tr", 3)
    walk.click("#letters input")
    walk.comes("#acts button", re.compile("^Replay 1$"))
    assert page.locator("#letters tbody tr").count() == 3, "a tick keeps the page"
    page.fill(".filters [name=partition]", "bob ")
    walk.comes("#plan", "Replay 2 dead letters of partition bob")
    assert page.url.endswith("?group=worker&partition=bob&onlyFailedGroup=true"), page.url
    walk.click("#acts button", "Delete 2")
    walk.comes("#outcome", "delete 2 dead letters")
    page.fill(".filters [name=partition]", "ann")
    walk.rows("#outcome", 0)
    walk.comes("#plan", "Replay 23 dead letters")


def a_replay_leaves_no_old_rows(walk: Any) -> None:
    give_up(walk, "replays", "cat", 22)
    walk.go("dead-letters?partition=cat")
    walk.click("#acts button", "Replay 22")
    walk.comes("#jobs .note", "22 of 22 dead letters replayed")
    walk.rows("#causes tr, #letters tr, #anew", 0)


def a_list_under_the_pointer_says_that_it_is_old(walk: Any) -> None:
    page = walk.page
    give_up(walk, "pointed", "dee", 1)
    walk.go("jobs?state=dead&queue=pointed")
    page.hover("#dead li")
    give_up(walk, "pointed", "eve", 1)
    walk.comes("#live", "outdated")
    time = page.get_attribute("#live time", "datetime")
    page.evaluate("refresh()")
    assert page.get_attribute("#live time", "datetime") == time and page.locator("#dead li").count() == 1
    walk.click("#anew", "Show changes")
    walk.rows("#dead li", 2)
    walk.comes("#live", "Updated at")


def long_names_can_be_told_apart(walk: Any) -> None:
    page = walk.page
    queue, group, partition = (LONG + ending for ending in ("queue", "group", "partition"))
    give_up(walk, queue, partition, 1, group)
    walk.broker.push(queue, [{"partition": partition, "transactionId": LONG + "running", "payload": 1}])
    walk.broker.call("GET", f"/api/v1/pop/queue/{queue}?consumerGroup={group}&wait=true")
    walk.broker.call("POST", "/api/v1/kv", [{"op": "put", "ns": "long", "key": LONG + "key", "value": 1, "ttlSeconds": 7200}])
    timer = {"op": "schedule", "queue": queue, "timerKey": LONG + "timer", "delayMs": 3_600_000, "txn": "t", "payload": "e30="}
    walk.broker.call("POST", "/api/v1/timers", [timer])
    addresses = [f"queues?text={LONG}", f"groups?text={LONG}", f"queue?name={queue}", f"group?queue={queue}&name={group}",
                 f"jobs?queue={queue}", f"messages?queue={queue}", f"dead-letters?partition={partition}",
                 f"message?queue={queue}&partition={partition}&id={partition}-0", "keys?ns=long", f"key?ns=long&key={LONG}key", "timers",
                 f"timers?queue={queue}", f"timer?queue={queue}&key={LONG}timer", f"test-queue?name={queue}", f"queue-options?name={queue}"]

    def shows_long_name(address: str) -> bool:
        walk.go(address)
        return LONG in page.inner_text("main")

    def check_readable(name: str) -> None:
        page.set_viewport_size({"width": 390, "height": 844})
        assert not (faults := page.evaluate(UNREADABLE, LONG)), f"{name}: {faults}"
        walk.look(f"long-{name}")

    for address in addresses:
        until(f"a long name in {address}", partial(shows_long_name, address))
        check_readable(address.split("?")[0])
    walk.go()
    check_readable("overview")
    walk.press("Control+k", LONG)
    walk.comes("#places", "consumer group of")
    check_readable("jump")


STEPS = [ticks_follow_the_filters, a_replay_leaves_no_old_rows, a_list_under_the_pointer_says_that_it_is_old, long_names_can_be_told_apart]
