"""Tasks and queues that change while workers run."""

import contextlib
import io
import threading
from collections.abc import Iterator
from datetime import timedelta
from unittest import mock

from django.core.management import CommandError, call_command
from django.tasks import default_task_backend
from regent_client import MissingPermissionError, Queue
from regent_client.django import _declarations, _handler
from regent_client.django.testing import BrokerTestCase
from shop import tasks
from shop.models import notes
from shop.tasks import inner, odd

from .support import dead_letters, options, regent, wait_until, work


def queue_options() -> dict[str, object]:
    return regent.request("GET", "/api/v1/resources/queues/default")["options"]


def retry_now() -> None:
    regent.request("POST", "/api/v1/consumer-groups/__QUEUE_MODE__/queues/default/jobs/retry", {"all": True})


@contextlib.contextmanager
def running_worker(check_seconds: float) -> Iterator[io.StringIO]:
    stop, output, client = threading.Event(), io.StringIO(), default_task_backend.client
    run, streams = client.work, {"stdout": output, "stderr": output}
    worker = threading.Thread(target=call_command, args=["regent_work"], kwargs=streams)
    with (
        mock.patch.object(client, "work", lambda *workers: run(*workers, stop=stop)),
        mock.patch.object(_declarations, "CHECK_SECONDS", check_seconds),
    ):
        worker.start()
        try:
            wait_until(lambda: "Serving" in output.getvalue())
            yield output
        finally:
            stop.set()
            worker.join()


class ChangedTasks(BrokerTestCase):
    def test_an_unknown_task_waits_for_a_newer_worker_without_using_a_retry(self) -> None:
        regent.queue("default").push_many([{"task": "shop.tasks.added", "args": [text]} for text in ("one", "two")])
        with options(QUEUE_OPTIONS={"default": {"retry_limit": 0}}):
            with mock.patch.object(_handler, "UNKNOWN_WAIT_ORDERED", timedelta(0)), self.assertLogs("regent_client", "WARNING") as logs:
                work()
            self.assertRegex(logs.output[0], "shop.tasks.added .* postponed")
            retry_now()
            with mock.patch.object(tasks, "added", tasks.note, create=True):
                work()
        self.assertEqual((notes(), dead_letters()), (["one", "two"], []))

    def test_on_an_ordered_queue_an_unknown_task_has_a_shorter_limit(self) -> None:
        regent.queue("default").push({"task": "shop.tasks.added"})
        tasks.note.enqueue("behind")
        with options(QUEUE_OPTIONS={"default": {"ordered": True, "retry_limit": 0}}):
            work()
            self.assertEqual((notes(), dead_letters()), ([], []))
            retry_now()
            with mock.patch.object(_handler, "UNKNOWN_WAIT_ORDERED", timedelta(0)):
                work()
        self.assertEqual((notes(), [error.split(":")[0] for error in dead_letters()]), (["behind"], ["LookupError"]))

    def test_a_task_runs_under_each_of_its_names(self) -> None:
        regent.queue("default").push_many([{"task": "shop.tasks.nested"}, {"task": "shop.tasks.inner.former", "args": ["renamed"]}])
        with mock.patch.object(tasks, "nested", inner.nested, create=True), mock.patch.object(inner, "former", tasks.note, create=True):
            work()
        self.assertEqual((notes(), dead_letters()), (["nested", "renamed"], []))


class ChangedQueues(BrokerTestCase):
    def test_a_worker_starts_although_its_queue_cannot_be_ordered_yet(self) -> None:
        odd.throttled.enqueue()
        work()
        with options(QUEUE_OPTIONS={"default": {"ordered": True, "retry_limit": 7}}), running_worker(0.1) as output:
            self.assertIn("cannot have ordered=True yet", output.getvalue())
            self.assertEqual((queue_options()["ordered"], queue_options()["retryLimit"]), (False, 7))
            tasks.note.enqueue("meanwhile")
            wait_until(notes)
            regent.request("DELETE", "/api/v1/resources/queues/default/messages")
            wait_until(lambda: "now has ordered=True" in output.getvalue())
        self.assertNotIn("ordered", queue_options())

    def test_a_worker_needs_the_permission_to_manage_only_for_its_own_options(self) -> None:
        tasks.note.enqueue("served")
        with mock.patch.object(Queue, "declare", side_effect=MissingPermissionError("the token lacks manage:default", "manage:default")):
            with options(QUEUE_OPTIONS={"default": {"retry_limit": 7}}):
                self.assertRaisesRegex(CommandError, "manage:default", work)
            with running_worker(3600) as output:
                wait_until(notes)
        self.assertIn("cannot have ordered=False yet, so the worker keeps trying: the token lacks manage:default", output.getvalue())

    def test_a_queue_that_becomes_ordered_loses_its_limits_per_partition(self) -> None:
        for declared in ({"max_rate_per_partition": "30/min"}, {"ordered": True}):
            with options(QUEUE_OPTIONS={"default": declared}):
                work()
        self.assertFalse({"ordered", "maxRatePerPartition"} & queue_options().keys())

    def test_a_deleted_queue_is_declared_again_before_its_first_task(self) -> None:
        with running_worker(3600):
            regent.request("DELETE", "/api/v1/resources/queues/default")
            regent.queue("default").push_many([{"task": "shop.tasks.odd.throttled"}, {"task": "shop.tasks.note", "args": ["behind"]}])
            wait_until(notes)
        self.assertIs(queue_options()["ordered"], False)

    def test_only_a_deleted_queue_gets_its_options_again(self) -> None:
        with options(QUEUE_OPTIONS={"mail": {"ordered": True, "retry_limit": 7}}), running_worker(0.1) as output:
            regent.queue("default").declare(ordered=True)
            regent.request("DELETE", "/api/v1/resources/queues/mail")
            wait_until(lambda: "declared again: mail." in output.getvalue())
        self.assertEqual(regent.request("GET", "/api/v1/resources/queues/mail")["options"]["retryLimit"], 7)
        self.assertNotIn("ordered", queue_options())
