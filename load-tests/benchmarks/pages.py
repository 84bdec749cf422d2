"""Fills the regions between `<!-- bench:NAME -->` and `<!-- /bench -->` from the results file."""

import re
from collections.abc import Callable
from pathlib import Path

from . import fleet_tables, job_tables, tables
from .losses import losses
from .parts import PARTS
from .results import FILE, LONG, STANDALONE, BenchError, Results, load

REGIONS: dict[str, dict[str, Callable[[Results], str]]] = {
    "README.md": {"headline": fleet_tables.headline, "sustained": fleet_tables.short_comparison},
    "docs/reference/benchmarks.md": {
        "setup": tables.setup,
        "noise": tables.noise,
        "events": tables.events,
        "sustained": fleet_tables.sustained,
        "sizing": tables.sizing,
        "history": fleet_tables.history,
        "cost": tables.cost,
        "unordered": tables.unordered,
        "losses": losses,
        "partitions": tables.partitions,
        "jobs": job_tables.jobs,
        "transactions": job_tables.transactions,
    },
}
# A region cannot contain a marker, so a missing end marker never swallows the prose after it.
REGION = re.compile(r"<!-- bench:(\w+) -->(?:(?!<!--).)*<!-- /bench -->", re.DOTALL)


def fill(root: Path, page: str, results: Results) -> str:
    text, regions = (root / page).read_text(encoding="utf-8"), REGIONS[page]
    if sorted(found := REGION.findall(text)) != sorted(regions):
        raise BenchError(f"{page} must have the regions {sorted(regions)}, but has {sorted(found)}")
    return REGION.sub(lambda region: f"<!-- bench:{region[1]} -->\n\n{regions[region[1]](results)}\n\n<!-- /bench -->", text)


def generate(root: Path) -> dict[str, str]:
    results = load(root)
    if missing := [name for name in PARTS if name not in results["parts"] and name not in STANDALONE - LONG]:
        raise BenchError(f"{FILE} is incomplete. Run: make bench ARGS='{' '.join(missing)}'")
    return {page: fill(root, page, results) for page in REGIONS}


def write(root: Path) -> None:
    for name, text in generate(root).items():
        (root / name).write_text(text, encoding="utf-8")


def check(root: Path) -> None:
    if stale := [name for name, text in generate(root).items() if (root / name).read_text(encoding="utf-8") != text]:
        raise BenchError(f"the figures in {', '.join(stale)} differ from {FILE}. Run: load-tests/bench --pages")
