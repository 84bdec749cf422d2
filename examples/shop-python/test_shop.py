"""These tests need neither a broker nor PostgreSQL."""

import unittest

import shop
from regent_client.testing import capture_pushes, make_job
from sqlalchemy import create_engine


class ShopTest(unittest.TestCase):
    def setUp(self) -> None:
        engine = create_engine("sqlite://")
        self.addCleanup(engine.dispose)
        shop.Base.metadata.create_all(engine)
        shop.database.configure(bind=engine)
        self.pushes = self.enterContext(capture_pushes(shop.regent))
        shop.place("17", "ann@example.com", 1999)

    def test_an_order_pushes_a_job_and_a_reminder(self) -> None:
        self.assertEqual([(push.queue, push.key) for push in self.pushes], [("shop.orders", None), ("shop.mail", "unpaid/17")])

    def test_billing_sends_a_receipt_instead_of_the_reminder(self) -> None:
        shop.bill(make_job(shop.Placed(1999), id="17"))
        self.assertEqual(self.pushes[-1].data, shop.Mail("ann@example.com", "Receipt for order 17"))
        self.assertEqual(self.pushes.cancelled, [("shop.mail", "unpaid/17")])

    def test_the_report_counts_only_paid_orders(self) -> None:
        shop.place("18", "bob@example.com", 500)
        shop.bill(make_job(shop.Placed(500), id="18"))
        shop.report(make_job(None))
        self.assertEqual(self.pushes[-1].data.subject, "Revenue so far: 500 cents")
