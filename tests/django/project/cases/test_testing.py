import asyncio

from django.db import connection, transaction
from django.test import TestCase
from regent_client import AsyncRegent, Regent, RegentError, UnavailableError
from regent_client.django.testing import BrokerTestCase, real_broker

from .support import regent


class WithoutBroker(TestCase):
    def test_a_push_finds_the_schema(self) -> None:
        self.assertEqual(regent.queue("jobs").push(1, connection=connection).status, "staged")

    def test_a_client_of_a_tenant_needs_no_grant(self) -> None:
        client = Regent(headers={"x-queen-tenant": "11111111-1111-1111-1111-111111111111"})
        self.assertEqual(client.queue("jobs").push(1, connection=connection).status, "staged")

    def test_no_client_reaches_the_real_broker(self) -> None:
        async def push() -> None:
            async with AsyncRegent() as client:
                await client.queue("jobs").push(1)

        queue = regent.queue("jobs")
        for call in (lambda: queue.push(1), lambda: queue.work(print), queue.declare, lambda: asyncio.run(push())):
            self.assertRaisesRegex(RegentError, "must not reach the real broker.*BrokerTestCase", call)


class WithBroker(BrokerTestCase):
    def leave_things_behind(self) -> None:
        self.assertEqual(regent.request("GET", "/api/v1/resources/queues")["queues"], [])
        self.assertEqual(regent.request("GET", "/api/v1/timers/later?mode=count&prefix=push")["count"], 0)
        self.assertEqual(regent.queue("a/b & é").push(1, id="same").status, "queued")
        with transaction.atomic():
            regent.queue("later").push(1, delay=60, connection=connection)
        regent.queue("later").push(1, delay=60)
        seen = []
        with transaction.atomic():
            regent.queue("staged").push(1, connection=connection)
        regent.queue("staged").work(seen.append, until_empty=True)
        self.assertEqual(len(seen), 1)
        with transaction.atomic():
            regent.queue("staged").push(2, connection=connection)
            regent.queue("secret").push(1, connection=connection)
        regent.queue("secret").work(seen.append, until_empty=True)
        regent.queue("secret").declare(encryption_enabled=True)

    def test_a_test_sees_nothing_of_another(self) -> None:
        self.leave_things_behind()

    def test_nor_does_the_next(self) -> None:
        self.leave_things_behind()

    def test_a_client_has_its_own_address_again_afterwards(self) -> None:
        client = Regent(timeout=0.1)

        def check() -> None:
            self.assertRaisesRegex(RegentError, "must not reach", client.request, "GET", "/health")
            with real_broker(), self.assertRaises(UnavailableError) as raised:
                client.request("GET", "/health")
            self.assertNotIn(self.broker_url, str(raised.exception))

        self.afterwards.append(check)

    @classmethod
    def setUpClass(cls) -> None:
        cls.afterwards = []
        cls.addClassCleanup(lambda: [check() for check in cls.afterwards])
        super().setUpClass()
