"""The results file, which holds the figures of one binary on one machine, apart from those of the standalone parts."""

import datetime
import hashlib
import json
import os
import platform
import re
import subprocess
from pathlib import Path
from typing import Any, NotRequired, TypedDict, cast

FILE = "docs/reference/benchmarks.json"
CHART = "docs/reference/steady.svg"
# The same threshold as in `regent-load compare`.
CARRIED_MIN = 0.95
# These parts take so long that they run only if they are named. A new results file keeps their figures.
LONG = {"sustained", "sustained-nats", "history"}
# No figure of these parts is compared with one of the rest. Each records its own setup, so it can be measured later on another binary.
STANDALONE = {"backoff", "jobs", "transactions"} | LONG

# The conditions and figures of one measurement. `offered` is a fixed rate, or None for full load.
Row = dict[str, Any]


class BenchError(Exception):
    """A failure that is reported without a traceback."""


class Setup(TypedDict):
    date: str
    commit: str
    binary_sha256: str
    machine: dict[str, str | int]
    versions: dict[str, str]


class Part(TypedDict):
    seconds: int
    commands: list[str]
    rows: list[Row]
    setup: NotRequired[Setup]


class Results(Setup):
    parts: dict[str, Part]


def begin(repository: Path, binary: Path) -> Results:
    """Describes the build and the machine, without any figures yet."""
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, cwd=repository, capture_output=True, text=True).stdout.strip()
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return {
        "date": datetime.date.today().isoformat(),
        "commit": commit or "unknown",
        "binary_sha256": hashlib.sha256(binary.read_bytes()).hexdigest(),
        "machine": {
            "cpu": model[1].replace("(R)", "") if model else platform.machine(),
            "cores": len(os.sched_getaffinity(0)),
            "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
            "kernel": platform.release().split("-")[0],
        },
        "versions": {},
        "parts": {},
    }


def setup_of(results: Results, versions: dict[str, str]) -> Setup:
    return {
        "date": results["date"],
        "commit": results["commit"],
        "binary_sha256": results["binary_sha256"],
        "machine": results["machine"],
        "versions": versions,
    }


def resume(saved: Results, current: Results) -> Results:
    """Returns the saved results, if new figures would be comparable with them."""
    if (saved["binary_sha256"], saved["machine"]) != (current["binary_sha256"], current["machine"]):
        raise BenchError(f"{FILE} is from another binary or machine. Run `make bench` without part names.")
    return saved


def restart(root: Path, current: Results) -> Results:
    """Returns new results, with only the long parts of the saved ones."""
    saved = load(root)["parts"] if (root / FILE).exists() else {}
    return {**current, "parts": {name: part for name, part in saved.items() if name in LONG}}


def load(root: Path) -> Results:
    try:
        return cast(Results, json.loads((root / FILE).read_bytes()))
    except (OSError, ValueError) as error:
        raise BenchError(f"cannot read {FILE}, which `make bench` creates: {error}") from error


def save(root: Path, results: Results) -> None:
    """Writes four significant digits and one line per row, to keep diffs readable."""
    rounded = json.loads(json.dumps(results), parse_float=lambda text: float(f"{float(text):.4g}"))
    text = re.sub(r"\{\n[^{}]*\n *\}", lambda row: json.dumps(json.loads(row[0])), json.dumps(rounded, indent=1))
    (root / FILE).write_text(text + "\n")


def select(results: Results, **conditions: object) -> list[Row]:
    """The rows of all parts that have these values."""
    return [row for part in results["parts"].values() for row in part["rows"] if conditions.items() <= row.items()]


def is_overloaded(row: Row) -> bool:
    return bool(row.get("offered") and row["rate"] < CARRIED_MIN * row["offered"])
