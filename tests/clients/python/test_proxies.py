"""Which proxy the environment chooses. No request is sent."""

import os
import unittest
from unittest.mock import patch

from regent_client._address import Broker
from regent_client._api import Request


def broker(url, **variables):
    with patch.dict(os.environ, {"HTTP_PROXY": "http://ann:secret@proxy.test:3128", **variables}, clear=True):
        return Broker(url)


class Proxies(unittest.TestCase):
    def test_no_proxy_takes_names_and_networks(self):
        hosts = ("10.1.2.3", "[fd00::7]", "regent.svc", "192.0.2.1", "regent.test")
        direct = [host for host in hosts if not broker(f"http://{host}:6632", NO_PROXY=".svc, 10.0.0.0/8,fd00::7").proxy]
        self.assertEqual(direct, ["10.1.2.3", "[fd00::7]", "regent.svc"])

    def test_an_unsupported_proxy_is_not_used(self):
        for proxy in ("socks5://proxy.test", "https://proxy.test", "http://ann:se/cret@proxy.test"):
            self.assertIsNone(broker("http://regent.test", HTTP_PROXY=proxy).proxy)

    def test_errors_name_the_proxy_without_its_password(self):
        text = str(Request(broker("http://regent.test"), "GET", "/health", {}, None, 1))
        self.assertEqual(text, "GET http://regent.test/health through the proxy http://proxy.test:3128 (see NO_PROXY)")
