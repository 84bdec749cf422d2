"""Starts and stops brokers and other programs, for the scripts that test, measure and train the broker."""

import http.client
import os
import re
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

# A broker that runs under Valgrind, or creates its database on a busy machine, needs minutes.
START_SECONDS = 300
# A broker stops its embedded PostgreSQL before it exits, and the final checkpoint of a large database takes a while.
STOP_SECONDS = 300
KILL_SECONDS = 30
DATABASE_SETTING = re.compile(r"(REGENT_)?(DATABASE_URL|PG_(HOST|PORT|USER|PASSWORD|DATABASE|DB))")

Process = subprocess.Popen[bytes]
Environment = Mapping[str, str]


class StartError(RuntimeError):
    """A program exited, or was not ready in time. It no longer runs."""


@dataclass(frozen=True)
class Broker:
    process: Process
    url: str
    data: Path

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def address(self) -> str:
        return self.url.partition("://")[2]

    def database_url(self) -> str:
        """The URL of its embedded database."""
        password = (self.data / "postgres.password").read_text().strip()
        port = (self.data / "postgres/postmaster.pid").read_text().splitlines()[3]
        return f"postgres://regent:{password}@127.0.0.1:{port}/regent"


def inherited_environment() -> dict[str, str]:
    """The caller's variables, except those that would lead a broker to the caller's own database."""
    return {name: value for name, value in os.environ.items() if not DATABASE_SETTING.fullmatch(name)}


def start(
    command: Sequence[str | Path], log: Path, ready: str, seconds: float, environment: Environment | None = None,
    is_usable: Callable[[str], bool] = bool,
) -> tuple[Process, str]:
    """Starts a program that appends to `log`. Returns it with the first text in its output that matches `ready`, once that is usable."""
    with log.open("ab") as output:
        offset = output.tell()
        process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + seconds
        while True:
            text = log.read_bytes()[offset:].decode(errors="replace")
            if (found := re.search(ready, text)) and is_usable(found[0]):
                return process, found[0]
            if process.poll() is not None or time.monotonic() > deadline:
                cause = f"was not ready after {seconds} s" if process.returncode is None else f"exited with {process.returncode}"
                raise StartError(f"{command[0]} {cause}:\n{log.read_text(errors='replace')[-2000:]}")
            time.sleep(0.05)
    except BaseException:
        stop(process)
        raise


def stop(process: Process, how: signal.Signals = signal.SIGTERM) -> None:
    process.send_signal(how)
    # A paused program acts on the signal only when it continues.
    process.send_signal(signal.SIGCONT)
    try:
        process.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        # Raising here would hide the error that has led to the stop.
        print(f"process {process.pid} has not stopped after {STOP_SECONDS} s, and is killed", file=sys.stderr)
    finally:
        process.kill()
        try:
            process.wait(KILL_SECONDS)
        except subprocess.TimeoutExpired:
            # A process that waits for a hung disk survives SIGKILL.
            print(f"process {process.pid} is still running after SIGKILL", file=sys.stderr)


def is_healthy(url: str) -> bool:
    scheme, _, address = url.partition("://")
    connection = http.client.HTTPConnection(address, timeout=5)
    if scheme == "https":
        # The broker is our own child on the loopback interface, and has a self-signed certificate.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(address, timeout=5, context=context)
    with closing(connection):
        try:
            connection.request("GET", "/health")
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False


def start_broker(
    binary: str | Path, data: Path, *flags: str | Path, port: int = 0, environment: Environment | None = None, wrapper: Sequence[str] = (),
    seconds: float = START_SECONDS,
) -> Broker:
    """Starts a broker, by default on a free port and with an embedded database, and waits until it is healthy. Its log is `data`.log."""
    command = [*wrapper, binary, "--host", "127.0.0.1", "--port", str(port), "--data-dir", data, *flags]
    variables = inherited_environment() if environment is None else environment
    process, url = start(command, data.with_suffix(".log"), r"(?<=regent serves on )\S+(?=\n)", seconds, variables, is_healthy)
    return Broker(process, url, data)


def broker_template(binary: str | Path) -> str:
    """The value of `--broker-cmd`, for the scenarios of regent-load that start their own brokers."""
    return f"{binary} --port {{port}} --data-dir {{dir}} --log-level warn"


@contextmanager
def exit_on_failure() -> Iterator[None]:
    """Turns a failed start, and any later SIGTERM, into SystemExit. Without a handler, SIGTERM would leave the programs running."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    except StartError as error:
        raise SystemExit(str(error)) from None


@contextmanager
def started(
    command: Sequence[str | Path], log: Path, ready: str, seconds: float, how: signal.Signals = signal.SIGTERM
) -> Iterator[tuple[Process, str]]:
    """Runs a program for the duration of a `with` block."""
    with exit_on_failure():
        process, found = start(command, log, ready, seconds)
    try:
        yield process, found
    finally:
        stop(process, how)


@contextmanager
def running_broker(binary: str | Path, data: Path, *flags: str | Path, environment: Environment | None = None) -> Iterator[Broker]:
    """Runs a broker that logs only warnings, for the duration of a `with` block."""
    with exit_on_failure():
        broker = start_broker(binary, data, "--log-level", "warn", *flags, environment=environment)
    try:
        yield broker
    finally:
        stop(broker.process)
