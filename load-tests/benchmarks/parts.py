"""The published scenarios. If you change their conditions, update the prose of docs/reference/benchmarks.md."""

from collections.abc import Callable
from functools import partial

from . import fleet_parts
from .results import Row
from .runner import Runner

SERVERS = '--nats-server "$NATS_SERVER" --rabbitmq-server "$RABBITMQ_SERVER"'
DURABLE = "regent,nats-safe,rabbitmq-safe,table-safe"
# Batch sizes and rates, by payload size.
SIZING = {
    256: [(1, 100), (1, 1_000), (10, 1_000), (10, 5_000), (100, 5_000), (100, 20_000)],
    4_096: [(1, 100), (1, 1_000), (10, 1_000), (10, 5_000), (100, 5_000)],
}
# Payload sizes, batch sizes and rates.
SIZING_SPREAD = [(256, 10, 1_000), (256, 100, 5_000)]
SIZING_TWO_BROKERS = [(256, 1, 1_000), (256, 10, 5_000)]
SETTLE_SECONDS = 90

Load = Callable[..., list[Row]]


def by_round(rounds: list[Row], *keys: str) -> Row:
    return {f"{key}_by_round": [each[key] for each in rounds] for key in keys}


def compare(runner: Runner, peers: str, traffic: str, rounds: int = 3, full_seconds: int = 5, paced_seconds: int = 0) -> list[Row]:
    arguments = f'compare --broker-cmd "$CMD" {SERVERS} --peers {peers} --traffic {traffic}'
    rows = []
    for run in runner.load(arguments, rounds=rounds, warmup=2, duration=full_seconds, moderate=paced_seconds):
        conditions, median = {key: run[key] for key in ("peer", "setup", "traffic")}, run["median"]
        product = run["peer"].split("-")[0]
        if product in ("regent", "nats", "rabbitmq"):
            runner.versions[product] = median["version"]
        # Latency at full load only reflects the backlog that the generator allows.
        full = {key: median["full"][key] for key in ("offered", "rate", "cpu_us")}
        rows.append(conditions | full | by_round([each["full"] for each in run["rounds"]], "cpu_us", "rate"))
        for nth, paced in enumerate(median["paced"]):
            rows.append(conditions | paced | by_round([each["paced"][nth] for each in run["rounds"]], "cpu_us", "p50_ms", "p99_ms"))
    return rows


def events(runner: Runner) -> list[Row]:
    report = runner.script("events", f'"$BINARY" {SERVERS}', rounds=3, warmup=3, duration=5)
    runner.versions |= report["versions"]
    # Latency at full load only reflects the backlog that the program allows.
    return [{key: value for key, value in row.items() if row["offered"] or "_ms" not in key} for row in report["rows"]]


def sizing_row(runner: Runner, load: Load, scenario: str, payload: int, batch: int, rate: int) -> Row:
    (run,) = load(scenario, consumers=32, payload=payload, push_batch=batch, pop_batch=batch, rate=rate, warmup=3, duration=8)
    runner.versions["postgres"] = run["versions"]["postgres"].split()[0]
    costs = {key: float(run["per_message"][key]) for key in ("postgres_cpu_us", "broker_cpu_us", "grown_bytes", "wal_bytes")}
    return {"payload": payload, "batch": batch, "offered": rate, "rate": run["rates_per_second"]["acked"], **costs}


def sizing(runner: Runner) -> list[Row]:
    # With 100 partitions, the warm-up creates all of them even at the lowest rate. `million` creates its partitions first.
    alone = partial(sizing_row, runner, runner.load_new_broker, "ordinary --partitions 100")
    spread = partial(sizing_row, runner, runner.load_new_broker, "million --pattern distinct --partitions 10000 --idle 0")
    two_brokers = partial(sizing_row, runner, runner.load, 'two-brokers --broker-cmd "$CMD" --partitions 100')
    return [
        *(spread(*load) | {"is_spread": True} for load in SIZING_SPREAD),
        *(alone(payload, batch, rate) for payload, loads in SIZING.items() for batch, rate in loads),
        *(two_brokers(*load) | {"brokers": 2} for load in SIZING_TWO_BROKERS),
    ]


