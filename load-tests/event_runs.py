"""Measures one application of load-tests/events at each rate.

The application reads one command per line, and responds to each with one line of JSON. It exits if a push fails.

    prepare            Pushes one event for each device, and drains.
    run RATE SECONDS   Pushes RATE events per second, or at full load for 0, and drains. Returns `handled`, and `seconds` with the drain.
    delays             Returns `p50_ms` and `p99_ms` of the last run, from the call of the push to the start of the handler.

To drain, it stops pushing, and exits unless every event is confirmed and handled within a minute.
"""

import json
import os
import select
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from programs import Process, stop

# None is full load. It comes last, because its vacuum and compaction would count against a later rate.
RATES = (2000, 300, None)
RESPONSE_SECONDS = 120
Figures = dict[str, float]


class RunError(RuntimeError):
    """The application has failed, so the run has no figures."""


def cpu_seconds(roots: Sequence[int]) -> float:
    """The CPU time of these processes and of all their descendants, including those that have ended."""
    parents, ended_children_ticks = {}, {}
    for path in Path("/proc").glob("[0-9]*"):
        try:
            fields = (path / "stat").read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        parents[int(path.name)], ended_children_ticks[int(path.name)] = int(fields[1]), int(fields[13]) + int(fields[14])
    family = set(roots)
    while children := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= children
    seconds = 0.0
    for pid in family & parents.keys():
        try:
            # The clock of clock_getcpuclockid(3). The ticks of /proc are too coarse for the many idle processes of PostgreSQL.
            seconds += time.clock_gettime(~pid << 3 | 2) + ended_children_ticks[pid] / os.sysconf("SC_CLK_TCK")
        except OSError:
            continue
    return seconds


def ask(application: Process, command: str, load_seconds: float = 0) -> Figures:
    assert application.stdin and application.stdout
    try:
        application.stdin.write(f"{command}\n".encode())
    except BrokenPipeError:
        raise RunError(f"the application exited before `{command}`") from None
    if not select.select([application.stdout], [], [], load_seconds + RESPONSE_SECONDS)[0]:
        raise RunError(f"the application did not respond to `{command}` in time")
    if not (line := application.stdout.readline()):
        raise RunError(f"the application exited during `{command}`")
    return dict(json.loads(line))


def measure_rate(application: Process, server_pids: Sequence[int], rate: int | None, warmup: float, duration: float) -> Figures:
    # A measurement begins and ends without a backlog. A saturated broker can deliver in bursts that are seconds apart, so a window
    # in the middle of the load would count the cost of pushes whose events it does not count.
    ask(application, f"run {rate or 0} {warmup}", warmup)
    own_before, server_before = cpu_seconds([application.pid]), cpu_seconds(server_pids)
    window = ask(application, f"run {rate or 0} {duration}", duration)
    own, server = cpu_seconds([application.pid]) - own_before, cpu_seconds(server_pids) - server_before
    if not (handled := window["handled"]):
        raise RunError(f"no event was handled in {duration} s")
    costs = {"cpu_us": (own + server) * 1e6 / handled, "application_cpu_us": own * 1e6 / handled}
    return {"rate": handled / window["seconds"], **costs, **ask(application, "delays")}


def measure(command: Sequence[str], server_pids: Sequence[int], warmup: float, duration: float) -> dict[int | None, Figures]:
    """Runs the application, and returns its figures by offered rate."""
    with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as application:
        try:
            ask(application, "prepare")
            return {rate: measure_rate(application, server_pids, rate, warmup, duration) for rate in RATES}
        finally:
            stop(application, signal.SIGKILL)
