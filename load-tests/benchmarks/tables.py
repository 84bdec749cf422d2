"""The passages about the short runs."""

from collections.abc import Iterable

from .best import best
from .results import Results, Row, is_overloaded, select
from .ties import RATIO_MIN, ties_with_regent
from .wording import CLIENTS, DURABLE, EVENT_RATES, JOBS, PEERS, SECONDS_PER_DAY, TIE, TRAFFIC, number, table

EVENT_PEERS = ("regent", "nats-safe", "rabbitmq-safe")


def figure(results: Results, row: Row, key: str) -> str:
    return number(row[key]) + (TIE if ties_with_regent(results, row, key) else "")


def events(results: Results) -> str:
    def cells(peer: str, language: str) -> list[str]:
        paced, full = [best(results, peer, language, rate) for rate in EVENT_RATES], best(results, peer, language)

        def if_carried(row: Row, *keys: str) -> str:
            return "Overloaded" if is_overloaded(row) else " / ".join(figure(results, row, key) for key in keys)

        costs = [if_carried(row, "cpu_us") for row in (*paced, full)]
        delays = [if_carried(row, "p50_ms", "p99_ms") for row in paced]
        return [f"{PEERS[peer]}, {CLIENTS[language]}", *costs, figure(results, full, "rate"), *delays]

    head = ["Broker and client", *(f"CPU µs at {rate:,}/s" for rate in EVENT_RATES), "CPU µs at full load", "Events per second"]
    head += [f"Delay in ms at {rate:,}/s" for rate in EVENT_RATES]
    return table(head, [cells(peer, language) for language in CLIENTS for peer in EVENT_PEERS])


def setup(results: Results) -> str:
    machine, versions = results["machine"], results["versions"]
    return (
        f"The short runs measured Regent {versions['regent']} "
        f"with PostgreSQL {versions['postgres']}, NATS {versions['nats']} and RabbitMQ {versions['rabbitmq']}.\n"
        f"The machine had {machine['cores']} cores ({machine['cpu']}) and {machine['memory_gib']} GiB of memory."
    )


def noise(results: Results) -> str:
    rounds = [row["cpu_us_by_round"] for row in select(results, offered=None)]
    spread = max(max(costs) / min(costs) for costs in rounds)
    return (
        f"CPU time differed by up to a factor of {spread:.1f} between identical rounds, and latency can vary more.\n"
        f"{TIE} marks a tie with Regent: the ranges of the rounds overlap, or the medians differ by less than {RATIO_MIN - 1:.0%}."
    )


def cost_table(results: Results, peers: Iterable[str], traffics: dict[str, str]) -> str:
    def cell(row: Row) -> str:
        return f"**{figure(results, row, 'cpu_us')}** ({figure(results, row, 'rate')})"

    rows = [[PEERS[peer], *(cell(best(results, peer, traffic)) for traffic in traffics)] for peer in peers]
    return table(["Broker", *traffics.values()], rows)


def cost(results: Results) -> str:
    return cost_table(results, DURABLE, TRAFFIC)


def unordered(results: Results) -> str:
    return cost_table(results, ("regent", "sqs", "table-safe"), JOBS)


def sizing(results: Results) -> str:
    def cells(row: Row) -> list[str]:
        load = [f"{row[key]:,}" for key in ("payload", "batch", "offered")]
        if row.get("is_spread"):
            load[1] += f" to {row['batch']} partitions"
        if "brokers" in row:
            load[-1] += f" on {row['brokers']} brokers"
        if is_overloaded(row):
            return [*load, "Overloaded", "", "", ""]
        cores = [f"{row[key] * row['offered'] / 1e6:.2f}" for key in ("postgres_cpu_us", "broker_cpu_us")]
        disk = [number(row[key] * row["offered"] * SECONDS_PER_DAY / 1e9) for key in ("grown_bytes", "wal_bytes")]
        return load + cores + disk

    head = ["Message bytes", "Batch size", "Messages per second", "PostgreSQL cores", "Broker cores", "Stored GB per day", "WAL GB per day"]
    return table(head, [cells(row) for row in results["parts"]["sizing"]["rows"]], text_columns=0)


def partitions(results: Results) -> str:
    (few,), (many,) = results["parts"]["thousand"]["rows"], results["parts"]["million"]["rows"]
    sentences = [
        f"A broker carried {number(many['rate'])} messages per second with {many['partitions']:,} partitions, "
        f"and {number(few['rate'])} with {few['partitions']:,}.",
        f"With the larger number, its memory peaked at {number(many['peak_mib'])} MiB, "
        f"and it used {number(many['idle_percent'])}% of a core with PostgreSQL when idle.",
        f"It created {number(many['created_per_second'])} partitions per second, "
        f"each of which takes {number(many['partition_bytes'])} bytes on disk with one consumer group.",
        f"After a restart with everything consumed, it responded to a pop in {number(many['restart_s'])} seconds.",
    ]
    return "\n".join(sentences)
