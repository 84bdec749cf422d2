"""Fills and checks the data that releases since 8438b01 can store: paused partitions, records of replays, and header names with capitals.

It also covers bulk operations by partition, stranded spools, timers with `deliverAt`, and cron expressions that libraries read differently.
`since_11b5709.py` explains why none of it expires.
"""

import base64
import itertools
import json
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from since_7deb381 import FOLLOW_UP, expect_rows, pop_one
from since_11b5709 import UNORDERED, ack, dead_letters, expect_attempts, lease, push
from since_c4abe8e import FOREVER, create, dead_letter, expect_messages, sql_push
from stand import Stand, fields, same, wait_for

CAPITALS = {"X-Amzn-Trace-Id": "Root=1-5759e988", "CITY": "Köln"}
PAUSED = {"paused": FOREVER, "paused-jobs": UNORDERED}
# The partitions of those queues, and the bodies of their pauses.
PAUSES = {"a": {}, "timed": {"delayMs": 2_592_000_000}, "ended": {"delayMs": 1}}
CONFLATING = "&conflation=true"
STRANDED_SPOOL = "00000000-0000-0000-0000-00000000dead"
MONDAY, FRIDAY, SUNDAY = 0, 4, 6
# For each timer: its expression, its first due time, and the days that match. It fires at midnight, and for every day that it has missed.
DAILY_CRONS: dict[str, tuple[str, str, Callable[[datetime], bool]]] = {
    "trailing-comma": ("0 0 5, * *", "2026-10-05", lambda day: day.day == 5),
    "month-as-weekday": ("0 0 * * jan", "2026-12-07", lambda day: day.weekday() == MONDAY),
    "weekday-step": ("0 0 * * 5/2", "2026-12-18", lambda day: day.weekday() in (FRIDAY, SUNDAY)),
    "year-step": ("0 0 0 1 1 * */2", "2021-01-01", lambda day: (day.year % 2, day.month, day.day) == (1, 1, 1)),
}
QUARTER = timedelta(minutes=15)


def schedule(stand: Stand, queue: str, key: str, **more: Any) -> None:
    stand.api("POST", "configure", {"queue": queue, "options": FOREVER})
    payload = base64.b64encode(json.dumps(key).encode()).decode()
    timer = {"op": "schedule", "queue": queue, "partition": "a", "timerKey": key, "txn": key, "payload": payload, **more}
    assert stand.api("POST", "timers", {"operations": [timer]})["results"][0]["ok"]


def store_cron(stand: Stand, key: str, cron: str, first_day: str) -> None:
    """Leaves a timer as an earlier release did. The API now refuses some of their expressions, and moves a past time to the present.

    With runs to catch up on, the check sees several of them on any day.
    """
    schedule(stand, f"cron-{key}", key, repeat={"cron": "0 0 * * *", "missed": "all"})
    stand.sql(
        f"""UPDATE queen.timers SET deliver_at = '{first_day}Z', fire_at = '{first_day}Z', repeat = replace(repeat, '0 0 * * *', '{cron}')
            WHERE key = '{key}'"""
    )


def partition_path(queue: str, partition: str) -> str:
    return f"consumer-groups/workers/queues/{queue}/partitions/{partition}"


def fill_pauses(stand: Stand) -> None:
    for queue, options in PAUSED.items():
        create(stand, queue, ["completed"], options)
        ack(stand, lease(stand, queue))
        for partition, pause in PAUSES.items():
            push(stand, queue, partition, partition)
            stand.api("POST", f"{partition_path(queue, partition)}/pause", pause)
    stand.sql("UPDATE queen.log_consumers SET paused_until = '2100-01-01Z' WHERE paused_until > now() + '1 day' AND isfinite(paused_until)")
    expect_rows(stand, "log_consumers", "paused_until = '2100-01-01Z'", len(PAUSED))


def replay(stand: Stand, queue: str) -> None:
    """Replays the queue's only dead letter for all groups."""
    replayed = stand.api("POST", f"dlq/{dead_letter(stand, queue)['id']}/replay", {"onlyFailedGroup": False})
    same(replayed["result"], "moved", f"the replay in {queue}")


def fill_replays(stand: Stand) -> None:
    """Leaves a replay behind a follow-up, a replay that a conflating group must skip, and a replay that has failed again."""
    create(stand, "replayed-late", ["failed"], UNORDERED)
    ack(stand, lease(stand, "replayed-late"), "dlq")
    push(stand, "replayed-late", "a", "follow-up", headers=FOLLOW_UP)
    replay(stand, "replayed-late")

    stand.api("POST", "configure", {"queue": "superseded", "options": FOREVER})
    stand.pop("superseded", "search", CONFLATING)
    create(stand, "superseded", ["older", "newer"])
    ack(stand, lease(stand, "superseded"), "dlq")
    replay(stand, "superseded")
    expect_rows(stand, "group_replays", "is_superseded AND group_name IS NULL", 2)

    create(stand, "failed-twice", ["original"])
    ack(stand, lease(stand, "failed-twice"), "dlq")
    replay(stand, "failed-twice")
    ack(stand, lease(stand, "failed-twice"), "dlq")


