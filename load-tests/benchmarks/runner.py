"""Runs `regent-load` and the scripts that drive real clients, and saves the figures after each part."""

import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from string import Template
from typing import Any

from programs import KILL_SECONDS, broker_template, running_broker

from .results import STANDALONE, BenchError, Results, Row, save, setup_of

# A command may take this much longer than its --duration.
COMMAND_SECONDS_MAX = 1800
TRIAL_LIMITS = {"rounds": 1, "warmup": 0.2, "duration": 0.7, "moderate": 0.5, "idle": 1, "settle": 1, "partitions": 20_000, "jobs": 1_000}
TRIAL_LIMITS |= {"short_run": 1, "every": 0.7}


class Runner:
    """Records commands with variables in place of this machine's paths and ports."""

    def __init__(self, target: Path, root: Path, is_trial: bool) -> None:
        self.target, self.root = target, root
        self.limits = TRIAL_LIMITS if is_trial else {}
        self.commands: list[str] = []
        self.versions: dict[str, str] = {}
        self.variables = {
            "BINARY": f"{target}/release/regent",
            "CHART": f"{target}/steady.svg",
            "CMD": broker_template(target / "release/regent"),
            "NATS_SERVER": f"{target}/nats/bin/nats-server",
            "RABBITMQ_SERVER": os.environ.get("RABBITMQ_SERVER") or f"{target}/rabbitmq/bin/rabbitmq-server",
        }

    def load(self, arguments: str, **flags: float) -> list[dict[str, Any]]:
        """Runs a scenario, and returns the runs of its report. A violated guarantee is an error."""
        return list(self.report("regent-load", self.target / "release/regent-load", arguments, flags)["runs"])

    def script(self, name: str, arguments: str, **flags: float) -> dict[str, Any]:
        """Runs a script of load-tests, and returns its report."""
        return self.report(f"load-tests/{name}", Path(__file__).parent.parent / name, arguments, flags)

    def report(self, shown_as: str, program: Path, arguments: str, flags: dict[str, float]) -> dict[str, Any]:
        for name, value in flags.items():
            arguments += f" --{name.replace('_', '-')} {min(value, self.limits.get(name, value))}"
        self.commands.append(f"{shown_as} {arguments}")
        print(self.commands[-1], flush=True)
        words = [Template(word).substitute(self.variables) for word in shlex.split(arguments)]
        with tempfile.TemporaryDirectory(prefix="regent-bench-") as folder:
            report = Path(folder, "report.json")
            execute([str(program), *words, "--json", str(report)], flags.get("duration", 0) + COMMAND_SECONDS_MAX)
            return dict(json.loads(report.read_bytes()))

    def load_new_broker(self, arguments: str, **flags: float) -> list[dict[str, Any]]:
        """Like `load`, for a scenario that does not start a broker itself."""
        with tempfile.TemporaryDirectory(prefix="regent-bench-") as folder:
            # The embedded PostgreSQL runs as another user if this script runs as root.
            os.chmod(folder, 0o755)
            with running_broker(f"{self.target}/release/regent", Path(folder, "data")) as broker:
                self.variables["URL"] = f"http://{broker.address}"
                return self.load(f'{arguments} --url "$URL"', **flags)


def execute(command: list[str], seconds_max: float) -> None:
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, start_new_session=True)
    try:
        if process.wait(seconds_max) != 0:
            raise BenchError(f"{Path(command[0]).name} exited with {process.returncode}")
    finally:
        if process.poll() is None:
            # As with Ctrl-C in a terminal, the servers that the generator started receive the signal too.
            os.killpg(process.pid, signal.SIGINT)
            try:
                process.wait(KILL_SECONDS)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)


def run_parts(parts: dict[str, Callable[[Runner], list[Row]]], runner: Runner, results: Results, root: Path, current: Results) -> None:
    """Adds every part to `results`, and then raises an error if any of them failed. `current` describes the measured binary."""
    failed = []
    for name, measure in parts.items():
        began, runner.commands, runner.versions = time.monotonic(), [], {}
        try:
            rows = measure(runner)
        except (Exception, SystemExit) as error:
            # `running_broker` reports a failed start as SystemExit with a message. An exit code means SIGTERM.
            if isinstance(error, SystemExit) and isinstance(error.code, int):
                raise
            print(f"== {name} failed: {type(error).__name__}: {error}", file=sys.stderr)
            failed.append(name)
            continue
        seconds = round(time.monotonic() - began)
        results["parts"][name] = {"seconds": seconds, "commands": runner.commands, "rows": rows}
        if name in STANDALONE:
            results["parts"][name]["setup"] = setup_of(current, runner.versions)
        else:
            results["versions"].update(runner.versions)
        save(root, results)
        print(f"== {name} took {seconds} s", flush=True)
    if failed:
        raise BenchError(f"the pages are unchanged. Repeat the failed parts with: make bench ARGS='{' '.join(failed)}'")
