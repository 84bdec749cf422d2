"""Writes and imports the export file of a release, and compares it with the export of a later broker."""

import json


def write(stand, path):
    stand.command("export", "--ignore-spools", "--output", path)


def load(stand, path):
    # Timers are overdue when the file is read, and would fire before the comparison.
    stand.api("POST", "system/kv-timers", {"timersFire": False})
    # Maintenance mode keeps the messages that were pushed from SQL in their staging table.
    stand.api("POST", "system/maintenance", {"enabled": True})
    stand.command("import", path)


def records(text):
    """The records between the header and the trailer, without the lines that only make older releases refuse the file."""
    return [record for record in map(json.loads, text.splitlines()[1:-1]) if not record["type"].startswith("requiresRegent")]


def is_kept(record, later):
    """A later broker may add fields, and may have issued more key versions."""
    if record["type"] == later["type"] == "keyVersions":
        return later["last"] >= record["last"]
    return record.items() <= later.items()


def check(stand, path):
    """Fails unless the broker's own export has every record of the file, field by field."""
    # Maintenance mode is on, and keeps the recorded spool from draining.
    found = records(stand.command("export", "--ignore-spools"))
    # An import encrypts the reason of an encrypted dead letter, which releases up to 0.7.0 stored in clear.
    opened = records(stand.command("export", "--ignore-spools", "--decrypt"))
    reasons = {record["id"]: record["reason"] for record in opened if record["type"] == "deadLetter"}
    found += [record | {"reason": reasons[record["id"]]} for record in found if record["type"] == "deadLetter"]
    missing = [record for record in records(path.read_text("utf-8")) if not any(is_kept(record, later) for later in found)]
    if missing:
        raise SystemExit(f"{path} has these records, and this broker does not:\n  " + "\n  ".join(map(json.dumps, missing)))
