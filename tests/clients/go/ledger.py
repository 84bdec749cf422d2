"""The Go client's ledger: every confirmed push is booked, in order, and exactly once where the ack shares the transaction."""

import collections
import subprocess

from case import Case, expect, wait_until

DEVICES = 12
# The options of each group's workers. Those without `sql` print their entries, and acknowledge over HTTP.
GROUPS = {"single": {"sql": "pq"}, "batch": {"sql": "pq", "size": 20}, "plain": {}, "plain-batch": {"size": 20}}


def psql(case: Case, statement: str) -> list[list[str]]:
    output = subprocess.check_output([f"{case.site.bin_dir}/psql", "-XAtq", case.site.database, "--command", statement], text=True)
    return [line.split("|") for line in output.splitlines()]


def booked(case: Case) -> dict[tuple[str, str], list[int]]:
    """The numbers by group and device, in the order of their booking."""
    found = collections.defaultdict(list)
    for group, device, number in psql(case, "SELECT reader, device, number FROM ledger ORDER BY id"):
        found[group, device].append(int(number))
    for event in case.log():
        for entry in event.get("entries", []):
            found[event["group"], entry["device"]].append(entry["number"])
    return found


def await_progress(case: Case) -> None:
    def counts() -> list[int]:
        found = booked(case)
        return [sum(len(numbers) for (reader, _), numbers in found.items() if reader == group) for group in GROUPS]

    before = counts()
    wait_until("progress in every group", lambda: all(now > then + 30 for now, then in zip(counts(), before, strict=True)))


def ledger(case: Case) -> None:
    site = case.site
    case.declare(retryLimit=1000, retryDelay=20, maxDeliveries=1000)
    psql(case, "DROP TABLE IF EXISTS ledger; CREATE TABLE ledger (id serial, reader text, device text, number int)")
    urls = [site.second.url, site.first.url]

    def start(group: str, index: int) -> subprocess.Popen[bytes]:
        return case.drive("ledger_work", group=group, concurrency=3, lease=4, urls=urls[::-1] if index else urls, **GROUPS[group])

    workers = {(group, index): start(group, index) for group in GROUPS for index in (0, 1)}
    producer = case.drive("ledger_push", devices=DEVICES, until=case.gate, urls=urls, timeout=15)
    await_progress(case)
    for group in GROUPS:
        expect("the exit code before the kill", workers[group, 0].poll(), None)
        workers[group, 0].kill()
        workers[group, 0] = start(group, 0)
    await_progress(case)
    site.second.kill()
    await_progress(case)
    site.second.start()
    site.stop_database()
    # Only an unordered queue uses the spool.
    sign = "unavailable" if case.ordered else "buffered"
    before = len(case.events(sign))
    wait_until(f"pushes that are {sign}", lambda: len(case.events(sign)) >= before + DEVICES)
    site.restart_database()
    wait_until("the database", lambda: subprocess.run([f"{site.bin_dir}/pg_isready", "-q", "-d", site.database]).returncode == 0)
    await_progress(case)
    for group in GROUPS:
        case.stop(workers.pop((group, 1)))
    case.open_gate()
    case.exits(producer)

    produced = dict(zip(case.events("produced"), case.events("produced", "count"), strict=True))
    total = len(GROUPS) * sum(produced.values())
    wait_until("all entries", lambda: sum(len(set(numbers)) for numbers in booked(case).values()) >= total)
    for worker in workers.values():
        case.stop(worker)
    for (group, device), numbers in booked(case).items():
        once = numbers if "sql" in GROUPS[group] else list(dict.fromkeys(numbers))
        expect(f"entries of {device} in {group}", once if case.ordered else sorted(once), list(range(produced[device])))
    if case.ordered:
        expect("spooled pushes", case.events("buffered"), [])
    expect("dead letters", case.dead_letters(), {})
