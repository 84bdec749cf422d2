"""Combines the setups of a broker into one row, which has the best value of each figure."""

from collections.abc import Iterable
from operator import itemgetter

from .results import Results, Row, is_overloaded, select

FIGURES = ("cpu_us", "rate", "p50_ms", "p99_ms")


def best(results: Results, peer: str, traffic: str, offered: float | None = None) -> Row:
    """An overloaded setup counts only if no other carried the load."""
    rows = select(results, peer=peer, traffic=traffic, offered=offered)
    rows = [row for row in rows if not is_overloaded(row)] or rows
    combined: Row = {"peer": peer, "traffic": traffic, "offered": offered}
    for key in (key for key in FIGURES if key in rows[0]):
        winner = sorted(rows, key=itemgetter(key), reverse=key == "rate")[0]
        combined |= {key: winner[key], f"{key}_by_round": rounds(winner, key)}
    return combined


def rounds(row: Row, key: str) -> list[float]:
    return list(row.get(f"{key}_by_round", [row[key]]))


def best_of_each(results: Results, peers: Iterable[str], load: Row) -> list[Row]:
    """The rows of those peers that ran with the traffic and the rate of `load`."""
    traffic, offered = load["traffic"], load["offered"]
    return [best(results, peer, traffic, offered) for peer in peers if select(results, peer=peer, traffic=traffic, offered=offered)]
