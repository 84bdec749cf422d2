"""Tests with invented figures. Run them with `python3 -m unittest discover -b -s load-tests`."""

import sys
import tempfile
import unittest
from pathlib import Path
from statistics import median
from unittest.mock import Mock

from . import fleet_tables, job_tables, pages, results, tables
from .losses import losses
from .parts import PARTS
from .results import BenchError, Results, Row
from .runner import Runner, execute, run_parts
from .wording import CLIENTS, DURABLE, EVENT_RATES, JOBS, NON_DURABLE, TRAFFIC, number


def tied_results(root: Path) -> Results:
    """Complete results in which all brokers are equally good."""
    full: Row = {"setup": "plain", "offered": None, "rate": 5_000, "cpu_us": 100, "cpu_us_by_round": [100, 110]}
    paced: Row = {"setup": "plain", "traffic": "single", "offered": 300, "rate": 300, "cpu_us": 900, "p50_ms": 3, "p99_ms": 9}
    costs = {"postgres_cpu_us": 200, "broker_cpu_us": 150, "grown_bytes": 310, "wal_bytes": 500}
    at_a_million = ["peak_mib", "idle_percent", "created_per_second", "partition_bytes", "restart_s"]
    fleet: Row = {"minutes": 60, "capacity": 8_000, "offered": 5_000, "rate": 5_000, "stored_mib": 1_000, **costs}
    fleet |= dict.fromkeys(["p50_ms", "p99_ms", "worst_p99_ms", "broker_mib", "stall_count", "lag_age_median_s", "lag_age_max_s"], 20)
    rows: dict[str, list[Row]] = {
        "sustained": [fleet | {"broker": "regent"}],
        "sustained-nats": [fleet | {"broker": "nats", "setup": setup} for setup in ("atomic", "split-atomic")],
        "history": [fleet | {"partitions": 10_000, "retention_seconds": 400}],
        "batch100": [{"peer": peer, "traffic": traffic, **full} for peer in [*DURABLE, *NON_DURABLE, "sqs"] for traffic in TRAFFIC | JOBS],
        "single": [{"peer": peer, **paced} for peer in DURABLE],
        "events": [
            figures | {"peer": peer, "traffic": language}
            for figures in (full, *(paced | {"offered": rate, "rate": rate} for rate in EVENT_RATES))
            for peer in tables.EVENT_PEERS
            for language in CLIENTS
        ],
        "sizing": [{"payload": 256, "batch": 10, "offered": 1_000, "rate": 990, **costs}],
        "thousand": [{"partitions": 1_000, "rate": 12_000}],
        "million": [{"partitions": 1_000_000, "rate": 9_000} | dict.fromkeys(at_a_million, 1)],
    }
    tied = results.begin(root, Path(__file__))
    tied["versions"] = dict.fromkeys(["regent", "postgres", "nats", "rabbitmq"], "1.0")
    tied["parts"] = {name: {"seconds": 1, "commands": ["""load '{"a":1}'"""], "rows": rows.get(name, [])} for name in PARTS}
    for name in results.STANDALONE - results.LONG:
        del tied["parts"][name]
    for name in results.LONG:
        tied["parts"][name]["setup"] = results.setup_of(tied, {"regent": "1.0"})
    return tied


def library(name: str, **rounds: list[float]) -> Row:
    figures = {key: median(values) for key, values in rounds.items()} | {f"{key}_by_round": values for key, values in rounds.items()}
    return {"library": name, "language": "A", "is_regent": name == "Regent", **figures}


