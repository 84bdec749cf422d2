"""Decides from the measured rounds whether a difference between Regent and another broker is only noise."""

from .results import Results, Row, is_overloaded, select

# A few rounds can agree closely by chance, and a single round shows no noise at all.
RATIO_MIN = 1.1


def rounds(row: Row, key: str) -> list[float]:
    return list(row.get(f"{key}_by_round", [row[key]]))


def is_tie(ours: Row, theirs: Row, key: str) -> bool:
    """Whether the ranges of the rounds overlap, or the medians are close. An overloaded broker never ties."""
    if is_overloaded(ours) or is_overloaded(theirs):
        return False
    lower, higher = sorted((ours, theirs), key=lambda row: row[key])
    return bool(max(rounds(lower, key)) >= min(rounds(higher, key)) or higher[key] < RATIO_MIN * lower[key])


def ties_with_regent(results: Results, row: Row, key: str) -> bool:
    (ours,) = select(results, peer="regent", traffic=row["traffic"], offered=row["offered"])
    return row is not ours and is_tie(ours, row, key)
