"""Moves of a tenant under load, with and without a process that is killed on the way."""

import contextlib
import dataclasses
import queue
import subprocess
import threading
import time

from stand import Failure, call, expect  # isort: skip
from cluster import Cell, Cluster
from faults import Failover
from ledger import Span
from load import QUEUE, Load, Observations
from processes import request

PHASES = ("copy", "hold", "verify", "switch", "clean up")
COMMITTED_PHASES = PHASES[3:]
PUSH_FROM_SQL = "SELECT queen.push('from-sql', 'p', '1')"
VICTIMS = ("mover", "source primary", "source broker", "target primary", "target broker")
HOLD_SECONDS_MAX = 5
MOVE_SECONDS_MAX = 300


@dataclasses.dataclass(frozen=True)
class Case:
    victim: str | None = None
    phase: str = "copy"
    is_aborted: bool = False

    def __str__(self) -> str:
        return f"{self.victim} killed in {self.phase}{', then --abort' if self.is_aborted else ''}" if self.victim else "move"


# Every victim in every phase. In this order, cases that can share a move follow each other, and a killed primary has time to rejoin.
KILLS = [Case(VICTIMS[(first + step) % len(VICTIMS)], phase)
         for first in range(len(VICTIMS)) for step, phase in enumerate(("copy", "hold", "switch", "verify", "clean up"))]
ABORTS = [Case("mover", "copy", True), Case("mover", "hold", True), Case("target primary", "copy", True)]


