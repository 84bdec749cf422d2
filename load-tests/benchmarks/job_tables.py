"""The tables of the job libraries. Each row of load-tests/clients describes its own library and conditions."""

from collections.abc import Callable

from .results import Results, Row
from .ties import is_tie
from .wording import NO_FIGURES, TIE, number, provenance, table

HIGHER_IS_BETTER = {"push_rate", "work_rate", "rate"}


def compared(rows: list[Row], row: Row, key: str) -> str:
    """A figure. Regent's also says how it compares with the best peer's."""
    peers = [peer for peer in rows if peer["language"] == row["language"] and not peer["is_regent"]]
    if not (row["is_regent"] and peers):
        return number(row[key])
    rival = sorted(peers, key=lambda peer: peer[key], reverse=key in HIGHER_IS_BETTER)[0]
    return number(row[key]) + (TIE if is_tie(row, rival, key) else f" ({row[key] / rival[key]:.1f}×)")


def batch_table(rows: list[Row]) -> str:
    cells = [[row["library"], *(compared(rows, row, key) for key in ("push_rate", "work_rate", "rate"))] for row in rows]
    return table(["Jobs per second", "Push", "Work", "Push, then work"], cells)


def transaction_table(rows: list[Row]) -> str:
    light, full = [row for row in rows if row["paced_at"]], [row for row in rows if not row["paced_at"]]
    rate = f"{light[0]['paced_at']}/s"
    head = ["Library", f"CPU ms at {rate}", f"Delay in ms at {rate}", "CPU ms at full load", "Delay in ms at full load", "Jobs per second"]
    cells = [
        [
            slow["library"],
            *(compared(light, slow, key) for key in ("cpu_ms", "delay_ms")),
            *(compared(full, fast, key) for key in ("cpu_ms", "delay_ms", "rate")),
        ]
        for slow, fast in zip(light, full, strict=True)
    ]
    return table(head, cells)


def passage(results: Results, name: str, tables: Callable[[list[Row]], str]) -> str:
    if not (part := results["parts"].get(name)):
        return NO_FIGURES
    return f"{tables(part['rows'])}\n\n{provenance(part['setup'])}"


def jobs(results: Results) -> str:
    return passage(results, "jobs", batch_table)


def transactions(results: Results) -> str:
    return passage(results, "transactions", transaction_table)
