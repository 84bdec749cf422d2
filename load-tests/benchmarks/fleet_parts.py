"""The long runs with the traffic of a fleet. If you change their conditions, update the prose of docs/reference/benchmarks.md."""

import shutil
from statistics import mean, median
from typing import Any

from .results import CHART, BenchError, Row, is_overloaded, load
from .runner import Runner

TRAFFIC = "--events --push-batch 100 --pop-batch 1000"
PARTITIONS = 1_000_000
NATS_SETUPS = ("atomic", "split-atomic")
# The model of a long history divides the partitions and the embedded server's largest WAL by this, and checks retention as often as it can.
MODEL_SCALE = 100
MODEL_RETENTION_SECONDS = 600
WAL_MIB_MAX = 16_384


def summary(run: dict[str, Any]) -> Row:
    """Costs and typical delays come from the last third of the run, in which retention deletes as much as arrives."""
    series, extra = run["series"], run["extra"]
    settled = series[len(series) * 2 // 3 :]
    rate = mean(interval["acked_per_second"] for interval in settled)

    def per_message(key: str) -> float:
        return float(mean(interval[key] or 0 for interval in settled) / rate)

    return {
        "minutes": series[-1]["minute"],
        "capacity": extra["short_run_per_second"],
        "offered": extra["offered_per_second"],
        "rate": rate,
        "broker_cpu_us": per_message("broker_cores") * 1e6,
        "postgres_cpu_us": per_message("postgres_cores") * 1e6,
        "wal_bytes": per_message("wal_bytes_per_second"),
        "p50_ms": median(interval["p50_ms"] for interval in settled),
        "p99_ms": median(interval["p99_ms"] for interval in settled),
        "worst_p99_ms": max(interval["p99_ms"] for interval in series),
        "broker_mib": max(interval["broker_mib"] for interval in settled),
        "stored_mib": max(interval["database_mib"] for interval in settled),
    }


def regent_row(runner: Runner, run: dict[str, Any]) -> Row:
    row = summary(run)
    # A trial is too short to reach its rate.
    if is_overloaded(row) and not runner.limits:
        raise BenchError(f"the broker carried only {row['rate']:.0f} of {row['offered']:.0f} messages per second")
    runner.versions |= {"regent": run["versions"]["broker"], "postgres": run["versions"]["postgres"].split()[0]}
    return row | {key: run["extra"][key] for key in ("last_third_memory_growth", "last_third_database_growth")}


def sustained(runner: Runner) -> list[Row]:
    arguments = f'steady --broker-cmd "$CMD" --pattern random {TRAFFIC} --chart "$CHART"'
    (run,) = runner.load(arguments, partitions=PARTITIONS, short_run=12, share_of_capacity=0.6, duration=3600, every=60)
    further = ("stall_count", "lag_age_median_s", "lag_age_max_s")
    row = {"broker": "regent", **regent_row(runner, run), **{key: run["extra"][key] for key in further}}
    shutil.copyfile(runner.variables["CHART"], runner.root / CHART)
    return [row]


def sustained_nats(runner: Runner) -> list[Row]:
    """Offers the rate of Regent's saved run."""
    rows, offered = [], load(runner.root)["parts"]["sustained"]["rows"][0]["offered"]
    for setup in NATS_SETUPS:
        arguments = f'steady-nats --nats-server "$NATS_SERVER" --setup {setup} {TRAFFIC}'
        # NATS reaches its final size as soon as its first messages expire.
        (run,) = runner.load(arguments, partitions=PARTITIONS, short_run=12, rate=offered, duration=360, every=60)
        runner.versions["nats"] = run["versions"]["broker"]
        rows.append({"broker": "nats", "setup": setup, **summary(run)})
    return rows


def history(runner: Runner) -> list[Row]:
    partitions, seconds = PARTITIONS // MODEL_SCALE, MODEL_RETENTION_SECONDS
    # With so few partitions, random ones would repeat within a push, and share a segment.
    arguments = f'steady --broker-cmd "$CMD --retention-interval-ms 100" --pattern distinct {TRAFFIC}'
    arguments += f" --dedup-window 60 --max-wal {WAL_MIB_MAX // MODEL_SCALE}"
    (run,) = runner.load(arguments, partitions=partitions, rate=6_000, retention=seconds, duration=seconds * 2, every=60)
    return [regent_row(runner, run) | {"partitions": partitions, "retention_seconds": seconds}]
