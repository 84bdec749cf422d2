"""Child processes with logs in a temporary directory, and HTTP requests to them on loopback."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "load-tests"))

from programs import StartError, start_broker  # type: ignore[import-not-found]  # noqa: E402

Process = subprocess.Popen[bytes]
# The caller's own settings for these programs must not redirect the children to another database or broker.
FOREIGN_SETTINGS = ("PG", "DATABASE_URL", "PATRONI_", "ETCD_", "REGENT_", "QUEEN_", "JWT_", "FILE_BUFFER_", "CELL")
# In a session of its own, a child does not receive Ctrl-C, so the children can be stopped in order.
# It receives SIGTERM when the thread that started it ends, even by SIGKILL.
CHILD_WRAPPER = ("setsid", "setpriv", "--pdeathsig", "TERM")
WAIT_SECONDS = 180


class Failure(Exception):
    """An error that is reported as a message, without a traceback."""


def request(port: int, method: str, path: str, body: object = None, headers: Mapping[str, str] | None = None,
            timeout: float = 60) -> tuple[int, Any]:
    """Returns the status and the body, which is decoded if it is JSON. The status is 0 if there was no response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    try:
        return exchange(connection, method, path, body, headers)
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)
    finally:
        connection.close()


def exchange(connection: http.client.HTTPConnection, method: str, path: str, body: object = None,
             headers: Mapping[str, str] | None = None) -> tuple[int, Any]:
    connection.request(method, path, None if body is None else json.dumps(body), dict(headers or {}))
    response = connection.getresponse()
    text = response.read().decode(errors="replace")
    return response.status, json.loads(text) if text.startswith(("{", "[")) else text


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def environment(variables: Mapping[str, object]) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(FOREIGN_SETTINGS)}
    inherited["PATH"] = os.environ.get("PATH", os.defpath) + ":/usr/sbin"
    return inherited | {name: str(value) for name, value in variables.items()}


def process_tree(pid: int) -> list[int]:
    """A process and all its descendants."""
    found = [pid]
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in children.read_text().split():
                found += process_tree(int(child))
    return found


def stop(processes: Sequence[Process]) -> None:
    for process in processes:
        process.terminate()
    for process in processes:
        try:
            process.wait(30)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


class Processes:
    """The running children, by name. Each writes to NAME.log in the directory. Only the main thread may start them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.running: dict[str, Process] = {}

    def start(self, name: str, command: Sequence[object], variables: Mapping[str, object], as_postgres: bool = False) -> None:
        account = ["--reuid=postgres", "--regid=postgres", "--init-groups"] if as_postgres and os.geteuid() == 0 else []
        with (self.directory / f"{name}.log").open("ab") as log:
            self.running[name] = subprocess.Popen([*CHILD_WRAPPER, *account, *map(str, command)], env=environment(variables),
                                                  cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start_broker(self, name: str, binary: Path, port: int, flags: Sequence[str], variables: Mapping[str, object]) -> None:
        """Returns once the broker is healthy."""
        try:
            broker = start_broker(binary, self.directory / name, *flags, port=port, environment=environment(variables),
                                  wrapper=CHILD_WRAPPER, seconds=WAIT_SECONDS)
        except StartError as error:
            raise Failure(f"{name} did not start: {error}") from None
        self.running[name] = broker.process

    def kill(self, name: str) -> None:
        process = self.running.pop(name)
        process.kill()
        process.wait()

    def stop(self, *words: str) -> None:
        """Stops the children whose names contain one of the words."""
        names = [name for name in self.running if any(word in name for word in words)]
        stop([self.running.pop(name) for name in names])

    def wait_for(self, what: str, condition: Callable[[], object], seconds: float = WAIT_SECONDS) -> None:
        """Polls the condition. Fails early if a child has exited."""
        deadline = time.monotonic() + seconds
        while not condition():
            for name, process in self.running.items():
                if process.poll() is not None:
                    log = (self.directory / f"{name}.log").read_text(errors="replace")
                    raise Failure(f"{name} exited with code {process.returncode} while waiting for {what}:\n{log[-1500:]}")
            if time.monotonic() > deadline:
                raise Failure(f"waited {seconds:.0f} s in vain for {what}")
            time.sleep(0.1)


@contextlib.contextmanager
def temporary_processes() -> Iterator[Processes]:
    """Stops all children and deletes their data at the end. After an error, the logs are kept."""
    def interrupt(_number: int, _frame: object) -> None:
        # `make` passes on a signal that this process has already received, and the second one must not cut the shutdown short.
        for number in stop_signals:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    stop_signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    for number in stop_signals:
        signal.signal(number, interrupt)
    processes = Processes(Path(tempfile.mkdtemp(prefix="regent-cells-")))
    processes.directory.chmod(0o755)  # When this runs as root, PostgreSQL runs as another user.
    keep_logs = False
    try:
        yield processes
    except Exception:
        keep_logs = True
        raise
    finally:
        # Each program stops before the one that it depends on.
        processes.stop("haproxy", "broker")
        processes.stop("patroni")
        processes.stop("")
        for path in [path for path in processes.directory.iterdir() if path.is_dir()] if keep_logs else [processes.directory]:
            shutil.rmtree(path, ignore_errors=True)
        if keep_logs:
            print(f"The logs are in {processes.directory}", file=sys.stderr)
