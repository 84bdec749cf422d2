"""Runs a broker or another program for the duration of a `with` block."""

import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# A broker stops its embedded PostgreSQL before it exits, and the final checkpoint of a large database takes a while.
STOP_SECONDS = 300
KILL_SECONDS = 30


@dataclass(frozen=True)
class Broker:
    pid: int
    address: str


@contextmanager
def started(
    command: list[str], log: Path, ready: str, seconds: float, stop: signal.Signals
) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Starts a program, and yields it with the first text in its log that matches `ready`. Waits at most `seconds` for that text."""
    # Without a handler, SIGTERM would end this script and leave the program running.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, stdin=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + seconds
        while not (found := re.search(ready, log.read_text())):
            if process.poll() is not None or time.monotonic() > deadline:
                cause = f"was not ready after {seconds} s" if process.returncode is None else f"exited with {process.returncode}"
                raise SystemExit(f"{command[0]} {cause}:\n{log.read_text()[-2000:]}")
            time.sleep(0.1)
        yield process, found[0]
    finally:
        process.send_signal(stop)
        # A paused program acts on the signal only when it continues.
        process.send_signal(signal.SIGCONT)
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            # Raising here would hide the error that ended the block.
            print(f"{command[0]} has not stopped after {STOP_SECONDS} s, and is killed", file=sys.stderr)
        finally:
            process.kill()
            try:
                process.wait(KILL_SECONDS)
            except subprocess.TimeoutExpired:
                # A process that waits for a hung disk survives SIGKILL.
                print(f"{command[0]} (pid {process.pid}) is still running after SIGKILL", file=sys.stderr)


@contextmanager
def running_broker(binary: str, data: Path) -> Iterator[Broker]:
    """Starts a broker with an embedded database in `data`, on a free port."""
    command = [binary, "--port", "0", "--data-dir", str(data), "--log-level", "warn"]
    with started(command, data.with_suffix(".log"), r"(?<=http://)[0-9.]+:[0-9]+", 120, signal.SIGTERM) as (process, address):
        yield Broker(process.pid, address)
