"""Two cells and HAProxy on loopback, started from the configuration files in this directory."""

import os
import secrets
import shlex
import shutil
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path

from processes import Failure, Processes, environment, is_free, request

FILES = Path(__file__).resolve().parent
# HAProxy listens on the first port of a range, and each cell uses ten ports after it.
DEFAULT_PORT = 6640
PORT_COUNT = 30
CELL_OFFSETS = {"cell-a": 10, "cell-b": 20}
# The numbers of a cell's brokers, and of its PostgreSQL servers.
MEMBERS = (1, 2)


def postgres_directory() -> Path:
    if named := os.environ.get("PG_BIN_DIR"):
        return Path(named).resolve()
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: float(path.parts[-3]))
    found = installed[-1] if installed else shutil.which("postgres")
    if not found:
        raise Failure("PostgreSQL's server programs were not found; set PG_BIN_DIR to their directory")
    return Path(found).resolve().parent


class Proxy:
    """HAProxy with the shipped configuration. It expects broker N of a cell on the cell's port plus N."""

    def __init__(self, processes: Processes, port: int, name: str = "haproxy") -> None:
        self.processes, self.port, self.name = processes, port, name
        self.socket = processes.directory / f"{name}.sock"
        self.map = processes.directory / "tenants.map"
        if not self.map.exists():
            shutil.copy(FILES / "tenants.map", self.map)

    def start(self, overrides: Mapping[str, object]) -> None:
        variables: dict[str, object] = {"CELLS_LISTEN": f"127.0.0.1:{self.port}", "CELLS_SOCKET": self.socket, "CELLS_MAP": self.map}
        for cell, offset in CELL_OFFSETS.items():
            prefix = cell.upper().replace("-", "_")
            variables[f"{prefix}_LISTEN"] = f"127.0.0.1:{self.port + offset}"
            variables |= {f"{prefix}_BROKER_{number}": f"127.0.0.1:{self.port + offset + number}" for number in MEMBERS}
        self.processes.start(self.name, ["haproxy", "-db", "-f", FILES / "haproxy.cfg"], {**variables, **overrides})
        self.processes.wait_for("HAProxy", lambda: self.command("show info"))

    def command(self, line: str) -> str:
        """The response of the admin socket, or an empty string if HAProxy is not running."""
        with socket.socket(socket.AF_UNIX) as admin:
            if admin.connect_ex(str(self.socket)):
                return ""
            admin.sendall(f"{line}\n".encode())
            return admin.makefile().read()

    def brokers_in_service(self) -> int:
        rows = (line.split(",") for line in self.command("show stat -1 4 -1").splitlines()[1:] if line)
        return sum(row[0] in CELL_OFFSETS and row[17] == "UP" and row[36] == "L7OK" for row in rows)


def write_command(binary: Path, proxy: Proxy, token: str | None = None) -> Path:
    """Writes a `regent` command that knows the cells and HAProxy. Its contexts are separate from the user's own."""
    directory = proxy.processes.directory
    variables = {"XDG_CONFIG_HOME": directory / "config", "REGENT_HAPROXY": proxy.socket, "REGENT_TENANT_MAP": proxy.map}
    words = ["env", "-u", "REGENT_URL", "-u", "REGENT_TOKEN", *(f"{name}={value}" for name, value in variables.items()), str(binary)]
    command = directory / "regent"
    command.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
    command.chmod(0o755)
    for name, offset in {"tenants": 0, **CELL_OFFSETS}.items():
        address = ["--url", f"http://127.0.0.1:{proxy.port + offset}", *(["--token", token] if token else [])]
        subprocess.run([command, "context", "set", name, *address], check=True, stdout=subprocess.DEVNULL)
    subprocess.run([command, "context", "use", "tenants"], check=True, stdout=subprocess.DEVNULL)
    return command