def partitions(runner: Runner, count: int, idle_seconds: int) -> list[Row]:
    arguments = """million --broker-cmd "$CMD" --queue-options '{"dedupWindowSeconds":60}'"""
    (run,) = runner.load(arguments, partitions=count, warmup=5, duration=12, idle=idle_seconds, settle=SETTLE_SECONDS)
    extra = run["extra"]
    row = {
        "partitions": extra["partitions"],
        "rate": run["rates_per_second"]["acked"],
        "cpu_us": run["per_message"]["broker_cpu_us"] + run["per_message"]["postgres_cpu_us"],
        "peak_mib": run["resources"]["broker_peak_rss_bytes"] / 2**20,
        "new_group_ms": float(extra["first_contact_of_a_group_ms"]),
        "restart_s": extra["restart_to_first_pop_ms"] / 1000,
    }
    if idle_seconds:
        row |= {
            "created_per_second": extra["created_per_second"],
            "partition_bytes": extra["bytes_per_partition.log_partitions"] + extra["bytes_per_partition.log_consumers"],
            "idle_after_s": extra["idle_after_s"],
            "idle_percent": extra["idle_broker_percent_of_core"] + extra["idle_postgres_percent_of_core"],
        }
        # Only the long run lasts until the broker watches its queue. The ages are None if no scrape had a series.
        row |= {key: extra[key] for key in ("lag_age_median_s", "lag_age_max_s", "lag_missing_percent") if extra[key] is not None}
    return [row]


def backoff(runner: Runner) -> list[Row]:
    rows = []
    # Each kind has a command of its own, to stay within the time limit of a command.
    for queue in ("ordered", "unordered"):
        arguments = f'backoff --broker-cmd "$CMD" --queues {queue}'
        (run,) = runner.load(arguments, partitions=1_000_000, payload=64, warmup=1, duration=15, settle=11)
        runner.versions |= {"regent": run["versions"]["broker"], "postgres": run["versions"]["postgres"].split()[0]}
        for phase in run["phases"]:
            figures = {key: phase[key] for key in ("phase", "seconds", "event_seconds", "writes_per_second", "pages_per_second")}
            rows.append({"queue": queue, "partitions": run["partitions"], **figures, "worst_ms": phase["delay"]["max_us"] / 1000})
    return rows


def job_libraries(runner: Runner, arguments: str, **flags: float) -> list[Row]:
    report = runner.script("clients", arguments, rounds=3, **flags)
    runner.versions |= report["versions"]
    return list(report["rows"])


PARTS: dict[str, Callable[[Runner], list[Row]]] = {
    "events": events,
    "devices": partial(compare, peers=DURABLE, traffic="devices"),
    "batch100": partial(compare, peers=DURABLE, traffic="dense"),
    "batch10": partial(compare, peers=DURABLE, traffic="ordinary", paced_seconds=3),
    "single": partial(compare, peers=DURABLE, traffic="single", paced_seconds=3),
    "non-durable": partial(compare, peers="nats-fast,rabbitmq-fast,table-fast", traffic="dense,ordinary,single", rounds=1),
    "unordered": partial(compare, peers="regent,sqs,table-safe", traffic="jobs1,jobs10", full_seconds=4),
    "sizing": sizing,
    "thousand": partial(partitions, count=1_000, idle_seconds=0),
    "million": partial(partitions, count=1_000_000, idle_seconds=30),
    "jobs": partial(job_libraries, arguments='"$BINARY"', jobs=100_000),
    "transactions": partial(job_libraries, arguments='"$BINARY" --in-transactions', warmup=2, duration=5),
    "backoff": backoff,
    "sustained": fleet_parts.sustained,
    "sustained-nats": fleet_parts.sustained_nats,
    "history": fleet_parts.history,
}
