"""The size of pops and the sharing of renewals, with supplied times and responses."""

import json
import unittest
from unittest import mock

from regent_client._api import Api
from regent_client._work.lease import Lease
from regent_client._work.link import Link
from regent_client._work.renewals import Renewals


def download(link, messages, bytes_per_second):
    """Downloads a response with messages of 100 KB, and returns the `maxBytes` of the next pop."""
    link.begin(0)
    with mock.patch("regent_client._work.link.monotonic", side_effect=[0, 100_000 * messages / bytes_per_second]):
        link.on_data(bytes(100_000 * messages - 1))
        link.on_data(bytes(1))
    link.complete()
    return link.begin(0)


class SlowBatches(unittest.TestCase):
    def test_a_pop_asks_for_what_the_link_carries_in_five_seconds(self):
        link = Link(30, 0)
        sizes = [download(link, *response) for response in ((20, 250_000), (1, 1000), (1, 1e9), (8, 1e9), (1, 1e9))]
        self.assertEqual(sizes, [1_250_000, 16_384, 800_000, 6_400_000, 6_400_000])

    def test_a_download_makes_its_lease_younger_only_by_a_renewal(self):
        for renewed_at, expected in ((None, 1), (55, 55)):
            link = Link(30, 0)
            link.begin(1)
            with mock.patch("regent_client._work.link.monotonic", return_value=50):
                link.on_data(b'{"leaseId":"l","messages":[')
            if renewed_at:
                link.lease.renewed(renewed_at)
            self.assertEqual(link.complete(), expected)

    def test_a_lease_that_a_shared_renewal_finds_locked_is_renewed_singly(self):
        renewed = mock.Mock()
        renewals = Renewals(Api("http://127.0.0.1:1"), 60, renewed)
        renewals.renew([Lease(name, True, 30, 0, 0) for name in "abc"], 11)
        [shared] = renewals.exchanges()
        self.assertEqual(json.loads(next(shared.steps).body), {"seconds": 30, "otherLeaseIds": ["b", "c"]})
        shared.done({"success": False, "locked": ["a"], "ended": ["b"]}, 12)
        self.assertEqual({call.args[0].id: call.args[1] for call in renewed.mock_calls}, {"b": False, "c": True})
        self.assertEqual([next(exchange.steps).path.split("/")[4] for exchange in renewals.exchanges()], ["a"])
