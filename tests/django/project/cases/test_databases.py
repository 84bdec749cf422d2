"""Tasks that are enqueued while another database than the backend's is in a transaction."""

import contextlib
from collections.abc import Iterator

from django.db import transaction
from django.test import TestCase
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

    def test_a_push_from_sql_is_refused(self) -> None:
        for outer in (contextlib.nullcontext(), transaction.atomic()):
            with outer, transaction.atomic(using="sqlite"):
                self.assertRaisesRegex(transaction.TransactionManagementError, "'sqlite'.*IGNORE_OTHER_DATABASES", note.enqueue, "refused")
                transaction.on_commit(lambda: note.enqueue("after"), using="sqlite")
        work()
        self.assertEqual(notes(), ["after"] * 2)

    def test_only_the_backends_database_decides_on_request(self) -> None:
        for push in ("sql", "http"):
            with options(PUSH=push, IGNORE_OTHER_DATABASES=True):
                with rolled_back("sqlite"):
                    note.enqueue(push)
                with transaction.atomic(using="sqlite"), rolled_back("default"):
                    note.enqueue("rolled back")
        work()
        self.assertEqual(sorted(notes()), ["http", "sql"])

    @options(PUSH="http")
    def test_a_push_over_http_waits_for_every_commit(self) -> None:
        with transaction.atomic(), rolled_back("sqlite"):
            note.enqueue("within the own")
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

    def test_a_commit_that_django_would_not_report_is_refused(self) -> None:
        transaction.set_autocommit(False, using="sqlite")
        self.addCleanup(transaction.set_autocommit, True, using="sqlite")
        self.addCleanup(transaction.rollback, using="sqlite")
        for block in (contextlib.nullcontext, lambda: transaction.atomic(using="sqlite")):
            for push, text in (("sql", "open transaction"), ("http", "autocommit is off")):
                with options(PUSH=push), block():
                    self.assertRaisesRegex(transaction.TransactionManagementError, text, note.enqueue, "refused")


class WithinATestCase(TestCase):
    databases = {"default", "sqlite"}

    def test_only_the_applications_own_blocks_count(self) -> None:
        self.assertEqual(note.enqueue("accepted").status, "READY")
        with transaction.atomic(using="sqlite"):
            self.assertRaises(transaction.TransactionManagementError, note.enqueue, "refused")
