"""A reserved port goes only to its server."""

import socket
import unittest

from ports import free_port


class ReservedPorts(unittest.TestCase):
    def test_requests_for_any_port_get_no_reserved_one(self) -> None:
        reserved = {free_port() for _ in range(200)}
        self.assertEqual(len(reserved), 200)
        for _ in range(2000):
            with socket.create_server(("127.0.0.1", 0)) as other:
                self.assertNotIn(other.getsockname()[1], reserved)

    def test_a_server_can_start_and_restart(self) -> None:
        address = ("127.0.0.1", free_port())
        for _ in range(2):
            self.assertRaises(ConnectionRefusedError, socket.create_connection, address)
            with socket.create_server(address):
                socket.create_connection(address).close()
