"""The generated passages of the README and the benchmark page."""

from collections.abc import Iterable

from .best import best, best_of_each
from .results import Results, Row, is_overloaded, select
from .ties import RATIO_MIN, ties_with_regent
from .wording import BACKOFF_PHASES, DURABLE, JOBS, NO_FIGURES, NON_DURABLE, PEERS, TIE, TRAFFIC, load_name, machine_name, number, table

SECONDS_PER_DAY = 86_400
PRODUCTS = ("nats", "rabbitmq", "table")


def figure(results: Results, row: Row, key: str) -> str:
    return number(row[key]) + (TIE if ties_with_regent(results, row, key) else "")


def comparison(head: list[str], rows: list[list[str]]) -> str:
    text = table(head, rows)
    return f"{text}\n\n{TIE} A tie with Regent: the rounds overlap, or the medians are close." if TIE in text else text


def headline(results: Results) -> str:
    machine = results["machine"]
    dense, ordinary, single = (number(best(results, "regent", traffic)["rate"]) for traffic in TRAFFIC)
    rows = [[name, *(figure(results, best(results, peer, traffic), "cpu_us") for traffic in TRAFFIC)] for peer, name in DURABLE.items()]
    text = (
        f"In short runs on {machine['cores']} cores ({machine['cpu']}) shared with PostgreSQL and the load generator, Regent reaches\n"
        f"{dense} messages per second with pushes of 100 and pops of 1,000, {ordinary} with pushes of 10 and pops of 100, "
        f"and {single} without batching.\n"
        "Each figure of another broker comes from [its best setup](docs/reference/benchmarks.md#setups) for that column."
    )
    return f"{text}\n\n" + comparison(["CPU microseconds per durable message", *TRAFFIC.values()], rows)


def setup(results: Results) -> str:
    machine, versions = results["machine"], results["versions"]
    return (
        f"Regent {versions['regent']} was measured "
        f"with PostgreSQL {versions['postgres']}, NATS {versions['nats']} and RabbitMQ {versions['rabbitmq']}.\n"
        f"The machine had {machine['cores']} cores ({machine['cpu']}) and {machine['memory_gib']} GiB of memory."
    )


def noise(results: Results) -> str:
    rounds = [row["cpu_us_by_round"] for row in select(results, offered=None)]
    spread = max(max(costs) / min(costs) for costs in rounds)
    return (
        f"CPU time differed by up to a factor of {spread:.1f} between identical rounds, and latency can vary more.\n"
        f"Two results are a tie if the ranges of their rounds overlap, or their medians differ by less than {RATIO_MIN - 1:.0%}."
    )


def cost_table(results: Results, peers: Iterable[str], traffics: dict[str, str]) -> str:
    def cell(row: Row) -> str:
        return f"**{figure(results, row, 'cpu_us')}** ({figure(results, row, 'rate')})"

    rows = [[PEERS[peer], *(cell(best(results, peer, traffic)) for traffic in traffics)] for peer in peers]
    return comparison(["Broker", *traffics.values()], rows)


def cost(results: Results) -> str:
    return cost_table(results, DURABLE | NON_DURABLE, TRAFFIC)


def unordered(results: Results) -> str:
    return cost_table(results, ("regent", "sqs", "table-safe"), JOBS)


def latency(results: Results) -> str:
    def cell(peer: str, load: Row) -> str:
        row = best(results, peer, load["traffic"], load["offered"])
        return "Overloaded" if is_overloaded(row) else f"{figure(results, row, 'p50_ms')} / {figure(results, row, 'p99_ms')}"

    loads = [row for traffic in TRAFFIC for row in select(results, peer="regent", traffic=traffic) if row["offered"]]
    rows = [[load_name(load["traffic"], load["offered"]), *(cell(peer, load) for peer in DURABLE)] for load in loads]
    return comparison(["Traffic", *DURABLE.values()], rows)


def setups(results: Results) -> str:
    def cell(row: Row) -> str:
        names = [f"`{row[f'{key}_setup']}`" for key in (("cpu_us", "p50_ms", "p99_ms") if row["offered"] else ("cpu_us", "rate"))]
        return "Overloaded" if is_overloaded(row) else " / ".join(names if len(set(names)) > 1 else names[:1])

    rows = []
    loads = [row for traffic in TRAFFIC | JOBS for row in select(results, peer="regent", traffic=traffic)]
    for group, suffix in ((DURABLE, ""), (NON_DURABLE, ", non-durable peers")):
        for load in loads:
            cells = {row["peer"].split("-")[0]: cell(row) for row in best_of_each(results, group, load) if row["peer"] != "regent"}
            if cells:
                rows.append([load_name(load["traffic"], load["offered"]) + suffix, *(cells.get(product, "") for product in PRODUCTS)])
    return (
        "Each figure of another broker comes from the setup that was best for that figure. Where a cell names several setups, they are\n"
        "those for CPU time and throughput at full load, and for CPU time, median and p99 latency at a fixed rate.\n\n"
    ) + table(["Traffic", "NATS", "RabbitMQ", "Table"], rows, text_columns=4)


def sizing(results: Results) -> str:
    def cells(row: Row) -> list[str]:
        load = [f"{row[key]:,}" for key in ("payload", "batch", "offered")]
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
    runs = results["parts"]["thousand"]["rows"] + results["parts"]["million"]["rows"]
    labels = {
        "rate": "Messages per second",
        "cpu_us": "CPU microseconds per message",
        "peak_mib": "Peak broker memory, MiB",
        "new_group_ms": "First message for a new consumer group, ms",
        "restart_s": "First pop response after a restart, with everything consumed, seconds",
        "created_per_second": "Partitions created per second",
        "partition_bytes": "Disk bytes per empty partition with one consumer group",
        "idle_percent": f"Idle CPU with PostgreSQL, {runs[-1]['idle_after_s']:.0f} seconds after the load, percent of a core",
    }
    lag = {
        "lag_age_median_s": "Age of the consumer lag in Prometheus, median, seconds",
        "lag_age_max_s": "Age of the consumer lag in Prometheus, maximum, seconds",
        "lag_missing_percent": "Scrapes without the consumer lag, percent",
    }
    labels |= {key: label for key, label in lag.items() if key in runs[-1]}
    rows = [[label, *(number(run[key]) if key in run else "" for run in runs)] for key, label in labels.items()]
    return table(["Partitions", *(f"{run['partitions']:,}" for run in runs)], rows)


def backoff(results: Results) -> str:
    if not (part := results["parts"].get("backoff")):
        return NO_FIGURES
    versions = part["setup"]["versions"]
    labels = {"worst_ms": "Worst delay, ms", "writes_per_second": "Writing transactions per second", "pages_per_second": "Pages per second"}
    rows = [[row["queue"].capitalize(), BACKOFF_PHASES[row["phase"]], *(number(row[key]) for key in labels)] for row in part["rows"]]
    return (
        f"The figures come from one run with {part['rows'][0]['partitions']:,} other partitions in each queue. "
        f"It used Regent {versions['regent']} and PostgreSQL {versions['postgres']},\n"
        f"on {machine_name(part['setup'])}.\n\n"
    ) + table(["Queue", "Phase", *labels.values()], rows, text_columns=2)
