"""Runs steps side by side as far as their order and their load allow, and reports each one's result."""

import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

# The sum of the loads of the steps that run at the same time.
CAPACITY = 100
PASSED, FAILED, NOT_RUN, INTERRUPTED = "passed", "FAILED", "not run", "interrupted"


@dataclass(frozen=True)
class Step:
    name: str
    summary: str
    script: str
    # These steps are selected with this one, and must have passed.
    needs: tuple[str, ...] = ()
    # These steps must have ended, if they are selected.
    after: tuple[str, ...] = ()
    # Arguments for .ci/install.
    packages: tuple[str, ...] = ()
    load: int = 0
    # A step without a niceness stays on the terminal, where sudo can ask for a password.
    niceness: int | None = 0


@dataclass
class Run:
    step: Step
    log: Path
    pid: int = 0
    result: str = ""
    began: float = 0
    wall_seconds: float = 0
    cpu_seconds: float = 0
    bytes_shown: int = 0

    @property
    def is_running(self) -> bool:
        return bool(self.pid and not self.result)

    def start(self) -> None:
        priority = "terminal" if self.step.niceness is None else str(self.step.niceness)
        command = [sys.executable, "-B", str(Path(__file__).with_name("supervise.py")), priority, self.step.script]
        with open(os.devnull) as nothing, self.log.open("ab") as log:
            streams = [(os.POSIX_SPAWN_DUP2, file.fileno(), number) for number, file in enumerate((nothing, log, log))]
            self.began, self.pid = time.monotonic(), os.posix_spawn(sys.executable, command, os.environ, file_actions=streams)

    def poll(self, failure: str) -> None:
        pid, status, usage = os.wait4(self.pid, os.WNOHANG)
        if pid:
            self.result = failure if status else PASSED
            self.wall_seconds, self.cpu_seconds = time.monotonic() - self.began, usage.ru_utime + usage.ru_stime

    def show_new_output(self) -> None:
        with self.log.open("rb") as log:
            log.seek(self.bytes_shown)
            self.bytes_shown += sys.stdout.buffer.write(log.read())
        sys.stdout.buffer.flush()


def with_needs(steps: Sequence[Step], names: Sequence[str]) -> list[Step]:
    """The named steps and all that they need. A step must stand after those that it needs."""
    wanted = set(names)
    for step in reversed(steps):
        if step.name in wanted:
            wanted.update(step.needs)
    return [step for step in steps if step.name in wanted]


class Gate:
    def __init__(self, steps: Sequence[Step]) -> None:
        self.logs = Path(tempfile.mkdtemp(prefix="regent-gate-"))
        self.runs = {step.name: Run(step, self.logs / f"{step.name}.log") for step in steps}
        self.began, self.stop_signal = time.monotonic(), 0
        self.unshown: list[Run] = []
        self.followed: Run | None = None

    def running(self) -> list[Run]:
        return [run for run in self.runs.values() if run.is_running]

    def start_ready_steps(self) -> None:
        for run in self.runs.values():
            step = run.step
            if run.pid or run.result:
                continue
            if self.stop_signal or any(self.runs[name].result not in ("", PASSED) for name in step.needs):
                run.result = NOT_RUN
            elif all(self.runs[name].result for name in step.needs + step.after if name in self.runs):
                if step.load + sum(other.step.load for other in self.running()) <= CAPACITY:
                    run.start()
                    self.unshown.append(run)

    def show_output(self) -> None:
        """Follows one step at a time, so that the output of each stays in one piece."""
        while self.unshown:
            if not self.followed:
                self.followed = min(self.unshown, key=lambda run: (run.is_running, run.step.niceness or 0))
                print(f"\n== {self.followed.step.name}: {self.followed.step.summary}", flush=True)
            self.followed.show_new_output()
            if self.followed.is_running:
                return
            print(f"== {self.followed.step.name}: {self.followed.result}", flush=True)
            self.unshown.remove(self.followed)
            self.followed = None

    def stop(self, number: int, _frame: object) -> None:
        self.stop_signal = number

    def run(self) -> int:
        """Runs the steps, prints the report, and returns the exit code."""
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self.stop)
        while not all(run.result for run in self.runs.values()):
            time.sleep(0.1)
            for run in self.running():
                if self.stop_signal:
                    os.kill(run.pid, signal.SIGTERM)
                run.poll(INTERRUPTED if self.stop_signal else FAILED)
            self.start_ready_steps()
            self.show_output()
        self.print_table()
        if not (left := [name for name, run in self.runs.items() if run.result != PASSED]):
            shutil.rmtree(self.logs)
            return 0
        print(f"\nThe output of each step is in {self.logs}. To repeat the steps that did not pass, run:\n.ci/run {' '.join(left)}")
        return 128 + self.stop_signal if self.stop_signal else 1

    def print_table(self) -> None:
        def row(name: str, result: str, *cells: str) -> None:
            print(f"{name:<20}{result:<12}{''.join(f'{cell:>9}' for cell in cells)}".rstrip())

        print()
        row("step", "result", "start", "wall", "CPU")
        for name, run in self.runs.items():
            times = (run.began - self.began, run.wall_seconds, run.cpu_seconds) if run.pid else ()
            row(name, run.result, *(f"{seconds:.0f} s" for seconds in times))
        row("total", "", "", f"{time.monotonic() - self.began:.0f} s", f"{sum(run.cpu_seconds for run in self.runs.values()):.0f} s")
