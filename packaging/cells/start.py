#!/usr/bin/env -S python3 -B
"""Runs two cells and HAProxy on 127.0.0.1 until Ctrl-C, and then deletes their data. `make cells` installs what this needs."""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from cluster import DEFAULT_PORT, FILES, MEMBERS, PORT_COUNT, Cluster, busy_ports
from processes import Failure, temporary_processes

TENANT = "11111111-1111-4111-8111-111111111111"


def build() -> Path:
    root = FILES.parents[1]
    if subprocess.run(["cargo", "build", "--locked", "--profile", "local", "--package", "regent"], cwd=root).returncode:
        raise Failure("the broker could not be built")
    return root / os.environ.get("CARGO_TARGET_DIR", "target") / "local" / "regent"


def describe(cluster: Cluster) -> None:
    address = f"http://127.0.0.1:{cluster.port}"
    print(f"\nHAProxy routes tenants on {address}. New tenants start in cell-a.\n")
    for cell in cluster.cells:
        brokers = " and ".join(str(cell.broker_port(number)) for number in MEMBERS)
        servers = " and ".join(str(cell.postgres_port(number)) for number in MEMBERS)
        print(f"  {cell.name}: console on http://127.0.0.1:{cell.port}/, brokers on ports {brokers}, PostgreSQL on ports {servers}")
    print(f"""
In another terminal, push a message, move its tenant to the other cell, and receive the message there:

  tenant={TENANT}
  curl -H "x-queen-tenant: $tenant" {address}/api/v1/push -d '{{"items":[{{"queue":"hello","payload":"world"}}]}}'
  {cluster.command} move --tenant $tenant --context cell-a --to cell-b
  curl -H "x-queen-tenant: $tenant" '{address}/api/v1/pop/queue/hello?autoAck=true'

That `regent` command has its own saved connections, and knows HAProxy's socket and tenant map.
The map and the logs are in {cluster.processes.directory}. Ctrl-C stops everything and deletes all data.""", flush=True)


def run(binary: Path | None, port: int) -> None:
    if not 1024 <= port <= 65536 - PORT_COUNT:
        raise Failure(f"--port must be between 1024 and {65536 - PORT_COUNT}")
    if busy := busy_ports(port):
        raise Failure(f'port {busy[0]} is in use; stop its program, or choose other ports with make cells ARGS="--port {port + 100}"')
    binary = (binary or build()).resolve()
    if not (binary.is_file() and os.access(binary, os.X_OK)):
        raise Failure(f"{binary} is not an executable file")
    with temporary_processes() as processes:
        print("Starting etcd, four PostgreSQL servers under Patroni, four brokers and HAProxy...", flush=True)
        cluster = Cluster(processes, binary, port)
        cluster.start()
        describe(cluster)
        # The user may kill a process to watch a failover, so the others keep running.
        try:
            while True:
                signal.pause()
        finally:
            print("\nStopping...", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, help="use this regent binary instead of building one")
    parser.add_argument("--port", type=int, default=DEFAULT_PORT, help=f"the first of {PORT_COUNT} ports to use (default: %(default)s)")
    options = parser.parse_args()
    try:
        with contextlib.suppress(KeyboardInterrupt):
            run(options.binary, options.port)
    except (Failure, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"cells: {error}")


main()