class Cell:
    """Two PostgreSQL servers under Patroni, and two brokers."""

    def __init__(self, cluster: "Cluster", name: str) -> None:
        self.cluster, self.processes, self.name = cluster, cluster.processes, name
        self.port = cluster.port + CELL_OFFSETS[name]

    def broker_port(self, number: int) -> int:
        return self.port + number

    def postgres_port(self, number: int) -> int:
        return self.port + 2 + number

    def patroni_port(self, number: int) -> int:
        return self.port + 4 + number

    def server_directory(self, number: int) -> Path:
        return self.processes.directory / f"{self.name}-db-{number}"

    def database_url(self, user: str = "regent", database: str = "regent") -> str:
        servers = ",".join(f"127.0.0.1:{self.postgres_port(number)}" for number in MEMBERS)
        return f"postgres://{user}@{servers}/{database}?target_session_attrs=read-write&connect_timeout=2"

    def start_server(self, number: int) -> None:
        home, password = self.server_directory(number), self.cluster.password
        home.mkdir(mode=0o700)
        # The user postgres may not be allowed to read the source tree.
        settings = Path(shutil.copy(FILES / "patroni.yml", home))
        if os.geteuid() == 0:
            for path in (home, settings):
                shutil.chown(path, "postgres", "postgres")
        api, postgres = f"127.0.0.1:{self.patroni_port(number)}", f"127.0.0.1:{self.postgres_port(number)}"
        variables = {
            "SCOPE": self.name, "NAME": f"db-{number}", "ETCD_HOSTS": f"127.0.0.1:{self.cluster.etcd_port}",
            "RESTAPI_LISTEN": api, "RESTAPI_CONNECT_ADDRESS": api, "RESTAPI_USERNAME": "patroni", "RESTAPI_PASSWORD": password,
            "POSTGRESQL_LISTEN": postgres, "POSTGRESQL_CONNECT_ADDRESS": postgres, "POSTGRESQL_BIN_DIR": self.cluster.postgres,
            "POSTGRESQL_DATA_DIR": home / "data", "SUPERUSER_PASSWORD": password, "REPLICATION_PASSWORD": password,
        }
        # Patroni does not notice that a postmaster has crashed until it is reaped. systemd does that at once, but the init
        # process of a container may take seconds, so tini does it here.
        command = ["tini", "-s", "--", "setpriv", "--pdeathsig", "KILL", "patroni", settings]
        self.processes.start(f"{self.name}-patroni-{number}", command,
                             {"HOME": home} | {f"PATRONI_{name}": value for name, value in variables.items()}, as_postgres=True)

    def start_broker(self, number: int) -> None:
        # HAProxy needs up to 1.5 seconds to notice that a broker is stopping.
        flags = ["--stop-delay-ms", "2000"]
        self.processes.start_broker(f"{self.name}-broker-{number}", self.cluster.binary, self.broker_port(number), flags, {
            "REGENT_DATABASE_URL": self.database_url(), "PGPASSWORD": self.cluster.password,
            "REGENT_ENCRYPTION_KEY": self.cluster.encryption_key,
            "REGENT_TENANCY_HEADER": "true", "REGENT_TRUSTED_PROXY": "true", "REGENT_KV_REQUIRE_GRANT": "false",
        })

    def server_in_role(self, role: str) -> int | None:
        """The number of the server that Patroni reports as `primary`, or as the synchronous standby (`sync`)."""
        return next((number for number in MEMBERS if request(self.patroni_port(number), "GET", f"/{role}", timeout=5)[0] == 200), None)

    def is_replicating(self) -> bool:
        return bool(self.server_in_role("sync") and self.server_in_role("primary"))

    def is_healthy(self) -> bool:
        return all(request(self.broker_port(number), "GET", "/health")[0] == 200 for number in MEMBERS)

    def sql(self, script: str, user: str = "postgres", database: str = "regent") -> subprocess.CompletedProcess[str]:
        command = [str(self.cluster.postgres / "psql"), "-XqAt", "-v", "ON_ERROR_STOP=1", self.database_url(user, database)]
        return subprocess.run(command, input=script, env=environment({"PGPASSWORD": self.cluster.password}), capture_output=True,
                              text=True, timeout=120)

    def create_database(self) -> None:
        # A broker may try the standby first, and stops if that server does not have the role or the database yet.
        script = f"""SET synchronous_commit = remote_apply;
                     CREATE ROLE regent LOGIN PASSWORD '{self.cluster.password}'; CREATE DATABASE regent OWNER regent;"""
        if (done := self.sql(script, database="postgres")).returncode:
            raise Failure(f"cannot create the database of {self.name}: {done.stderr}")


class Cluster:
    """The cells, the etcd that their Patroni processes share, and HAProxy."""

    def __init__(self, processes: Processes, binary: Path, port: int) -> None:
        self.processes, self.binary, self.port, self.etcd_port = processes, binary, port, port + 1
        self.postgres = postgres_directory()
        # All cells need the same encryption key, because a move copies payloads as they are stored.
        self.password, self.encryption_key = secrets.token_hex(16), secrets.token_hex(32)
        self.cells = [Cell(self, name) for name in CELL_OFFSETS]
        self.proxy = Proxy(processes, port)
        self.command = write_command(binary, self.proxy)

    def start(self) -> None:
        self.start_etcd()
        for cell in self.cells:
            for number in MEMBERS:
                cell.start_server(number)
        for cell in self.cells:
            self.processes.wait_for(f"a primary and a synchronous standby in {cell.name}", cell.is_replicating)
            cell.create_database()
            for number in MEMBERS:
                cell.start_broker(number)
        self.proxy.start({})
        self.wait_for_brokers()

    def start_etcd(self) -> None:
        clients, peers = f"http://127.0.0.1:{self.etcd_port}", f"http://127.0.0.1:{self.etcd_port + 1}"
        command = ["etcd", "--enable-v2", "--name", "etcd", "--data-dir", self.processes.directory / "etcd",
                   "--listen-client-urls", clients, "--advertise-client-urls", clients,
                   "--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers, "--initial-cluster", f"etcd={peers}"]
        self.processes.start("etcd", command, {})
        self.processes.wait_for("etcd", lambda: request(self.etcd_port, "GET", "/health")[0] == 200)

    def wait_for_brokers(self) -> None:
        count = len(self.cells) * len(MEMBERS)
        self.processes.wait_for("HAProxy to use all brokers", lambda: self.proxy.brokers_in_service() == count)


def busy_ports(first: int) -> list[int]:
    return [port for port in range(first, first + PORT_COUNT) if not is_free(port)]
