"""Steps of `run` in which an action must apply to what the user has chosen."""
import re
from typing import Any

from console_lists import give_up
from console_site import until


def letters_of(walk: Any, queue: str) -> list[str]:
    return sorted(letter["consumerGroup"] for letter in walk.broker.call("GET", f"/api/v1/dlq?queue={queue}")[1]["messages"])


def one_of_two_groups_gets_its_replay(walk: Any) -> None:
    page = walk.page
    give_up(walk, "twice", "fay", 1, "billing")
    walk.broker.consume("twice", "mail", 1, "no such mailbox")
    walk.go("dead-letters?queue=twice&partition=fay")
    for width in (390, 1440):
        page.set_viewport_size({"width": width, "height": 900})
        assert re.findall(r"Group (\w+)", page.inner_text("#letters tbody")) == ["mail", "billing"], width
    walk.click("#letters tr:has-text('billing') .fill a")
    walk.comes("#story article:has(#letter)", "card declined")
    walk.look("choice-letter")
    walk.click("button", "Replay message")
    walk.comes("#outcome", "only to billing")
    assert letters_of(walk, "twice") == ["mail"]


def enter_confirms_no_deletion(walk: Any) -> None:
    page = walk.page
    walk.go("queue-options?name=refunds")
    page.fill("[name=deadLetterRetentionSeconds]", "1h")
    for _ in range(2):
        with page.expect_response("**/configure-queue") as answer:
            page.press("[name=deadLetterRetentionSeconds]", "Enter")
        assert "These options delete data" in answer.value.text()
        walk.comes("#outcome button:enabled", "Save and delete")
    walk.look("choice-options")
    walk.click("#outcome button", "Save and delete")
    walk.comes("#outcome", "were saved")


def a_seek_asks_again(walk: Any) -> None:
    walk.broker.push("skipped", [{"payload": nth} for nth in range(14)])
    walk.broker.consume("skipped", "worker", 1)
    walk.go("group?queue=skipped&name=worker&to=end")
    walk.comes("#plan .go", "Seek and skip 13 messages")
    # The page holds back its refresh under the pointer.
    walk.page.hover("#plan .go")
    walk.broker.push("skipped", [{"payload": nth} for nth in range(5)])
    walk.click("#plan .go", "Seek and skip 13 messages")
    walk.comes("#outcome", "Nothing was changed")
    walk.look("choice-seek")
    walk.click("#outcome button", "Seek and skip 18 messages")
    walk.comes("#outcome", "Skipped 18 unread messages")


def ticks_survive_a_question(walk: Any) -> None:
    page = walk.page
    give_up(walk, "ticked", "gus", 25)
    walk.go("dead-letters?partition=gus")
    walk.click("#pages a", "Older dead letters")
    walk.settled()
    for nth in (4, 3, 2):
        page.get_by_label(f"Select gus-{nth}", exact=True).check()
    walk.click("#acts button:enabled", "Delete 3")
    walk.comes("#outcome", "delete 3 dead letters")
    assert sorted(re.findall(r"gus-\d+", page.inner_text("#outcome .names"))) == ["gus-2", "gus-3", "gus-4"]
    walk.look("choice-ticks")
    walk.click("#outcome a", "Cancel")
    walk.comes("#acts button", re.compile("^Replay 3$"))
    walk.rows("#letters tbody tr", 5)
    page.fill("#act [name=to]", "mistyped")
    walk.comes("#plan", "mistyped does not exist")
    walk.comes("#acts button:disabled", "Replay 3")
    walk.look("choice-destination")
    page.fill(".filters [name=partition]", "")
    walk.comes("#plan", "Select one or more causes")
    assert page.is_visible("#act [name=to]"), "a field with a value is not hidden"


def a_retrying_partition_is_marked_and_has_its_remedies(walk: Any) -> None:
    walk.broker.push("held", [{"partition": name, "payload": 1} for name in ("hal", "hal", "ida")])
    path = "/api/v1/pop/queue/held/partition/hal?consumerGroup=worker&subscriptionMode=all&batch=1&wait=true&keepOrder=true"
    for button, said in (("Retry now", "will be retried now"), ("Dead-letter", "went to the dead letters")):
        message = walk.broker.call("GET", path)[1]["messages"][0]
        ack = {key: message[key] for key in ("transactionId", "partitionId", "leaseId", "consumerGroup")}
        walk.broker.call("POST", "/api/v1/ack", {**ack, "status": "failed", "error": "gateway down", "delayMs": 600_000, "keepOrder": True})
        until("the mark", lambda: walk.go("group?queue=held&name=worker") or "Retrying" in walk.page.inner_text("#partitions"))
        assert walk.page.locator("#partitions tr", has_text="Retrying").count() == 1
        walk.comes("#retrying", "gateway down")
        walk.page.locator("#partitions").scroll_into_view_if_needed()
        walk.look("choice-retrying")
        walk.click("#retrying td button", button)
        walk.comes("#outcome", said)


def the_typed_name_opens(walk: Any) -> None:
    walk.broker.push("archive.orders", [{"payload": 1}])
    walk.press("Control+k", "orders")
    walk.press("Enter")
    walk.page.wait_for_url("**/queue?name=orders")


def signing_out_is_in_sight_on_a_phone(walk: Any) -> None:
    if not walk.broker.is_guarded:
        return
    walk.page.set_viewport_size({"width": 390, "height": 844})
    button, search = (walk.page.locator(selector).bounding_box() for selector in (".who button", ".jump"))
    assert search["x"] + search["width"] <= button["x"] <= 390 - button["width"], (button, search)
    walk.look("choice-sign-out")


STEPS = [one_of_two_groups_gets_its_replay, enter_confirms_no_deletion, a_seek_asks_again, ticks_survive_a_question,
         a_retrying_partition_is_marked_and_has_its_remedies, the_typed_name_opens, signing_out_is_in_sight_on_a_phone]
