"""Builds the manual's Go programs as a user would, and runs them."""

import json
import re
import shutil
import subprocess
import urllib.request
from pathlib import Path

import documented
import environment
import go_client
import packages
import pages
from case import Case, expect, wait_until
from ledger import psql
from ports import free_port

README, GUIDE = "clients/go/README.md", "docs/guides/telemetry.md"
TELEMETRY = packages.ROOT / "examples/telemetry/main.go"
ADDRESS = "git.example/regent.git"


def blocks(page: str, language: str) -> list[str]:
    return [text for _, info, text in pages.blocks(page) if info.split()[:1] == [language]]


def install_commands(source: str) -> list[list[str]]:
    """The arguments of the README's commands, with the repository's address or the clone in place of its placeholder."""
    lines = next(text for text in blocks(README, "sh") if "ADDRESS" in text).splitlines()
    return [line.partition("#")[0].replace("ADDRESS/clients/go@main", source).split()[1:] for line in lines]


def outside_program(page: str, from_git: bool) -> Path:
    """Builds the page's first Go program in a new module."""
    home = environment.home_of("go-module", [page])
    repository, module = home / "repository", home / "mail"
    # Git may reach only the local repository, and a stale copy in the module cache must not stand in for it.
    settings = {"protocol.allow": "never", "protocol.file.allow": "always"}
    settings[f"url.file://{repository}.insteadOf"] = "https://git.example/regent"
    variables = {"GOPRIVATE": "git.example", "GOMODCACHE": str(home / "modules"), "GIT_CONFIG_COUNT": str(len(settings))}
    for number, (key, value) in enumerate(settings.items()):
        variables |= {f"GIT_CONFIG_KEY_{number}": key, f"GIT_CONFIG_VALUE_{number}": value}
    go_client.go("clean", "-modcache", cwd=home, **variables)
    for folder in (repository, module):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
    if from_git:
        packages.copy("clients/go", repository / "clients/go")
        for command in ("init -b main", "add .", "-c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit -m Test"):
            packages.call("git", *command.split(), cwd=repository)
    (module / "main.go").write_text(blocks(page, "go")[0])
    go_client.check_format(module / "main.go")
    source = f"{ADDRESS}/clients/go@main" if from_git else str(packages.ROOT / "clients/go")
    for arguments in (*install_commands(source), ["vet"], ["build", "-o", "program"]):
        go_client.go(*arguments, cwd=module, **variables)
    return module / "program"


def guide_program() -> Path:
    """The guide's blocks must be parts of its program. The README's other blocks are compiled with pgx 4, and their test is run."""
    folder = go_client.workspace() / "src/manual"
    fragments = "\n".join(blocks(README, "go")[1:])
    expect("blocks that the program lacks", [text for text in blocks(GUIDE, "go") if text not in TELEMETRY.read_text()], [])
    for name, text in (("telemetry", TELEMETRY.read_text()), ("fragments", f"{FRAGMENTS_SETUP}\n{fragments}")):
        (folder / name).mkdir(parents=True, exist_ok=True)
        (folder / name / ("main_test.go" if name == "fragments" else "main.go")).write_text(text)
    (folder / "go.mod").write_text(re.sub("module .*", "module manual", (packages.ROOT / "clients/go/go.mod").read_text()))
    go_client.use_current_defaults(folder / "telemetry", "main")
    go_client.check_format(folder / "telemetry")
    go_client.go_with_drivers("vet", "./...", package="manual")
    go_client.go_with_drivers("test", package="manual/fragments")
    go_client.go_with_drivers("build", "-o", "program", package="manual/telemetry")
    return folder / "telemetry/program"


FRAGMENTS_SETUP = """package fragments

import (
    "context"
    "testing"
    "github.com/jackc/pgx/v4"
    "regent.example/regent"
    "regent.example/regent/regenttest"
)

type Mail struct{ To string }
type Order struct{ Customer string }

var (
    pool *pgx.Conn
    mail *regent.Queue[Mail]
)
"""


def readme(case: Case, program: Path) -> None:
    documented.program(case, [program])


def telemetry(case: Case, program: Path) -> None:
    psql(case, blocks(GUIDE, "sql")[0])
    address = f"127.0.0.1:{free_port()}"

    def start() -> subprocess.Popen[bytes]:
        return case.spawn(["env", f"DATABASE_URL={case.site.database}?sslmode=disable", f"LISTEN={address}", program])

    def accepts(device: str, sequence: int) -> bool:
        body = json.dumps({"device": device, "seq": sequence, "wattHours": sequence}).encode()
        try:
            return bool(urllib.request.urlopen(f"http://{address}/readings", body, timeout=60).status == 204)
        except OSError:
            return False

    def send(sequences: range) -> None:
        for reading in ((device, sequence) for sequence in sequences for device in "ab"):
            wait_until("the gateway", lambda reading=reading: accepts(*reading))

    def archived() -> set[tuple[str, int]]:
        lines = (line for file in case.folder.glob("readings/*.jsonl") for line in file.read_text().splitlines())
        return {(one["device"], one["seq"]) for one in map(json.loads, lines)}

    process = start()
    send(range(1, 11))
    case.stop(process)
    process = start()
    send(range(6, 21))
    wait_until("the files", lambda: len(archived()) == 40)
    state = "SELECT id, last_seq, watt_hours FROM devices ORDER BY id"
    wait_until("the last readings", lambda: [row[1] for row in psql(case, state)] == ["20", "20"])
    case.stop(process)
    expect("the devices", psql(case, state), [["a", "20", "210"], ["b", "20", "210"]])
