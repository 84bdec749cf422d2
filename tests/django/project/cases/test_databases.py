"""Tasks that are enqueued while only another database than the backend's is in a transaction."""

import contextlib
from collections.abc import Iterator

from django.db import transaction
from regent_client.django.testing import BrokerTestCase
from shop.models import notes
from shop.tasks import note

from .support import options, work


@contextlib.contextmanager
def rolled_back(alias: str) -> Iterator[None]:
    with transaction.atomic(using=alias):
        yield
        transaction.set_rollback(True, using=alias)


class OtherDatabases(BrokerTestCase):
    databases = {"default", "sqlite", "archive"}

    def commit_and_roll_back(self) -> None:
        with rolled_back("sqlite"):
            note.enqueue("rolled back")
        with transaction.atomic(using="sqlite"):
            with rolled_back("sqlite"):
                note.enqueue("savepoint")
            with rolled_back("archive"):
                note.enqueue("inner")
            with transaction.atomic(using="archive"):
                note.enqueue("both")
            note.enqueue("committed")
            self.assertRaises(ValueError, note.enqueue, float("nan"))
        with rolled_back("sqlite"), transaction.atomic(using="archive"):
            note.enqueue("outer")
        with transaction.atomic(using="sqlite"), rolled_back("default"):
            note.enqueue("own")
        work()
        self.assertEqual(notes(), ["both", "committed"])

    def test_from_sql(self) -> None:
        with options(CLIENT={"require_transaction": True}):
            self.commit_and_roll_back()

    def test_over_http(self) -> None:
        with options(PUSH="http"):
            self.commit_and_roll_back()

    def test_a_commit_that_django_would_not_report_is_refused(self) -> None:
        transaction.set_autocommit(False, using="sqlite")
        self.addCleanup(transaction.set_autocommit, True, using="sqlite")
        self.addCleanup(transaction.rollback, using="sqlite")
        with transaction.atomic(using="sqlite"):
            self.assertRaisesRegex(transaction.TransactionManagementError, "autocommit is off", note.enqueue, "refused")
