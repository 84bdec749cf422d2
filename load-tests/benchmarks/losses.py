"""Finds the measurements in which a peer beats Regent, so that the published list cannot omit one."""

from .best import best_of_each
from .results import Results, Row, is_overloaded, select
from .ties import is_tie
from .wording import DURABLE, LOADS, NON_DURABLE, load_name, number, table

PRODUCTS = {"nats": "NATS", "rabbitmq": "RabbitMQ", "table": "table"}
MEASURES = {"cpu_us": "CPU time", "rate": "Throughput", "p50_ms": "Median latency", "p99_ms": "p99 latency"}


def cell(ours: Row, peers: list[Row], key: str) -> str:
    """The peers that beat Regent, with their factors. If Regent was overloaded, only throughput is comparable."""
    if key not in ours or (is_overloaded(ours) and key != "rate"):
        return ""
    peers = [peer for peer in peers if not is_tie(ours, peer, key)]
    ratios = {PRODUCTS[peer["peer"].split("-")[0]]: peer[key] / ours[key] if key == "rate" else ours[key] / peer[key] for peer in peers}
    return ", ".join(f"{name} {number(ratio)}×" for name, ratio in ratios.items() if ratio > 1)


def losses(results: Results) -> str:
    rows = []
    for group, suffix in ((DURABLE, ""), (NON_DURABLE, ", non-durable peers")):
        for ours in (row for traffic in LOADS for row in select(results, peer="regent", traffic=traffic)):
            peers = [row for row in best_of_each(results, group, ours) if row["peer"] != "regent" and not is_overloaded(row)]
            cells = [cell(ours, peers, key) for key in MEASURES]
            if any(cells):
                rows.append([load_name(ours["traffic"], ours["offered"]) + suffix, *cells])
    return table(["Traffic", *MEASURES.values()], rows, text_columns=5) if rows else "No peer was better in this run."
