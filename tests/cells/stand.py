"""What the tests of cells share: the modules of packaging/cells, free ports, and checked requests."""

import random
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path += [str(ROOT / "packaging/cells"), str(ROOT / "tests/first-run")]

from cluster import PORT_COUNT, busy_ports  # noqa: E402
from processes import Failure, request  # noqa: E402

TENANT_HEADER = "x-queen-tenant"


def free_port_range() -> int:
    """The first port of a free range. It lies below the ports that Linux assigns to outgoing connections and to other tests."""
    for _ in range(100):
        if not busy_ports(first := random.randrange(20_000, 32_000, PORT_COUNT)):
            return first
    raise Failure("found no free range of ports")


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise Failure(f"{what}: expected {expected!r}, found {found!r}")


def call(port: int, path: str, headers: Mapping[str, str], body: object = None) -> Any:
    """Sends a GET, or a POST if there is a body, and returns the body of a successful response."""
    status, response = request(port, "GET" if body is None else "POST", path, body, headers, timeout=300)
    if not 200 <= status < 300:
        raise Failure(f"{path}: status {status}: {str(response)[:300]}")
    return response


def say(text: str) -> None:
    """Prints to the real standard output, because `run` redirects what the client library prints."""
    print(text, file=sys.__stdout__, flush=True)
