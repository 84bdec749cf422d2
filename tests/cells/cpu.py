"""CPU time per message with two cells against one. It counts the brokers, the primary and the standby of each cell that has load."""

import contextlib
import os
import re
import statistics
import subprocess
import time
import uuid
from pathlib import Path

from stand import Failure, call, say  # isort: skip
from cluster import MEMBERS, Cell, Cluster
from faults import postmaster
from processes import process_tree

RATIO_MAX = 1.1
WINDOW_SECONDS = 4
IDLE_SECONDS = 20


def cpu_seconds(cell: Cell) -> float:
    roots = [pid for number in MEMBERS for pid in (postmaster(cell, number), cell.processes.running[f"{cell.name}-broker-{number}"].pid)]
    ticks = 0
    for pid in (pid for root in roots for pid in process_tree(root)):
        with contextlib.suppress(OSError):
            # User and system time, of the process and of its children that have ended.
            ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def acked(cell: Cell) -> float:
    texts = (call(cell.broker_port(number), "/metrics/prometheus", {}) for number in MEMBERS)
    return sum(float(count) for text in texts for count in re.findall(r"^queen_process_ack_messages_total\S* (\S+)", text, re.MULTILINE))


def measure(cluster: Cluster, generator: Path, cells: list[Cell], rate: int) -> float:
    """Microseconds per message, while each of the cells receives `rate` messages per second through HAProxy."""
    runs = []
    warm = [acked(cell) + rate / 2 for cell in cells]
    for cell in cells:
        tenant = str(uuid.uuid4())
        cluster.proxy.command(f"add map {cluster.proxy.map} {tenant} {cell.name}")
        # With few partitions, all are created before the measurement begins, even at half the rate.
        command = [generator, "dense", "--url", f"http://127.0.0.1:{cluster.port}", "--tenant", tenant, "--rate", rate,
                   "--partitions", 16, "--warmup", 1, "--duration", WINDOW_SECONDS + 1]
        runs.append(subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
    try:
        cluster.processes.wait_for("the load", lambda: all(acked(cell) >= count for cell, count in zip(cells, warm, strict=True)), 60)
        messages, seconds = -sum(map(acked, cells)), -sum(map(cpu_seconds, cells))
        time.sleep(WINDOW_SECONDS)
        seconds, messages = seconds + sum(map(cpu_seconds, cells)), messages + sum(map(acked, cells))
        for run in runs:
            output = run.communicate(timeout=120)[0]
            if run.returncode:
                raise Failure(f"regent-load exited with code {run.returncode}: {output[-1000:]}")
    finally:
        for run in runs:
            run.kill()
    if messages < 0.8 * rate * len(cells) * WINDOW_SECONDS:
        raise Failure(f"this machine carried only {messages / WINDOW_SECONDS:.0f} of {rate * len(cells)} messages a second; lower --rate")
    return seconds / messages * 1e6


def idle_share(cells: list[Cell]) -> float:
    """The share of one core that a cell uses without load."""
    before = sum(map(cpu_seconds, cells))
    time.sleep(IDLE_SECONDS)
    return (sum(map(cpu_seconds, cells)) - before) / IDLE_SECONDS / len(cells)


def compare(cluster: Cluster, generator: Path, rate: int, rounds: int) -> tuple[str, list[str]]:
    figures: dict[str, list[float]] = {"one cell": [], "two cells, same load per cell": [], "two cells, same total load": []}
    for index in range(rounds):
        loads = [([cluster.cells[index % 2]], rate), (cluster.cells, rate), (cluster.cells, rate // 2)]
        setups = list(zip(figures, loads, strict=True))
        for name, (cells, each) in setups[index % 3:] + setups[:index % 3]:
            figures[name].append(measure(cluster, generator, cells, each))
        say(f"       round {index + 1}: " + "; ".join(f"{name}: {values[-1]:.1f} µs" for name, values in figures.items()))
    medians = {name: statistics.median(values) for name, values in figures.items()}
    ratios = {name: median / medians["one cell"] for name, median in medians.items()}
    summary = "; ".join(f"{name}: {medians[name]:.1f} µs ({ratio:.2f})" for name, ratio in ratios.items())
    summary += f"; an idle cell: {idle_share(cluster.cells):.1%} of a core"
    return summary, [f"{name}: more than {RATIO_MAX} times the CPU time of one cell" for name, ratio in ratios.items() if ratio > RATIO_MAX]