class Benchmarks(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name)
        (self.root / "docs/reference").mkdir(parents=True)
        for page, regions in pages.REGIONS.items():
            (self.root / page).write_text("".join(f"Before\n<!-- bench:{name} -->\n<!-- /bench -->\nAfter\n" for name in regions))
        self.results = tied_results(self.root)
        results.save(self.root, self.results)

    def change(self, peer: str, offered: int | None, traffic: str = "single", **figures: float | list[float]) -> None:
        results.select(self.results, peer=peer, traffic=traffic, offered=offered)[0].update(figures)

    def add_setup(self, setup: str, offered: int | None, traffic: str = "single", **figures: float | list[float]) -> None:
        plain = results.select(self.results, peer="nats-safe", traffic=traffic, offered=offered)[0]
        self.results["parts"]["single"]["rows"].append(plain | {"setup": setup} | figures)

    def edit(self, page: str, old: str, new: str) -> None:
        (self.root / page).write_text((self.root / page).read_text().replace(old, new, 1))

    def test_the_check_accepts_edited_prose_and_rejects_an_edited_figure(self) -> None:
        pages.write(self.root)
        self.assertRegex((self.root / "README.md").read_text(), r"(?s)^Before\n.*5,000.*\nAfter\n$")
        self.edit("README.md", "Before", "New prose")
        pages.check(self.root)
        self.edit("README.md", "5,000", "6,000")
        self.assertRaisesRegex(BenchError, "in README.md differ", pages.check, self.root)

    def test_new_results_outdate_the_pages(self) -> None:
        pages.write(self.root)
        self.results["parts"]["sustained"]["rows"][0]["p50_ms"] = 50
        results.save(self.root, self.results)
        self.assertRaisesRegex(BenchError, "README.md, docs/reference/benchmarks.md differ", pages.check, self.root)

    def test_a_missing_marker_is_an_error(self) -> None:
        self.edit("docs/reference/benchmarks.md", "<!-- /bench -->", "")
        self.assertRaisesRegex(BenchError, "must have the regions", pages.write, self.root)

    def test_sizing_gives_cores_and_gigabytes_only_for_a_carried_rate(self) -> None:
        self.assertIn("| 256 | 10 | 1,000 | 0.20 | 0.15 | 27 | 43 |", tables.sizing(self.results))
        self.results["parts"]["sizing"]["rows"][0]["rate"] = 900
        self.assertIn("| 1,000 | Overloaded |", tables.sizing(self.results))

    def test_sizing_marks_the_rows_of_several_brokers_and_of_a_partition_for_each_message(self) -> None:
        self.results["parts"]["sizing"]["rows"][0] |= {"brokers": 2, "is_spread": True}
        self.assertIn("| 10 to 10 partitions | 1,000 on 2 brokers | 0.20 |", tables.sizing(self.results))

    def test_losses_name_every_better_peer_that_kept_up(self) -> None:
        self.change("nats-safe", 300, cpu_us=300, p50_ms=2.9, p99_ms=90)
        self.change("rabbitmq-safe", 300, cpu_us=600)
        self.change("table-safe", 300, cpu_us=100, rate=200)
        self.change("nats-fast", None, rate=10_000)
        expected = [
            "| No batching, at 300 per second | NATS 3.0×, RabbitMQ 1.5× |  |  |  |",
            "| No batching, at full load, non-durable peers |  | NATS 2.0× |  |  |",
        ]
        self.assertEqual(losses(self.results).splitlines()[2:], expected)

    def test_a_difference_is_a_tie_in_either_direction_if_the_rounds_overlap(self) -> None:
        for cost, rounds, is_tie in ((70, [60, 70, 105], True), (70, [60, 70, 95], False), (150, [105, 150], True), (150, [150], False)):
            with self.subTest(rounds=rounds):
                self.change("nats-safe", None, cpu_us=cost, cpu_us_by_round=list(rounds))
                self.assertEqual(f"**{cost}†**" in tables.cost(self.results), is_tie)
                self.assertEqual("NATS" in losses(self.results), cost < 100 and not is_tie)

    def test_close_medians_tie_although_the_rounds_do_not_overlap(self) -> None:
        self.change("nats-safe", None, cpu_us=95, cpu_us_by_round=[95])
        self.assertRegex(tables.cost(self.results), r"(?s)Regent \| \*\*100\*\* .*\*\*95†\*\*")

    def test_each_latency_ties_by_its_own_rounds(self) -> None:
        self.change("nats-safe", 300, "go", p50_ms=1, p50_ms_by_round=[1, 1, 2], p99_ms=5, p99_ms_by_round=[4, 5, 12])
        self.assertIn("| NATS JetStream, Go | 900† | 900† | 100† | 5,000† | 1.0 / 5.0† | 3.0† / 9.0† |", tables.events(self.results))
        self.assertIn("| Go client, at 300 per second |  |  | NATS 3.0× |  |", losses(self.results))

    def test_the_rounds_of_each_load_are_recorded(self) -> None:
        figures = [dict.fromkeys(["offered", "rate", "cpu_us", "p50_ms", "p99_ms"], value) for value in range(6)]
        rounds = [{"full": figures[first], "paced": figures[first + 1 : first + 3]} for first in (0, 3)]
        runner = Mock()
        conditions = {"peer": "table-safe", "setup": "small-pool", "traffic": "single"}
        runner.load.return_value = [{**conditions, "median": rounds[0], "rounds": rounds}]
        full, slow, fast = PARTS["single"](runner)
        self.assertEqual([full["rate_by_round"], slow["p50_ms_by_round"], fast["p99_ms_by_round"]], [[0, 3], [1, 4], [2, 5]])
        self.assertEqual({row["setup"] for row in (full, slow, fast)}, {"small-pool"})

    def test_an_overloaded_regent_has_no_latency_and_loses_on_throughput(self) -> None:
        self.change("regent", 300, "go", rate=150, p50_ms=800)
        self.assertIn("| Regent, Go | Overloaded | 900 | 100 | 5,000 | Overloaded | 3.0 / 9.0 |", tables.events(self.results))
        self.assertIn("|  | NATS 2.0×, RabbitMQ 2.0× |  |  |", losses(self.results))

    def test_each_figure_comes_from_the_best_setup(self) -> None:
        self.add_setup("atomic", None, cpu_us=25, cpu_us_by_round=[24, 26], rate=4_000)
        self.add_setup("split", None, cpu_us=300, rate=20_000)
        self.assertIn("| **25** (20,000) |", tables.cost(self.results))
        self.assertIn("| No batching, at full load | NATS 4.0× | NATS 4.0× |", losses(self.results))

    def test_an_overloaded_setup_counts_only_if_all_are_overloaded(self) -> None:
        self.add_setup("split", 300, "go", rate=100, cpu_us=1, p50_ms=1)
        self.assertIn("| NATS JetStream, Go | 900† |", tables.events(self.results))
        self.change("nats-safe", 300, "go", rate=200)
        self.assertIn("| NATS JetStream, Go | Overloaded |", tables.events(self.results))

    def test_the_clients_have_no_latency_at_full_load(self) -> None:
        runner, figures = Mock(versions={}), {"cpu_us": 9, "p50_ms": 2, "p99_ms_by_round": [4]}
        runner.script.return_value = {"versions": {"go": "1"}, "rows": [figures | {"offered": rate} for rate in (300, None)]}
        self.assertEqual(PARTS["events"](runner), [figures | {"offered": 300}, {"cpu_us": 9, "offered": None}])

    def test_a_client_is_compared_with_the_best_peer_of_its_language_unless_they_tie(self) -> None:
        slow, other_language = library("Slow", rate=[10], cpu_ms=[9]), library("Other", rate=[900], cpu_ms=[0.1]) | {"language": "B"}
        for rates, expected in (([190, 200, 210], "200 (2.0×)"), ([105, 200, 210], "200†"), ([40, 50, 60], "50 (0.5×)")):
            ours = library("Regent", rate=list(rates), cpu_ms=[3])
            rows = [ours, slow, library("Fast", rate=[90, 100, 110], cpu_ms=[2]), other_language]
            self.assertEqual(job_tables.compared(rows, ours, "rate"), expected)
            self.assertEqual(job_tables.compared(rows, ours, "cpu_ms"), "3.0 (1.5×)")
            self.assertEqual(job_tables.compared(rows, slow, "rate"), "10")

    def test_the_job_tables_describe_their_own_versions(self) -> None:
        self.assertIn("no current figures", job_tables.jobs(self.results) + job_tables.transactions(self.results))
        batch = library("Peer", rate=[1, 2, 3], push_rate=[50], work_rate=[40])
        single = library("Peer", rate=[20], cpu_ms=[3], delay_ms=[4])
        runner = Mock()
        runner.script.side_effect = [
            {"versions": {"redis": "7.0"}, "rows": [batch]},
            {"versions": {"node": "24.1"}, "rows": [single | {"paced_at": 20}, single | {"paced_at": 0, "cpu_ms": 1}]},
        ]
        run_parts({name: PARTS[name] for name in ("jobs", "transactions")}, runner, self.results, self.root, self.results)
        saved = results.load(self.root)
        self.assertRegex(job_tables.jobs(saved), r"(?s)\| Peer \| 50 \| 40 \| 2\.0 \|.*with Redis 7\.0\.")
        self.assertIn("| Peer | 3.0 | 4.0 | 1.0 | 4.0 | 20 |", job_tables.transactions(saved))

    def test_numbers_are_rounded(self) -> None:
        self.assertEqual([number(value) for value in (2.84, 9.97, 43.46, 69_812)], ["2.8", "10", "43", "69,800"])

    def test_the_parts_after_a_failed_part_are_saved(self) -> None:
        def failing(_: Runner) -> list[Row]:
            execute([sys.executable, "-c", "raise SystemExit(1)"], 60)
            return []

        del self.results["parts"]["sizing"]
        runner = Runner(self.root, self.root, False)
        with self.assertRaisesRegex(BenchError, "ARGS='sizing'"):
            run_parts({"sizing": failing, "million": lambda _: [{"rate": 1.23456}]}, runner, self.results, self.root, self.results)
        self.assertEqual(results.load(self.root)["parts"]["million"]["rows"], [{"rate": 1.235}])
        self.assertRaisesRegex(BenchError, "incomplete.*sizing", pages.write, self.root)

    def test_a_standalone_part_records_its_own_setup_and_changes_no_other_result(self) -> None:
        before, newer = results.load(self.root), results.begin(self.root, self.root / "README.md")
        phase = {"phase": "waiting", "seconds": 15, "event_seconds": 0, "writes_per_second": 11, "pages_per_second": 2_345}
        versions = {"broker": "2.0", "postgres": "18.1 (Debian)"}
        runner = Mock()
        runner.load.return_value = [{"partitions": 5_000, "versions": versions, "phases": [phase | {"delay": {"max_us": 42_000}}]}]
        run_parts({"backoff": PARTS["backoff"]}, runner, self.results, self.root, newer)
        after = results.load(self.root)
        part = after["parts"].pop("backoff")
        self.assertEqual(part["setup"]["versions"], {"regent": "2.0", "postgres": "18.1"})
        self.assertEqual([(row["queue"], row["worst_ms"]) for row in part["rows"]], [("ordered", 42), ("unordered", 42)])
        self.assertEqual(part["setup"]["binary_sha256"], newer["binary_sha256"])
        self.assertEqual(after, before)

    def test_a_million_partitions_are_compared_with_a_thousand(self) -> None:
        self.assertIn("9,000 messages per second with 1,000,000 partitions, and 12,000 with 1,000.", tables.partitions(self.results))

    def test_a_part_can_be_repeated_only_on_the_same_binary(self) -> None:
        saved = results.load(self.root)
        self.assertEqual(results.resume(saved, results.begin(self.root, Path(__file__))), self.results)
        self.assertRaisesRegex(BenchError, "another binary", results.resume, saved, results.begin(self.root, self.root / "README.md"))

    def test_new_results_keep_only_the_long_parts(self) -> None:
        restarted = results.restart(self.root, results.begin(self.root, self.root / "README.md"))
        self.assertEqual(restarted["parts"], {name: self.results["parts"][name] for name in ("sustained", "sustained-nats", "history")})

    def test_the_fleet_compares_each_figure_with_the_best_setup_that_kept_up(self) -> None:
        shared, split = self.results["parts"]["sustained-nats"]["rows"]
        shared |= {"postgres_cpu_us": 0, "p50_ms": 30}
        split |= {"postgres_cpu_us": 0, "broker_cpu_us": 170, "p50_ms": 12}
        expected = "| Regent | 350 | 20 | 20 |\n| NATS JetStream | 150 | 12 | 20 |"
        self.assertIn(expected, fleet_tables.short_comparison(self.results))
        shared["rate"] = 4_000
        self.assertIn("| NATS JetStream | 170 | 12 |", fleet_tables.sustained(self.results))
        split["rate"] = 4_000
        self.assertIn("| NATS JetStream | Overloaded |", fleet_tables.sustained(self.results))
        split["offered"] = 4_000
        self.assertRaisesRegex(BenchError, "another rate", fleet_tables.sustained, self.results)

    def test_a_week_of_history_is_derived_from_the_bytes_per_message_of_the_model(self) -> None:
        passage = fleet_tables.history(self.results)
        self.assertIn("200 messages each.\nIn it, a message took 524 bytes", passage)
        self.assertIn("| 4,000 | 2,420 | 1,270 | 173 |", passage)

    def test_a_long_run_has_the_costs_of_its_last_third_and_fails_if_it_falls_behind(self) -> None:
        early = {"minute": 1, "acked_per_second": 6_000, "broker_cores": 0.1, "postgres_cores": 0.1, "wal_bytes_per_second": 1}
        early |= {"p50_ms": 1, "p99_ms": 900, "broker_mib": 10, "database_mib": 10}
        late = early | {"minute": 3, "postgres_cores": 0.6, "wal_bytes_per_second": 12e6, "p99_ms": 20}
        extra = {"short_run_per_second": None, "offered_per_second": 6_000}
        extra |= {"last_third_memory_growth": 0, "last_third_database_growth": 0}
        runner = Mock(versions={}, limits={})
        runner.load.return_value = [{"series": [early, early, late], "extra": extra, "versions": {"broker": "1", "postgres": "18"}}]
        (row,) = PARTS["history"](runner)
        self.assertEqual([round(row[key]) for key in ("postgres_cpu_us", "wal_bytes", "p99_ms", "worst_p99_ms")], [100, 2_000, 20, 900])
        late["acked_per_second"] = 5_000
        self.assertRaisesRegex(BenchError, "only 5000 of 6000", PARTS["history"], runner)
