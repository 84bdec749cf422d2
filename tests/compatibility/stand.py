"""A PostgreSQL server and a broker process in a temporary directory."""

import atexit
import functools
import glob
import importlib.util
import os
import pathlib
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
RELEASES = HERE / "releases"
sys.path.insert(0, str(ROOT / "load-tests"))

from local_site import LocalSite, free_port, request, wait_for  # noqa: E402

SETTINGS = {
    # The recorded databases and spools hold payloads that were encrypted with this key.
    "QUEEN_ENCRYPTION_KEY": "5e" * 32,
    # The first release has metrics only for queues that are named, and all releases only after these intervals.
    "REGENT_WATCHED_QUEUES": "orders",
    "METRICS_FLUSH_MS": "1000",
    "STATS_INTERVAL_MS": "1000",
}


def install_tools():
    """Installs the Debian packages that a fresh machine lacks."""
    subprocess.run([ROOT / ".ci/check-node"], check=True)
    needs = ["git", "/usr/share/gocode/src/github.com/lib/pq:golang-github-lib-pq-dev"]
    if not importlib.util.find_spec("ensurepip"):
        needs.append("python3-venv")
    if not os.environ.get("PG_BIN_DIR") and not glob.glob("/usr/lib/postgresql/*/bin/postgres"):
        needs.append("postgres:postgresql")
    subprocess.run([ROOT / ".ci/install", *needs], check=True)


def fields(rows, names):
    return [{name: row[name] for name in names} for row in rows]


def same(found, expected, what):
    assert found == expected, f"{what}:\n   found {found}\nexpected {expected}"


@functools.cache
def new_cluster():
    """A data directory to copy, which is much cheaper than initdb."""
    site = LocalSite("regent-compatibility-", [])
    atexit.register(site.clean_up, keep_logs=False)
    site.give(site.dir)
    options = "--no-sync --auth=trust --username=postgres --encoding=UTF8 --locale=C".split()
    subprocess.run(site.as_owner([f"{site.bin_dir}/initdb", *options, site.dir]), check=True, capture_output=True)
    return site.dir


class Stand:
    def __init__(self, binary):
        self.binary = binary
        self.site = LocalSite("regent-compatibility-", [])
        self.spool = self.site.dir / "spool"

    def __enter__(self):
        # Each stand has its own server, so that a restored database holds transaction ids that the server has not reached.
        data, port = self.site.dir / "postgres", str(free_port())
        subprocess.run(["cp", "-a", new_cluster(), data], check=True)
        server = [f"{self.site.bin_dir}/postgres", "-D", data, "-h", "127.0.0.1", "-p", port, "-k", data]
        self.postgres = self.site.spawn("postgres", server, own_account=True)
        self.database = f"postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable"
        ready = [f"{self.site.bin_dir}/pg_isready", "-q", "-h", "127.0.0.1", "-p", port]
        wait_for("PostgreSQL", lambda: subprocess.run(ready).returncode == 0, 60)
        # A dump holds the grants to this role, but not the role itself.
        self.sql("CREATE ROLE shop")
        return self

    def __exit__(self, failure, *_):
        self.site.terminate(self.site.children)
        self.site.reap()
        self.site.clean_up(keep_logs=failure is not None)

    def start_broker(self, **settings):
        # Chosen at the last moment, because another process may take a free port.
        self.port = free_port()
        given = {"DATABASE_URL": self.database, "PORT": str(self.port), "FILE_BUFFER_DIR": str(self.spool)}
        variables = {"PATH": os.environ["PATH"], **SETTINGS, **settings, **given}
        self.broker = self.site.spawn("broker", [self.binary], env=variables, cwd=self.site.dir)
        wait_for("a healthy broker", self.is_healthy, 60)

    def is_healthy(self):
        if self.broker.poll() is not None:
            raise SystemExit(f"the broker exited:\n{(self.site.dir / 'broker.log').read_text()}")
        return request(self.port, "GET", "/health")[0] == 200

    def call(self, method, path, body=None):
        status, response = request(self.port, method, path, body, timeout=60)
        assert 200 <= status < 300, f"{method} {path}: {status} {response}"
        return response

    def api(self, method, path, body=None):
        return self.call(method, f"/api/v1/{path}", body)

    def openapi(self):
        return self.call("GET", "/openapi.json")

    def command(self, *arguments):
        """Runs a command of the binary against the broker and returns its output."""
        ran = subprocess.run([self.binary, *arguments], env={"REGENT_URL": f"http://127.0.0.1:{self.port}"}, capture_output=True)
        assert ran.returncode == 0, f"regent {arguments[0]}: {ran.stderr.decode()}"
        return ran.stdout.decode()

    def pop(self, queue, group, query=""):
        response = self.api("GET", f"pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all{query}")
        return response["messages"] if response else []

    def read(self, queue, group, count):
        """The next `count` messages of the group, acknowledged, sorted by partition and in order within each."""
        messages = []

        def has_all():
            messages.extend(self.pop(queue, group, "&batch=100&autoAck=true&wait=true&timeout=500"))
            return len(messages) >= count

        wait_for(f"{count} messages of {queue} for {group}", has_all, 60, every=0)
        return sorted(messages, key=lambda message: message["partition"])

    def client(self, program, *arguments):
        """Runs a PostgreSQL client program on the database and returns its output."""
        command = [f"{self.site.bin_dir}/{program}", "--dbname", self.database, *arguments]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    def dump(self, path):
        self.client("pg_dump", "--format=custom", "--file", path)

    def sql(self, statement):
        return self.client("psql", "-XqAt", "-v", "ON_ERROR_STOP=1", "-c", statement).splitlines()
