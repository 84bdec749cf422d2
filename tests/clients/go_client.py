"""Finds or installs Go, and builds programs against the Go client outside the checkout. Everything stays in the cache folder."""

import fcntl
import functools
import os
import re
import shutil
import subprocess
from pathlib import Path

import environment
import packages
from case import Client

ROOT: Path = environment.ROOT
MODULE = "regent.example/regent"
NEEDED = (ROOT / "clients/go/go.mod").read_text().split()[-1]
# With the race detector in every command, the standard library is compiled only once.
SETTINGS = {"GOFLAGS": "-race -buildvcs=false", "CGO_ENABLED": "1", "CC": "cc", "GOTOOLCHAIN": "local", "GOPROXY": "off", "GOWORK": "off"}
# No module proxy is needed, because Debian has the database drivers as source packages.
DEBIAN_SOURCES = "/usr/share/gocode"
DRIVERS = (
    f"{DEBIAN_SOURCES}/src/github.com/jackc/pgx/v4:golang-github-jackc-pgx-v4-dev",
    f"{DEBIAN_SOURCES}/src/github.com/lib/pq:golang-github-lib-pq-dev",
)
# The other brokers' clients in load-tests/events, with their Debian packages.
PEER_CLIENTS = {
    "github.com/nats-io/nats.go": "golang-github-nats-io-go-nats-dev",
    "github.com/rabbitmq/amqp091-go": "golang-github-rabbitmq-amqp091-go-dev",
}
# The features that the client leaves out, and the shared scenarios that are about them.
LACKS = {
    "namespaces": "priorities bulk_share bulk_share_of_batches bulk_share_of_one_slot bulk_came_first namespace_leases",
    "whole partitions": "postponed_partition postponed_in_namespace postponed_in_batch many_postponed failed_pause dots_in_a_partition",
    "schedules": "ways_to_wait",
    "status": "job_status",
    "keys": "",
}


def version(text: str) -> tuple[int, ...]:
    found = re.search(r"\bgo ?(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()


@functools.cache
def toolchain() -> Path:
    """The program `go`. It is the one on the PATH if that is as new as go.mod asks. Otherwise micromamba installs it from conda-forge."""
    prefix = environment.cache_dir() / "go-toolchain"
    with open(f"{prefix}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for program in filter(None, map(shutil.which, ("go", prefix / "bin/go"))):
            reported = subprocess.run([program, "version"], env={**os.environ, "GOTOOLCHAIN": "local"}, capture_output=True, text=True)
            if version(reported.stdout) >= version(f"go{NEEDED}"):
                return Path(program)
        if not shutil.which("micromamba"):
            raise SystemExit(f"The Go client needs Go {NEEDED} or newer. Put it on the PATH, or install micromamba.")
        shutil.rmtree(prefix, ignore_errors=True)
        # This variant brings no C compiler. The race detector uses that of the system.
        channel = ("--override-channels", "--channel", "conda-forge")
        packages.call("micromamba", "create", "--yes", "--prefix", prefix, *channel, f"go-nocgo>={NEEDED}")
    return prefix / "bin/go"


def go(*arguments: object, cwd: Path, **variables: str) -> str:
    variables = os.environ | SETTINGS | variables
    command = [str(word) for word in (toolchain(), *arguments)]
    ran = subprocess.run(command, cwd=cwd, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if ran.returncode:
        raise SystemExit(f"{' '.join(command)} failed in {cwd}:\n{ran.stdout}")
    return ran.stdout


def use_current_defaults(folder: Path, package: str) -> None:
    """In a GOPATH, the standard library would behave as in Go 1.20."""
    name = "defaults.go" if package == "main" else "defaults_test.go"
    (folder / name).write_text(f"//go:debug default=go{NEEDED}\n\npackage {package}\n")


def go_with_drivers(*arguments: object, package: str) -> str:
    """Runs `go` in a package of the workspace, which can import Debian's sources."""
    return go(*arguments, cwd=workspace() / "src" / package, GO111MODULE="off", GOPATH=f"{workspace()}:{DEBIAN_SOURCES}")


@functools.cache
def workspace() -> Path:
    """A GOPATH with copies of the client and of the Go programs in tests/clients/go."""
    home = environment.home_of("client-go", [])
    packages.call(ROOT / ".ci/install", *DRIVERS)

    def copy() -> None:
        shutil.rmtree(home / "src", ignore_errors=True)
        packages.copy("clients/go", home / "src" / MODULE)
        packages.copy("tests/clients/go", home / "src/suite")
        use_current_defaults(home / "src/suite", "suite")
        use_current_defaults(home / "src/suite/driver", "main")

    packages.refresh(home, ["clients/go", "tests/clients/go", "tests/clients/go_client.py"], copy)
    return home


@functools.cache
def events_workspace() -> Path:
    """A GOPATH with copies of the client and of the Go program of load-tests/events."""
    home, program = environment.home_of("events-go", []), "load-tests/client-programs/events"
    packages.call(ROOT / ".ci/install", *(f"{DEBIAN_SOURCES}/src/{name}:{package}" for name, package in PEER_CLIENTS.items()))

    def copy() -> None:
        shutil.rmtree(home / "src", ignore_errors=True)
        packages.copy("clients/go", home / "src" / MODULE)
        packages.copy(program, home / "src/events")
        use_current_defaults(home / "src/events", "main")

    packages.refresh(home, ["clients/go", program, "tests/clients/go_client.py"], copy)
    return home


def go_in_events(*arguments: object, **variables: str) -> str:
    home = events_workspace()
    return go(*arguments, cwd=home / "src/events", GO111MODULE="off", GOPATH=f"{home}:{DEBIAN_SOURCES}", **variables)


@functools.cache
def client() -> Client:
    program = workspace() / "driver"
    go_with_drivers("build", "-o", program, package="suite/driver")
    command = ["env", "GORACE=halt_on_error=1 atexit_sleep_ms=0", program]
    return Client("Go", command, ("pq", "pgx", "pgx-simple"), tuple(LACKS), tuple(" ".join(LACKS.values()).split()))


def example() -> list[list[Path]]:
    """The commands of the example's producer and consumer."""
    home = environment.home_of("example-go", [])
    go("build", "-o", home, "./...", cwd=ROOT / "examples/go")
    return [[home / "producer"], [home / "consumer"]]


def check_format(*sources: Path) -> None:
    gofmt = Path(go("env", "GOROOT", cwd=ROOT).strip()) / "bin/gofmt"
    program = gofmt if gofmt.exists() else toolchain().with_name("gofmt")
    if difference := subprocess.run([program, "-d", *sources], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout:
        raise SystemExit(f"gofmt would change these files:\n{difference}")


def lint() -> None:
    check_format(*packages.files("*.go"))
    for module in ("clients/go", "examples/go"):
        go("vet", "./...", cwd=ROOT / module)
    go_with_drivers("vet", "./...", package="suite")
    go_in_events("vet")