class Mover:
    """One run of `regent move`."""

    def __init__(self, cluster: Cluster, arguments: list[str]) -> None:
        self.process = subprocess.Popen([cluster.command, "move", "--yes", *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                        stderr=subprocess.STDOUT, text=True)
        self.log = cluster.processes.directory / "mover.log"
        self.last_line, self.phase = "", ""
        self.began: dict[str, float] = {}
        self.phases: queue.Queue[str | None] = queue.Queue()
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self) -> None:
        with self.log.open("a", buffering=1) as log:
            log.write(f"\n$ {' '.join(map(str, self.process.args))}\n")
            for line in self.process.stdout:
                self.last_line = line.strip()
                if (phase := line.split(":")[0]) in PHASES:
                    self.phase = phase
                    self.began.setdefault(phase, time.monotonic())
                    self.phases.put(phase)
                log.write(f"{time.strftime('%T')} {line}")
        self.phases.put(None)

    def reach(self, phase: str, seconds: float = MOVE_SECONDS_MAX) -> bool:
        deadline = time.monotonic() + seconds
        with contextlib.suppress(queue.Empty):
            while reached := self.phases.get(timeout=max(0, deadline - time.monotonic())):
                if reached == phase:
                    return True
        return False

    def wait(self) -> int:
        try:
            return self.process.wait(MOVE_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            raise Failure(f"regent move did not end within {MOVE_SECONDS_MAX} s: {self.last_line}") from None
        finally:
            self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self.reader.join()


@dataclasses.dataclass
class Move:
    """The course of one case."""

    case: Case
    source: Cell
    target: Cell
    failover: Failover | None = None
    movers: list[Mover] = dataclasses.field(default_factory=list)
    began: float = 0
    killed_at: float = 0
    is_moved: bool = True
    notes: list[str] = dataclasses.field(default_factory=list)
    problems: list[str] = dataclasses.field(default_factory=list)

    @property
    def struck(self) -> Cell | None:
        return {"source": self.source, "target": self.target}.get((self.case.victim or "").partition(" ")[0])


def describe(seen: Observations) -> str:
    errors = ", ".join(f"{count} x {error}" for error, count in sorted(seen.errors.items())) or "no errors"
    return f"{seen.messages} pushed, {seen.duplicates} delivered twice, slowest push {seen.slowest_push:.1f} s ({errors})"


class Moves:
    """The tenant that moves, and one bystander in each cell."""

    def __init__(self, cluster: Cluster, tenant: Load, bystanders: dict[Cell, Load], shares_moves: bool) -> None:
        self.cluster, self.tenant, self.bystanders, self.shares_moves = cluster, tenant, bystanders, shares_moves
        self.copy_seconds = 0.0
        self.kills = 0
        script = f"CREATE ROLE application LOGIN PASSWORD '{cluster.password}'; CALL queen.grant_push('application', '{tenant.tenant}');"
        for cell in cluster.cells:
            expect("the errors of creating a role", cell.sql(script).stderr, "")

    def cells(self) -> tuple[Cell, Cell]:
        """The cell to which HAProxy routes the tenant, and the other one."""
        first, second = self.cluster.cells
        route = self.cluster.proxy.command(f"get map {self.cluster.proxy.map} {self.tenant.tenant}")
        return (second, first) if f'value="{second.name}"' in route else (first, second)

    def start(self, move: Move, *flags: str) -> Mover:
        move.began = move.began or time.monotonic()
        arguments = ["--tenant", self.tenant.tenant, "--context", move.source.name, "--to", move.target.name, *flags]
        move.movers.append(Mover(self.cluster, arguments))
        return move.movers[-1]

    def run(self, case: Case) -> tuple[str, list[str]]:
        """Returns a description of what happened, and the violations."""
        move = Move(case, *self.cells())
        if case.victim and case.victim.endswith("primary"):
            move.failover = Failover(move.struck)
        self.cluster.wait_for_brokers()
        try:
            self.drive(move)
        finally:
            for mover in move.movers:
                mover.kill()
        return self.judge(move)

    def drive(self, move: Move) -> None:
        case, mover = move.case, self.start(move)
        if case.victim:
            self.strike(move, mover)
            if mover.phase != case.phase:
                move.notes.append(f"the mover had reached {mover.phase}")
        is_committed = mover.phase in COMMITTED_PHASES
        if case.is_aborted:
            mover.kill()
            # Past its commit point, a move can only be finished.
            move.is_moved = mover.phase in COMMITTED_PHASES
            if move.is_moved:
                move.problems.append("the mover was killed too late to take the move back")
        elif case.victim and not is_committed:
            if case.victim == "mover":
                self.wait_for_expiry()
            # A mover that survives the fault begins to copy again.
            if self.shares_moves and (case.victim == "mover" or mover.reach("copy")):
                move.is_moved = False
                move.notes.append("left for the next case to finish")
                return
        if mover.wait() and case.victim:
            mover = self.start(move, *([] if move.is_moved else ["--abort"]))
            move.notes.append("run again")
        if code := mover.wait():
            move.problems.append(f"regent move exited with code {code}: {mover.last_line}")

    def judge(self, move: Move) -> tuple[str, list[str]]:
        ended, struck, problems = time.monotonic(), move.struck, move.problems
        outage = move.failover.outage() if move.failover else None
        holding_from = min(mover.began.get("hold", ended) for mover in move.movers)
        if not move.case.victim:
            self.copy_seconds = holding_from - move.began
        disturbed = (min(holding_from, move.killed_at) if struck else holding_from, max(ended, outage[1] if outage else 0))
        seen = self.tenant.settle(disturbed)
        hold = max((end - start for start, end in seen.holds), default=0)
        if outage:
            move.notes.append(f"that database was down for {outage[1] - outage[0]:.1f} s")
        problems += seen.violations + self.check_bystanders(struck, disturbed)
        if hold > HOLD_SECONDS_MAX or not struck and seen.slowest_push > HOLD_SECONDS_MAX:
            problems.append(f"writes were held for more than {HOLD_SECONDS_MAX} s")
        if not struck and set(seen.errors) - {"429", "failed ack"}:
            problems.append("the clients saw other errors than 429 and rejected acks")
        try:
            self.check_home(move.target if move.is_moved else move.source)
            if move.is_moved:
                self.check_departure(move)
        except Failure as error:
            problems.append(str(error))
        summary = f"{move.source.name} to {move.target.name} in {ended - move.began:.1f} s, longest hold {hold:.1f} s"
        return "; ".join([summary, *move.notes, describe(seen)]), problems

    def strike(self, move: Move, mover: Mover) -> None:
        case, cell = move.case, move.struck
        if not mover.reach(case.phase):
            raise Failure(f"regent move did not reach {case.phase}: {mover.last_line}")
        if case.phase == "copy":
            time.sleep(self.copy_seconds / 4)  # By then, a part of the data is on the target.
        elif case.phase == "switch":
            self.wait_for_commit(move, mover)
        move.killed_at = time.monotonic()
        if move.failover:
            move.failover.kill()
        elif cell:
            self.kills += 1
            number = self.kills // 2 % 2 + 1
            self.cluster.processes.kill(f"{cell.name}-broker-{number}")
            cell.start_broker(number)
        else:
            mover.kill()

    def wait_for_commit(self, move: Move, mover: Mover) -> None:
        """The mover prints `switch:` before the source commits. A fault before the commit would only repeat the case of `verify`."""
        path = f"/api/v1/system/tenants/{self.tenant.tenant}/state"
        while mover.phase == "switch" and mover.process.poll() is None:
            if (call(move.source.port, path, {})["state"] or {}).get("name") in ("switching", "moved"):
                return

    def wait_for_expiry(self) -> None:
        """Before the commit point, the hold of a dead mover must end by itself. If it does not, the measured hold is too long."""
        now = time.monotonic()
        with contextlib.suppress(Failure):
            self.cluster.processes.wait_for("writes", lambda: self.tenant.is_writing_since(now), HOLD_SECONDS_MAX + 1)

    def check_bystanders(self, struck: Cell | None, disturbed: Span) -> list[str]:
        problems = []
        for cell, load in self.bystanders.items():
            seen = load.settle(disturbed if cell is struck else None)
            problems += [f"another tenant of {cell.name}: {violation}" for violation in seen.violations]
            if seen.errors and cell is not struck:
                problems.append(f"another tenant of {cell.name} saw errors: {describe(seen)}")
        return problems

    def check_home(self, home: Cell) -> None:
        """The tenant works in this cell, with its deduplication state."""
        tenant = self.tenant
        expect("the route", self.cells()[0].name, home.name)
        expect("repeated pushes", tenant.push_plainly([(tenant.partitions - 1, 0), tenant.latest_push]), {"duplicate"})
        expect(f"the errors of a push from SQL in {home.name}", home.sql(PUSH_FROM_SQL, "application").stderr, "")

    def check_departure(self, move: Move) -> None:
        """The source refuses the tenant, and a restarted HAProxy would route it to the target."""
        tenant, home, other = self.tenant, move.target, move.source
        expect("the map file has the route", f"{tenant.tenant} {home.name}" in self.cluster.proxy.map.read_text().splitlines(), True)
        self.cluster.wait_for_brokers()
        for number in (1, 2):
            body = {"items": [{"queue": QUEUE, "payload": "stale"}]}
            expect("a push by the stale route", request(other.broker_port(number), "POST", "/api/v1/push", body, tenant.headers)[0], 421)
        refusal = other.sql(f"\\set VERBOSITY sqlstate\n{PUSH_FROM_SQL}", "application").stderr
        expect(f"the SQLSTATE of a push from SQL in {other.name}", refusal.split()[-1:], ["RG421"])

    def fail_over(self, cell: Cell) -> tuple[str, list[str]]:
        """A failover without a move."""
        failover = Failover(cell)
        failover.kill()
        outage = failover.outage()
        other = next(each for each in self.cluster.cells if each is not cell)
        seen, struck = self.bystanders[other].settle(), self.bystanders[cell].settle(outage)
        problems = seen.violations + struck.violations + self.tenant.settle(outage).violations
        if seen.errors:
            problems.append(f"the tenant in {other.name} saw errors")
        return f"down for {outage[1] - outage[0]:.1f} s; in {other.name}: {describe(seen)}; in {cell.name}: {describe(struck)}", problems
