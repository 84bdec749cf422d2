"""Ports for the servers that tests and benchmarks start."""

import atexit
import socket


def free_port() -> int:
    """Reserves a loopback port until this process ends, so that it stays free while its server starts or restarts.

    Linux gives a bound port to no outgoing connection and to no request for port 0. A server can still listen on it if it sets
    SO_REUSEADDR, as the broker, PostgreSQL, HAProxy and Prometheus do.
    """
    reservation = socket.socket()
    atexit.register(reservation.close)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return int(reservation.getsockname()[1])
