"""Kills a cell's processes with SIGKILL, and measures how long its database is unavailable."""

import concurrent.futures
import contextlib
import os
import signal
import time

from stand import Failure  # isort: skip
from cluster import Cell
from ledger import Span
from processes import process_tree, request

watchers = concurrent.futures.ThreadPoolExecutor()


def postmaster(cell: Cell, number: int) -> int:
    return int((cell.server_directory(number) / "data/postmaster.pid").read_text().split()[0])


class Failover:
    """Patroni keeps running, so it promotes the standby without waiting for its leader timeout, and later rewinds the old primary."""

    def __init__(self, cell: Cell) -> None:
        cell.processes.wait_for(f"a synchronous standby in {cell.name}", cell.is_replicating)
        self.cell, self.primary = cell, cell.server_in_role("primary")
        if self.primary is None:
            raise Failure(f"{cell.name} has lost its primary")
        self.postmaster = postmaster(cell, self.primary)

    def kill(self) -> None:
        for pid in process_tree(self.postmaster):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.watcher = watchers.submit(self.watch, time.monotonic())

    def watch(self, killed_at: float) -> Span:
        standby = self.cell.patroni_port(3 - self.primary)
        while request(standby, "GET", "/primary")[0] != 200 or not self.cell.is_healthy():
            if time.monotonic() > killed_at + 90:
                raise Failure(f"{self.cell.name} did not fail over to its standby")
            time.sleep(0.1)
        return killed_at, time.monotonic()

    def outage(self) -> Span:
        """From the kill until the standby is the primary and both brokers have reached it."""
        return self.watcher.result()
