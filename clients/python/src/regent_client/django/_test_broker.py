"""Runs the program `regent` on a test database."""

import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db.backends.base.base import BaseDatabaseWrapper

from .. import Regent

TIMEOUT_SECONDS = 120
# The other options of a connection belong to Django or its driver.
LIBPQ_OPTIONS = re.compile(r"service|passfile|target_session_attrs|ssl\w+")
# The broker's own settings, such as a DATABASE_URL or a JWT_SECRET, may be meant for production.
INHERITED = re.compile(r"PATH|HOME|TMPDIR|(DY)?LD_\w+|PG[A-Z]+")
# Parallel tests each have a broker, and share PostgreSQL's connections. The key lets a test use an encrypted queue.
BROKER_SETTINGS = {
    "REGENT_HOST": "127.0.0.1",
    "REGENT_PORT": "0",
    "REGENT_POOL_SIZE": "6",
    "REGENT_CLAIM_POOL_SIZE": "2",
    "REGENT_STOP_DELAY_MS": "0",
    "REGENT_DRAIN_MS_MAX": "0",
    "REGENT_ENCRYPTION_KEY": "7e57" * 16,
}
# With --parallel and --failfast, Django kills its test processes. A broker that outlived one would keep its database from being dropped.
# The shell becomes the broker, and its child ends the broker if standard input closes without a line.
UNTIL_PARENT_ENDS = 'exec 3<&0; (read -r line <&3 || kill $$) & exec "$@"'


def migrate(connection: BaseDatabaseWrapper, name: str | None = None) -> None:
    """`name` chooses a clone of the connection's database."""
    with tempfile.TemporaryDirectory(prefix="regent-test-") as folder:
        command, variables = [_binary(), "migrate"], _variables(connection, name)
        ran = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    if ran.returncode:
        raise RuntimeError(f"`regent migrate` failed on the test database:\n{ran.stdout}{ran.stderr}")


@contextmanager
def serve(connection: BaseDatabaseWrapper) -> Iterator[str]:
    """Yields the URL of a broker that is ready. Afterwards, the broker has ended."""
    command, variables = ["/bin/sh", "-c", UNTIL_PARENT_ENDS, "sh", _binary(), "serve"], _variables(connection) | BROKER_SETTINGS
    with tempfile.TemporaryDirectory(prefix="regent-test-") as folder, (log := Path(folder, "log")).open("w") as output:
        process = subprocess.Popen(command, cwd=folder, env=variables, stdin=subprocess.PIPE, stdout=output, stderr=output)
        try:
            yield _await_start(process, log)
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.communicate(b"\n", TIMEOUT_SECONDS)
            process.kill()
            process.wait()


def _await_start(process: subprocess.Popen[bytes], log: Path) -> str:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        if found := re.search(r"^regent serves on (\S+)\n", log.read_text(errors="replace"), re.MULTILINE):
            return found[1]
        time.sleep(0.02)
    raise RuntimeError(f"the test broker did not start:\n{log.read_text(errors='replace')}")


def empty(connection: BaseDatabaseWrapper, url: str) -> None:
    """Deletes all queues, and the messages that have not yet reached one."""
    # No route lists these rows. A message moves through the tables in this order, so none can slip past.
    with connection.cursor() as cursor:
        for table in ("staged_messages", "staged_timers", "timers"):
            cursor.execute(f"DELETE FROM queen.{table}")
    with Regent(url, token="") as regent:
        for queue in regent.request("GET", "/api/v1/resources/queues")["queues"]:
            regent.request("DELETE", f"/api/v1/resources/queues?{urlencode({'name': queue['name']})}")
    # A queue that one test has encrypted would otherwise be created encrypted in the next.
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM queen.deleted_queues")


def _binary() -> str:
    name = os.fspath(getattr(settings, "REGENT_BINARY", None) or "regent")
    if path := shutil.which(os.path.expanduser(name)):
        return os.path.abspath(path)
    raise ImproperlyConfigured(f"The tests need the program {name!r}. Put `regent` on the PATH, or set REGENT_BINARY in the settings.")


def _variables(connection: BaseDatabaseWrapper, name: str | None = None) -> dict[str, str]:
    if connection.vendor != "postgresql":
        raise ImproperlyConfigured(f"Regent needs PostgreSQL, but the database {connection.alias!r} is {connection.display_name}.")
    connection.ensure_connection()
    # The open connection knows what the settings leave to defaults, such as the directory of the socket.
    info, options = connection.connection.info, connection.settings_dict["OPTIONS"]
    if not info.dbname.startswith(("test_", connection.settings_dict["TEST"]["NAME"] or "test_")):
        raise ImproperlyConfigured(f"{info.dbname!r} is not a test database. Let Django's test runner or pytest-django create one first.")
    words = {key: value for key, value in options.items() if LIBPQ_OPTIONS.fullmatch(key)}
    words |= {"host": info.host, "port": info.port, "user": info.user, "password": info.password, "dbname": name or info.dbname}
    if role := options.get("assume_role"):
        words["options"] = "-c role=" + re.sub(r"([\\\s])", r"\\\1", role)
    escaped = {key: re.sub(r"(['\\])", r"\\\1", str(value)) for key, value in words.items() if value not in (None, "")}
    inherited = {key: value for key, value in os.environ.items() if INHERITED.fullmatch(key)}
    return inherited | {"DATABASE_URL": " ".join(f"{key}='{value}'" for key, value in escaped.items())}