def fill_capitals(stand: Stand) -> None:
    """Leaves such headers on a message, a dead letter and a timer. Prepares the queues for a staged and a spooled message."""
    for source in ("stored", "staged", "spooled"):
        stand.api("POST", "configure", {"queue": f"{source}-capitals", "options": FOREVER})
    push(stand, "stored-capitals", "a", "stored", headers=CAPITALS)
    ack(stand, lease(stand, "stored-capitals"), "dlq")
    schedule(stand, "delayed-capitals", "delayed", delayMs=0, headers=CAPITALS)


def fill_timers(stand: Stand) -> None:
    # The order of their due times differs from those of their keys and of their scheduling.
    now = datetime.now(UTC)
    for key, seconds in (("later", 6), ("sooner", 5)):
        schedule(stand, "appointments", key, deliverAt=(now + timedelta(seconds=seconds)).isoformat())
    schedule(stand, "cron-minute-step", "minute-step", delayMs=0, repeat={"cron": "0/15 * * * *"})
    for key, (cron, first_day, _) in DAILY_CRONS.items():
        store_cron(stand, key, cron, first_day)


def fill_unfinished_operation(stand: Stand) -> str:
    """Leaves a replay of one partition's dead letters that no broker has started. Returns its id."""
    stand.api("POST", "configure", {"queue": "bulk", "options": FOREVER})
    for partition in ("chosen", "other"):
        push(stand, "bulk", partition, partition)
        ack(stand, lease(stand, "bulk"), "dlq")
    # A broker would finish the operation before an UPDATE could postpone it.
    stand.sql("ALTER TABLE queen.letter_jobs ALTER due_at SET DEFAULT '2100-01-01Z'")
    operation = stand.api("POST", "dlq/replay", {"queue": "bulk", "partition": "chosen"})["id"]
    stand.sql("ALTER TABLE queen.letter_jobs ALTER due_at SET DEFAULT now()")
    expect_rows(stand, "letter_jobs", "due_at = '2100-01-01Z'", 1)
    return operation


def fill_finished_operation(stand: Stand) -> str:
    """Leaves an operation that has kept a superseded dead letter. Returns its id."""
    create(stand, "conflated", ["older"])
    ack(stand, [pop_one(stand, "conflated", CONFLATING)], "dlq")
    push(stand, "conflated", "a", "newer")
    operation = stand.api("POST", "dlq/replay", {"queue": "conflated", "partition": "a"})["id"]
    wait_for("the bulk replay", lambda: stand.api("GET", f"dlq/jobs/{operation}")["state"] == "done", 60)
    return operation


def fill_database(stand: Stand) -> dict[str, str]:
    """Returns what the checks need. The firing of timers must be paused."""
    for fill in (fill_pauses, fill_replays, fill_capitals, fill_timers):
        fill(stand)
    return {"finishedOperation": fill_finished_operation(stand), "unfinishedOperation": fill_unfinished_operation(stand)}


def stage_capitals(stand: Stand) -> None:
    """Maintenance mode must be on, which keeps the message in its staging table."""
    sql_push(stand, "staged-capitals", "staged", headers=CAPITALS)


def fill_spool(stand: Stand) -> None:
    """Maintenance mode must be on."""
    same(push(stand, "spooled-capitals", "a", "spooled", headers=CAPITALS), "buffered", "the push of capitals to the spool")


def unprocessed_statements() -> list[str]:
    """The statement that leaves the registration of a spool as a broker does that crashes with messages in it."""
    return [
        f"""INSERT INTO queen.spools (id, broker_id, broker_name, directory, pending)
            VALUES ('{STRANDED_SPOOL}', gen_random_uuid(), 'crashed', '/var/lib/regent/spool', 906)"""
    ]


def renew(stand: Stand) -> None:
    """Dates today the operation that stays listed for a week, and makes the other one due. Call this before a broker starts.

    The recording is in maintenance mode, which holds back the replay until the exports have been compared.
    """
    stand.sql(
        """UPDATE queen.letter_jobs SET ended_at = now() WHERE queue = 'conflated';
           UPDATE queen.letter_jobs SET due_at = now() WHERE queue = 'bulk'"""
    )


def check_pauses(stand: Stand) -> None:
    for queue in PAUSED:
        expect_attempts(stand, queue, {"ended": 1})
        for partition in ("a", "timed"):
            groups = stand.api("GET", f"resources/queues/{queue}/partitions/{partition}/messages/{partition}")["groups"]
            same(fields(groups, ["waitsFor"]), [{"waitsFor": "paused"}], f"why the partition {partition} of {queue} waits")
            stand.api("POST", f"{partition_path(queue, partition)}/resume")
            expect_attempts(stand, queue, {partition: 1})


