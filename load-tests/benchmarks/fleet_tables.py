"""The passages about the long runs with the traffic of a fleet."""

from .results import BenchError, Results, Row, is_overloaded
from .wording import DURABLE, SECONDS_PER_DAY, number, provenance, table

HISTORY_DAYS = 7
HISTORY_RATES = (600, 4_000)
# The CPU time is the sum of the broker's and PostgreSQL's.
HEADLINE_MEASURES = {"cpu_us": "CPU µs per message", "p50_ms": "Median delay in ms", "p99_ms": "p99 delay in ms"}
FURTHER_MEASURES = {"worst_p99_ms": "p99 of the worst minute", "broker_mib": "Broker's memory in MiB", "stored_mib": "Stored MiB"}


def regent_run(results: Results) -> Row:
    return results["parts"]["sustained"]["rows"][0]


def comparison(results: Results, measures: dict[str, str]) -> str:
    """Each figure of a broker is the lowest among its setups that carried the load."""
    ours, peers = results["parts"]["sustained"], results["parts"]["sustained-nats"]
    runs = [run | {"cpu_us": run["broker_cpu_us"] + run["postgres_cpu_us"]} for run in ours["rows"] + peers["rows"]]
    if len({run["offered"] for run in runs}) > 1 or ours["setup"]["machine"] != peers["setup"]["machine"]:
        raise BenchError("NATS ran at another rate or on another machine than Regent. Run: make bench ARGS=sustained-nats")

    def cells(broker: str, name: str) -> list[str]:
        carried = [run for run in runs if run["broker"] == broker and not is_overloaded(run)]
        return [name, *(number(min(run[key] for run in carried)) if carried else "Overloaded" for key in measures)]

    head = [f"At {number(regent_run(results)['offered'])} messages per second", *measures.values()]
    return table(head, [cells("regent", DURABLE["regent"]), cells("nats", DURABLE["nats-safe"])])


def headline(results: Results) -> str:
    run, cores = regent_run(results), results["parts"]["sustained"]["setup"]["machine"]["cores"]
    return (
        f"On {cores} cores shared with PostgreSQL, Regent [sustains **{number(run['offered'])} messages per second**]"
        f"(docs/reference/benchmarks.md#sustained-load) for {run['minutes']:.0f} minutes,\n"
        "in pushes of 100 that are spread randomly over a million partitions, while retention deletes as much as arrives."
    )


def short_comparison(results: Results) -> str:
    return comparison(results, HEADLINE_MEASURES)


def sustained(results: Results) -> str:
    run = regent_run(results)
    setup, peer_setup = (results["parts"][name]["setup"] for name in ("sustained", "sustained-nats"))
    postgres, broker = (run[key] * run["rate"] / 1e6 for key in ("postgres_cpu_us", "broker_cpu_us"))
    sentences = [
        f"Regent's full load was {number(run['capacity'])} messages per second.",
        f"In the last third, PostgreSQL used {postgres:.2f} cores and the broker {broker:.2f}, "
        f"and a message caused {number(run['wal_bytes'])} bytes of write-ahead log (WAL).",
        f"The number of stalls, in which a delivery took over a second, was {run['stall_count']:.0f}.",
        f"The consumer lag in Prometheus had a median age of {number(run['lag_age_median_s'])} seconds, "
        f"and at most {number(run['lag_age_max_s'])}.",
        provenance({**setup, "versions": setup["versions"] | peer_setup["versions"]}),
    ]
    return comparison(results, HEADLINE_MEASURES | FURTHER_MEASURES) + "\n\n" + "\n".join(sentences)


def history(results: Results) -> str:
    (model,) = results["parts"]["history"]["rows"]
    kept = model["rate"] * model["retention_seconds"]
    stored_bytes = model["stored_mib"] * 2**20 / kept

    def cells(rate: int) -> list[str]:
        daily = rate * SECONDS_PER_DAY
        week = daily * HISTORY_DAYS
        return [f"{rate:,}", number(week / 1e6), number(week * stored_bytes / 1e9), number(daily * model["wal_bytes"] / 1e9)]

    head = ["Messages per second", "Millions of messages kept", "Database GB (derived)", "WAL GB per day (derived)"]
    sentences = [
        f"The model has {model['partitions']:,} partitions with {number(kept / model['partitions'])} messages each.",
        f"In it, a message took {number(stored_bytes)} bytes on disk with its indexes, and {number(model['wal_bytes'])} bytes of WAL.",
        provenance(results["parts"]["history"]["setup"]),
    ]
    return table(head, [cells(rate) for rate in HISTORY_RATES], text_columns=0) + "\n\n" + "\n".join(sentences)
