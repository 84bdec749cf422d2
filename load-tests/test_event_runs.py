"""load-tests/events charges the right processes, and has no figures for an application that fails."""

import os
import subprocess
import sys
import unittest
from unittest import mock

import event_runs
from event_runs import RunError, cpu_seconds, measure

BURN = "import time\nwhile time.process_time() < 0.1: pass"
# Its median is the offered rate. Its arguments are the events that it handles, and a statement that it runs in each run.
APPLICATION = """
import json, sys
for line in sys.stdin:
    command, *numbers = line.split()
    if command == "run":
        rate = int(numbers[0])
        exec(sys.argv[2])
    responses = {"run": lambda: {"handled": int(sys.argv[1]), "seconds": 0.5}, "delays": lambda: {"p50_ms": rate, "p99_ms": 9}}
    print(json.dumps(responses.get(command, dict)()), flush=True)
"""


def application(handled: int = 100, in_run: str = "") -> list[str]:
    return [sys.executable, "-S", "-c", APPLICATION, str(handled), in_run]


class Measuring(unittest.TestCase):
    def test_each_rate_has_the_cpu_time_of_its_own_window(self) -> None:
        # Each rate reads the application and the server, before and after its window.
        readings = [1, 10, 2, 13, 5, 20, 7, 24, 8, 30, 8.5, 31]
        with mock.patch.object(event_runs, "cpu_seconds", side_effect=readings):
            figures = measure(application(), [], 0, 0)
        self.assertEqual(list(figures), [2000, 300, None])
        self.assertEqual(figures[2000], {"rate": 200, "cpu_us": 40_000, "application_cpu_us": 10_000, "p50_ms": 2000, "p99_ms": 9})
        self.assertEqual(figures[None], {"rate": 200, "cpu_us": 15_000, "application_cpu_us": 5_000, "p50_ms": 0, "p99_ms": 9})

    def test_an_exit_fails_the_run(self) -> None:
        with self.assertRaisesRegex(RunError, "exited during `run 2000 0`"):
            measure(application(in_run="sys.exit(1)"), [], 0, 0)

    def test_a_window_without_events_fails_the_run(self) -> None:
        with self.assertRaisesRegex(RunError, "no event was handled"):
            measure(application(handled=0), [], 0, 0)

    def test_a_silent_application_fails_the_run(self) -> None:
        with mock.patch.object(event_runs, "RESPONSE_SECONDS", 0.05), self.assertRaisesRegex(RunError, "did not respond to `prepare`"):
            measure(["sleep", "600"], [], 0, 0)


class CpuTime(unittest.TestCase):
    def test_running_and_ended_descendants_count_once(self) -> None:
        script = '"$0" -S -c "$1"; "$0" -S -c "$1\nprint(flush=True); open(0).read()"; exit'
        with subprocess.Popen(["sh", "-c", script, sys.executable, BURN], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
            assert shell.stdout
            shell.stdout.readline()
            seconds = cpu_seconds([shell.pid])
            # The time of an ended process is rounded down to ticks.
            self.assertTrue(0.18 <= seconds < 0.3, seconds)
            self.assertAlmostEqual(cpu_seconds([os.getpid(), shell.pid]), cpu_seconds([os.getpid()]), delta=0.1)