def check_replays(stand: Stand) -> None:
    expected = {"data": "follow-up", "deadLettersBefore": 1}
    same(fields([pop_one(stand, "replayed-late")], expected), [expected], "the follow-up before an unfinished replay")
    same(pop_one(stand, "replayed-late")["data"], "failed", "the replay behind the follow-up")

    newest = wait_for("a message of superseded", lambda: stand.pop("superseded", "search", CONFLATING), 60)
    same([message["data"] for message in newest], ["newer"], "what a conflating group gets beside a superseded replay")
    same([message["data"] for message in stand.read("superseded", "later", 3)], ["older", "newer", "older"], "what another group gets")

    letter = dead_letter(stand, "failed-twice")
    same(letter["originalTransactionId"], "original", "the producer's id of a replay that has failed")
    same(stand.api("POST", f"messages/{letter['partitionId']}/original/retry")["dlqId"], letter["id"], "the replay by the producer's id")


def check_capitals(stand: Stand, sources: list[str]) -> None:
    for source in sources:
        expected = {"data": source, "headers": CAPITALS}
        same(fields(stand.read(f"{source}-capitals", "later", 1), expected), [expected], f"the {source} message with capitals")
    same(dead_letter(stand, "stored-capitals")["headers"], CAPITALS, "the capitals of a dead letter")


def matching_days(first: datetime, matches: Callable[[datetime], bool]) -> Iterator[datetime]:
    return filter(matches, (first + timedelta(days=n) for n in itertools.count()))


def next_due(stand: Stand, key: str) -> datetime:
    timer = stand.api("GET", f"timers/cron-{key}/{key}")
    assert timer["found"], f"the repeating timer {key} was deleted when it fired"
    return datetime.fromisoformat(timer["deliverAt"])


def check_timers(stand: Stand) -> None:
    same([message["data"] for message in stand.read("appointments", "later", 2)], ["sooner", "later"], "the timers with deliverAt")

    (first, *_) = stand.read("cron-minute-step", "later", 1)
    fired, due = datetime.fromisoformat(first["createdAt"]), next_due(stand, "minute-step")
    is_next_quarter = due.timestamp() % QUARTER.total_seconds() == 0 and fired - QUARTER < due <= datetime.now(UTC) + QUARTER
    assert is_next_quarter, f"the timer minute-step fired at {fired}, and is next due at {due}"

    for key, (cron, _, matches) in DAILY_CRONS.items():
        messages = stand.read(f"cron-{key}", "later", 3)
        times = [datetime.fromisoformat(message["transactionId"].partition("@")[2]) for message in messages]
        # After 10,000 days a broker skips the oldest runs, so the comparison starts at the first one that has fired.
        same(times, list(itertools.islice(matching_days(times[0], matches), len(times))), f"the runs of {cron}")
        due = next_due(stand, key)
        assert due > times[-1] and matches(due), f"{cron} last fired for {times[-1]}, and is next due at {due}"


def check(stand: Stand, is_imported: bool) -> None:
    """Checks the data that both the database and the export file hold. Maintenance mode must be off, and timers must be firing."""
    check_pauses(stand)
    check_replays(stand)
    check_capitals(stand, ["stored", "delayed", "staged", *(() if is_imported else ("spooled",))])
    check_timers(stand)


def check_operations(stand: Stand, recorded: dict[str, str]) -> None:
    expected = {"state": "done", "partition": "a", "done": 0, "kept": 1, "superseded": 1}
    same(fields([stand.api("GET", f"dlq/jobs/{recorded['finishedOperation']}")], expected), [expected], "the finished operation")
    wait_for("the resumed operation", lambda: stand.api("GET", f"dlq/jobs/{recorded['unfinishedOperation']}")["state"] == "done", 60)
    same(dead_letters(stand, "bulk"), ["other"], "the dead letters that a replay by partition has left")
    expect_messages(stand, "bulk/partition/other", "later", ["other"])
    same(pop_one(stand, "bulk")["data"], "chosen", "the message that the operation has replayed")


def check_stranded_spool(stand: Stand) -> None:
    def reports() -> list[str]:
        return [text for text in map(json.dumps, stand.api("GET", "system/doctor")["findings"]) if STRANDED_SPOOL in text]

    (report,) = wait_for("the problem of the stranded spool", reports, 60)
    assert "spool_stranded" in report and "906" in report, f"the problem lacks the number of messages: {report}"


def check_database(stand: Stand, recorded: dict[str, str]) -> None:
    """Also checks the operations and the stranded spool, which the export file does not hold."""
    check(stand, is_imported=False)
    check_operations(stand, recorded)
    check_stranded_spool(stand)
