"""The tables of the job libraries. Each row of load-tests/clients describes its own library and conditions."""

from collections.abc import Callable

from .results import Results, Row
from .ties import is_tie
from .wording import NO_FIGURES, TIE, machine_name, number, table

HIGHER_IS_BETTER = {"push_rate", "work_rate", "rate"}
VERSION_NAMES = {"regent": "Regent", "postgres": "PostgreSQL", "redis": "Redis", "node": "Node.js", "python": "Python"}
LEGEND = f"Parentheses give the ratio of Regent's figure to that of the best other library in the same language. {TIE} marks a tie with it."


def compared(rows: list[Row], row: Row, key: str, show: Callable[[float], str] = number) -> str:
    """A figure. Regent's also says how it compares with the best peer's."""
    peers = [peer for peer in rows if peer["language"] == row["language"] and not peer["is_regent"]]
    if not (row["is_regent"] and peers):
        return show(row[key])
    rival = sorted(peers, key=lambda peer: peer[key], reverse=key in HIGHER_IS_BETTER)[0]
    return show(row[key]) + (TIE if is_tie(row, rival, key) else f" ({row[key] / rival[key]:.1f}×)")


def batch_table(rows: list[Row]) -> str:
    head = ["Library", "On disk when confirmed", "Jobs", "Push", "Work", "Push, then work"]
    cells = [
        [row["library"], row["durability"], f"{row['jobs']:,}", *(compared(rows, row, key) for key in ("push_rate", "work_rate", "rate"))]
        for row in rows
    ]
    return f"{table(head, cells, text_columns=2)}\n\n{LEGEND}"


def transaction_tables(rows: list[Row]) -> str:
    light, full = [row for row in rows if row["paced_at"]], [row for row in rows if not row["paced_at"]]
    tenths, hundredths = "{:.1f}".format, "{:.2f}".format
    light_head = ["CPU ms per job", "Application", "Broker", "PostgreSQL", "Median delay, ms"]
    light_cells = [
        [
            row["library"],
            compared(light, row, "cpu_ms", tenths),
            *(tenths(row[key]) if key in row else "" for key in ("client_ms", "broker_ms", "postgres_ms")),
            compared(light, row, "delay_ms", tenths),
        ]
        for row in light
    ]
    full_cells = [
        [row["library"], compared(full, row, "rate"), compared(full, row, "cpu_ms", hundredths), compared(full, row, "delay_ms")]
        for row in full
    ]
    return "\n\n".join([
        table([f"At {light[0]['paced_at']} jobs per second", *light_head], light_cells),
        table(["At full load", "Jobs per second", "CPU ms per job", "Median delay, ms"], full_cells),
        f"{LEGEND}\nFor CPU time and delay, a ratio above 1 means that Regent is worse.",
    ])


def passage(results: Results, name: str, tables: Callable[[list[Row]], str]) -> str:
    if not (part := results["parts"].get(name)):
        return NO_FIGURES
    versions = ", ".join(f"{VERSION_NAMES[program]} {version}" for program, version in part["setup"]["versions"].items())
    return (
        f"The figures are medians of {len(part['rows'][0]['rate_by_round'])} rounds on {machine_name(part['setup'])}.\n"
        f"The versions were {versions}.\n\n{tables(part['rows'])}"
    )


def jobs(results: Results) -> str:
    return passage(results, "jobs", batch_table)


def transactions(results: Results) -> str:
    return passage(results, "transactions", transaction_tables)
