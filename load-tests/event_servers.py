"""The servers of load-tests/events. Each listens on the loopback interface, and confirms a push only after a flush to disk."""

import json
import os
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

from ports import free_port
from programs import START_SECONDS, Environment, running_broker, start, stop

# The `tuned` setup of src/peers/rabbitmq.rs.
RABBITMQ_SETTINGS = """raft.segment_max_entries = 32768
quorum_queue.commands_soft_limit = 512
collect_statistics_interval = 30000
"""


class Server(NamedTuple):
    port: int
    # The CPU time of these processes and of their descendants is the server's.
    pids: list[int]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(5)
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def listening(command: Sequence[str | Path], log: Path, ready: str, port: int, environment: Environment | None = None) -> Iterator[int]:
    """Runs a server, and yields its process id. Its data is discarded, so it needs no orderly shutdown."""
    process, _ = start(command, log, ready, START_SECONDS, environment, lambda _: is_listening(port))
    try:
        yield process.pid
    finally:
        stop(process, signal.SIGKILL)


@contextmanager
def regent(program: Path, folder: Path) -> Iterator[Server]:
    with running_broker(program, folder / "data") as broker:
        postmaster = int((broker.data / "postgres/postmaster.pid").read_text().split()[0])
        yield Server(int(broker.address.rpartition(":")[2]), [broker.pid, postmaster])


@contextmanager
def nats(program: Path, folder: Path) -> Iterator[Server]:
    port, settings = free_port(), folder / "nats.conf"
    settings.write_text(f"listen: 127.0.0.1:{port}\njetstream {{ store_dir: {json.dumps(str(folder))}, sync_interval: always }}\n")
    with listening([program, "--config", settings], folder / "nats.log", "Server is ready", port) as pid:
        yield Server(port, [pid])


@contextmanager
def rabbitmq(program: Path, folder: Path) -> Iterator[Server]:
    port, mapper_port = free_port(), free_port()
    (folder / "plugins").write_text("[].")
    (folder / "rabbitmq.conf").write_text(RABBITMQ_SETTINGS)
    variables = {
        **os.environ,
        **dict.fromkeys(("HOME", "RABBITMQ_MNESIA_BASE", "RABBITMQ_LOG_BASE"), str(folder)),
        # A conda environment has its own Erlang, in the directory of the start script.
        "PATH": os.pathsep.join([str(program.parent), *os.get_exec_path()]),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
        "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
        "RABBITMQ_NODENAME": "events@localhost",
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODE_PORT": str(port),
        "RABBITMQ_DIST_PORT": str(free_port()),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(mapper_port),
        # This variable also reaches the short-lived Erlang nodes that the server starts.
        "ERL_AFLAGS": "-kernel inet_dist_use_interface {127,0,0,1}",
        # Busy waiting would count as CPU time.
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none",
        # The script then becomes the server instead of its parent.
        "RUNNING_UNDER_SYSTEMD": "true",
    }
    with (
        # Erlang would start a port mapper that outlives it.
        listening(["epmd"], folder / "epmd.log", "", mapper_port, variables) as mapper,
        listening([program], folder / "rabbitmq.log", "completed with", port, variables) as pid,
    ):
        yield Server(port, [mapper, pid])


class Peer(NamedTuple):
    # As comparing.md names it.
    setup: str
    serve: Callable[[Path, Path], AbstractContextManager[Server]]


PEERS = {"regent": Peer("plain", regent), "nats-safe": Peer("plain", nats), "rabbitmq-safe": Peer("tuned", rabbitmq)}
