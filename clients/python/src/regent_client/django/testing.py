"""Regent in Django's tests. The program `regent` comes from the PATH or from the setting `REGENT_BINARY`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar
from unittest import TestResult, mock

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.models.signals import pre_migrate
from django.test import TransactionTestCase
from django.test.runner import DiscoverRunner

from .. import _destination
from .._address import Broker
from . import _test_broker

__all__ = ["BrokerTestCase", "RegentTestRunner", "migrate_test_database", "real_broker", "running_broker"]


def migrate_test_database(alias: str = DEFAULT_DB_ALIAS) -> None:
    """Creates or updates Regent's schema, which suffices for pushes in a transaction. It is for runners such as pytest."""
    _test_broker.migrate(connections[alias])


class RegentTestRunner(DiscoverRunner):
    """Adds Regent's schema to each test database in PostgreSQL, so that the code under test can enqueue tasks without a broker."""

    def setup_databases(self, **kwargs: Any) -> Any:
        migrated = set()

        def migrate(using: str, **_: object) -> None:
            if using not in migrated and connections[using].vendor == "postgresql":
                migrated.add(using)
                migrate_test_database(using)

        # The application's migrations may enqueue tasks too.
        pre_migrate.connect(migrate)
        try:
            created = super().setup_databases(**kwargs)
        finally:
            pre_migrate.disconnect(migrate)
        for connection, _, is_first in created:
            if is_first and connection.vendor == "postgresql":
                # Django sends no signal in a project without models, and does not copy a clone that it has kept.
                migrate(connection.alias)
                for number in range(1, self.parallel + 1) if self.parallel > 1 else ():
                    _test_broker.migrate(connection, connection.creation.get_test_db_clone_settings(str(number))["NAME"])
                # Forked test processes must not inherit an open connection.
                connection.close()
                connection.close_pool()  # type: ignore[attr-defined]
        return created


@contextmanager
def real_broker() -> Iterator[None]:
    """Lets all clients of this process reach the brokers at their own URLs, which they otherwise refuse in Django's tests."""
    with mock.patch.object(_destination, "chosen", "configured"):
        yield


@contextmanager
def running_broker(alias: str = DEFAULT_DB_ALIAS) -> Iterator[str]:
    """Runs a broker without queues on the test database, and yields its URL. Meanwhile, all clients of this process use that broker."""
    with _test_broker.serve(connections[alias]) as url, mock.patch.object(_destination, "chosen", Broker(url)):
        _test_broker.empty(connections[alias], url)
        yield url


class BrokerTestCase(TransactionTestCase):
    """Runs a broker for the tests of the class, as `running_broker` does. Each test begins without queues and timers."""

    broker_database: ClassVar[str] = DEFAULT_DB_ALIAS
    """The alias of the broker's database, which must be among the class's `databases`."""
    broker_url: ClassVar[str]

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.broker_url = cls.enterClassContext(running_broker(cls.broker_database))

    def run(self, result: TestResult | None = None) -> TestResult | None:
        # Subclasses often override `setUp` without calling it here.
        self.addCleanup(lambda: _test_broker.empty(connections[self.broker_database], self.broker_url))
        return super().run(result)
