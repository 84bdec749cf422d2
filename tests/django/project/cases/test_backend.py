import contextlib
import io
import sys
import tempfile
from datetime import datetime, timedelta
from pathlib import Path
from unittest import mock

from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError
from django.db import DatabaseError, connection, transaction
from django.tasks import TaskResult, default_task_backend, task, task_backends
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test import TestCase, override_settings
from django.utils import timezone
from regent_client.django.testing import BrokerTestCase
from regent_client.testing import capture_pushes
from shop import tasks
from shop.models import notes
from shop.tasks import odd

from .support import dead_letters, options, regent, wait_until, work


class Tasks(BrokerTestCase):
    def setUp(self) -> None:
        self.events, self.results = [], []
        for name, signal in (("enqueued", task_enqueued), ("started", task_started), ("finished", task_finished)):

            def record(sender: type, task_result: TaskResult, name: str = name, **_: object) -> None:
                self.events.append(f"{name} {task_result.status} {task_result.attempts}")
                self.results += [task_result] if name == "finished" else []

            self.connect(signal, record)

    def connect(self, signal: object, receiver: object) -> None:
        signal.connect(receiver, weak=False)
        self.addCleanup(signal.disconnect, receiver)

    def commit_and_roll_back(self) -> None:
        tasks.note.enqueue("autocommit")
        with contextlib.suppress(ValueError), transaction.atomic():
            tasks.note.enqueue("rolled back")
            raise ValueError
        with transaction.atomic():
            with contextlib.suppress(ValueError), transaction.atomic():
                tasks.note.enqueue("savepoint")
                raise ValueError
            tasks.note.enqueue("committed")
            async_to_sync(tasks.note_async.aenqueue)("coroutine")
            self.assertRaises(ValueError, tasks.note.enqueue, float("nan"))
            self.assertRaises(TypeError, tasks.note.enqueue, timezone.now())
        work()
        self.assertEqual((notes(), dead_letters()), (["autocommit", "committed", "coroutine"], []))

    def test_a_task_commits_or_rolls_back_with_its_transaction(self) -> None:
        self.commit_and_roll_back()

    def test_an_encrypted_queue_takes_tasks_over_http_after_the_commit(self) -> None:
        regent.queue("default").declare(encryption_enabled=True)
        with self.assertRaises(DatabaseError) as raised:
            tasks.note.enqueue("refused")
        self.assertIn('"PUSH": "http"', raised.exception.__notes__[0])
        with options(PUSH="HTTP"):
            self.commit_and_roll_back()

    def test_the_worker_sees_the_same_task(self) -> None:
        args, kwargs = [1, 2.5, None, "%s é \0 ' \\", [2**70]], {"task": {"a": [True]}}
        sent = tasks.echo.using(queue_name="mail").enqueue(*args, **kwargs)
        work("--queue", " mail, default")
        (ran,) = self.results
        self.assertEqual(self.events, ["enqueued READY 0", "started RUNNING 1", "finished SUCCESSFUL 1"])
        self.assertEqual((ran.id, ran.task, ran.enqueued_at, ran.backend), (sent.id, sent.task, sent.enqueued_at, "default"))
        self.assertEqual(ran.return_value, (tuple(args), kwargs))

    def test_retries_and_dead_letters(self) -> None:
        tasks.follow.enqueue("fail", "later", "exit", "succeed")
        work()
        self.assertEqual(self.events[2::2], ["finished READY 1", "finished READY 2", "finished READY 3", "finished SUCCESSFUL 4"])
        self.assertEqual([result.finished_at for result in self.results[:3]], [None] * 3)
        self.assertIs(self.results[0].errors[0].exception_class, ValueError)
        tasks.follow.enqueue("dead")
        tasks.follow.enqueue("fail", "fail", "succeed")
        with options(QUEUE_OPTIONS={"default": {"retry_limit": 1}}):
            work()
        self.assertEqual(dead_letters(), ["DeadLetter: hopeless", "ValueError: broken"])
        statuses = {step: [result.status for result in self.results[4:] if result.args[0] == step] for step in ("dead", "fail")}
        self.assertEqual(statuses, {"dead": ["FAILED"], "fail": ["READY", "FAILED"]})

    def test_a_group_of_errors_has_the_status_of_its_members(self) -> None:
        odd.raise_group.enqueue("dead", "later")
        odd.raise_group.enqueue("dead", "fail")
        odd.raise_group.enqueue("later", "later")
        work()
        first = [(result.status, len(result.errors)) for result in self.results if result.attempts == 1]
        self.assertEqual(first, [("FAILED", 1), ("READY", 1), ("READY", 0)])

    def test_nothing_after_a_commit_repeats_the_task(self) -> None:
        self.connect(task_finished, lambda **_: 1 / 0)
        tasks.note.enqueue("returned")
        tasks.note_once.enqueue()
        work()
        self.assertEqual((notes(), dead_letters()), (["once", "returned"], []))
        self.assertEqual([result.status for result in self.results], ["SUCCESSFUL", "FAILED"])

    def test_run_after(self) -> None:
        soon = timezone.now() + timedelta(seconds=1)
        sent = tasks.note.using(run_after=soon).enqueue("soon")
        tasks.note.using(run_after=soon + timedelta(hours=1)).enqueue("later")
        with override_settings(USE_TZ=False):
            # The project's zone is ahead of UTC, so a naive time that was read as UTC would lie in the future.
            tasks.note.using(run_after=datetime.now() - timedelta(hours=1)).enqueue("past")
        wait_until(lambda: (work(), len(notes()) >= 2)[1])
        self.assertEqual(notes(), ["past", "soon"])
        ran = next(result for result in self.results if result.id == sent.id)
        self.assertGreaterEqual(ran.started_at, soon)
        self.assertEqual(ran.enqueued_at, sent.enqueued_at)

    def test_a_time_limit_cancels_a_coroutine(self) -> None:
        tasks.note_when_async.enqueue("never", "a missing file")
        with options(QUEUE_OPTIONS={"default": {"retry_limit": 0}}), contextlib.redirect_stdout(io.StringIO()):
            work("--timeout-seconds", "0.2")
        wait_until(lambda: self.results)
        self.assertEqual((self.events[-1], len(dead_letters())), ("finished FAILED 1", 1))

    def test_a_task_that_returns_after_its_time_limit_has_failed(self) -> None:
        odd.late.enqueue()
        with options(QUEUE_OPTIONS={"default": {"retry_limit": 0}}):
            work("--timeout-seconds", "0.1")
        wait_until(lambda: self.results)
        self.assertEqual((self.events[-1], self.results[0].errors[0].exception_class), ("finished FAILED 1", TimeoutError))

    def test_a_returned_coroutine_is_awaited_and_a_generator_fails(self) -> None:
        for one in (odd.decorated, odd.generator, odd.async_generator):
            one.enqueue()
        work()
        self.assertEqual([result.return_value for result in self.results if not result.errors], [7])
        self.assertEqual((notes(), ["returned a generator" in error for error in dead_letters()]), (["decorated"], [True, True]))

    def test_a_folder_without_init_is_named(self) -> None:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()), "billing")
        folder.mkdir()
        (folder / "invoice.py").write_text("from django.tasks import task\n@task\ndef send(): pass")
        self.enterContext(mock.patch.object(tasks, "__path__", [*tasks.__path__, str(folder.parent)]))
        from shop.tasks.billing.invoice import send

        self.assertRaisesRegex(InvalidTask, "__init__.py to the package shop.tasks.billing", send.enqueue)

    def test_two_functions_with_one_path_are_refused(self) -> None:
        first, second = map(task, eval("lambda: 1, lambda: 2", vars(odd)))
        with mock.patch.object(odd, "first", first, create=True):
            self.assertRaisesRegex(InvalidTask, "same path", second.enqueue)
            with mock.patch.object(odd, "second", second, create=True):
                self.assertRaisesRegex(InvalidTask, "Two different tasks", first.enqueue)
                self.assertRaisesRegex(CommandError, "Two different tasks", work)

    def test_an_ordered_queue_is_not_changed_silently(self) -> None:
        regent.queue("mail").declare(ordered=True)
        with options(QUEUE_OPTIONS={"mail": {"ordered": True}}):
            self.assertEqual(work(), "")
        self.assertRegex(work(), "'mail' was ordered.*QUEUE_OPTIONS")
        self.assertEqual(work(), "")

    def test_only_registered_tasks_run(self) -> None:
        strangers = ["shop.elsewhere.stray", "shop.tasks.plain", "shop.tasks.note.func", "os.getpid"]
        malformed = [None, [], {"task": 1}, {"task": "shop.tasks.note", "args": "x"}, {"task": "shop.tasks.note", "kwargs": None}]
        regent.queue("default").push_many([*({"task": path} for path in strangers), *malformed, {"task": "shop.tasks.inner.nested"}])
        with mock.patch("regent_client.django._handler.UNKNOWN_WAIT", timedelta(0)):
            work()
        self.assertEqual(notes(), ["nested"])
        self.assertNotIn("shop.elsewhere", sys.modules)
        self.assertEqual([error.split(":")[0] for error in dead_letters()], ["DeadLetter"] * 5 + ["LookupError"] * 4)

        self.addCleanup(sys.modules.pop, "shop.elsewhere")
        from shop.elsewhere import stray

        self.assertRaisesRegex(InvalidTask, "add 'shop.elsewhere' to MODULES", stray.enqueue)
        self.assertRaisesRegex(InvalidTask, "No worker would find", task(tasks.plain).enqueue)
        with options(MODULES=["shop.elsewhere"]):
            stray.enqueue()
            work()
        self.assertEqual(notes(), ["nested", "stray"])

    def test_the_worker_serves_and_declares_the_named_queues(self) -> None:
        with options(queues=[]):
            tasks.note.enqueue("default")
            tasks.note.using(queue_name="any").enqueue("any")
            self.assertRaisesRegex(CommandError, "name the queues with --queue", work)
            work("--queue", "any")
        self.assertEqual(notes(), ["any"])
        self.assertIs(regent.request("GET", "/api/v1/resources/queues/any")["options"]["ordered"], False)

    def test_the_command_explains_its_refusals(self) -> None:
        for flags, expected in (
            (["--queue", "mial"], "'mial' is not in QUEUES"),
            (["--queue", ""], "needs the name of a queue"),
            (["--backend", "other"], r"TASKS\['other'\]"),
            (["--concurrency", "0"], "concurrency must be a positive integer"),
        ):
            self.assertRaisesRegex(CommandError, expected, work, *flags)
        with options(QUEUE_OPTIONS={"mail": {"retry_delay": "soon"}}):
            self.assertRaisesRegex(CommandError, "retryDelay", work)
        with options(QUEUE_OPTIONS={"mail": {"retry_delay": float("nan")}}):
            self.assertRaisesRegex(CommandError, "QUEUE_OPTIONS", work)
        with override_settings(TASKS={"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}):
            self.assertRaisesRegex(CommandError, "uses DummyBackend", work)


class WithoutBroker(TestCase):
    def test_what_is_not_supported_is_declared_and_refused(self) -> None:
        features = ("defer", "async_task", "get_result", "priority")
        self.assertEqual([getattr(default_task_backend, f"supports_{name}") for name in features], [True, True, False, False])
        result = tasks.note.enqueue("staged")
        self.assertRaises(NotImplementedError, result.refresh)
        self.assertRaises(NotImplementedError, async_to_sync(tasks.note.aget_result), result.id)
        self.assertRaises(InvalidTask, tasks.note.using, priority=1)
        self.assertRaises(InvalidTask, tasks.note.using, queue_name="other")
        self.assertRaises(InvalidTask, tasks.note.using, run_after=datetime.now())

    def test_a_key_that_would_arrive_as_text_is_refused(self) -> None:
        for key in (7, 2.5, True, None):
            self.assertRaisesRegex(TypeError, f"key {key} .* as text", tasks.echo.enqueue, {key: 3})
            self.assertRaisesRegex(TypeError, f"key {key} .* as text", tasks.echo.enqueue, cart=({"lines": [{key: 3}]},))
        self.assertEqual(tasks.echo.enqueue({"7": 3}).args, [{"7": 3}])

    def test_all_contexts_share_a_client_whose_pushes_can_be_captured(self) -> None:
        self.assertIs(task_backends.create_connection("default").client, default_task_backend.client)
        with capture_pushes(default_task_backend.client) as pushes:
            tasks.note.enqueue(text="captured")
        self.assertEqual([(push.data["task"], push.data["kwargs"]) for push in pushes], [("shop.tasks.note", {"text": "captured"})])

    def test_a_worker_in_a_transaction_is_refused(self) -> None:
        self.assertRaisesRegex(CommandError, "BrokerTestCase", work)

    def test_a_missing_schema_is_explained(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("ALTER SCHEMA queen RENAME TO other")
        with self.assertRaises(DatabaseError) as raised:
            tasks.note.enqueue("lost")
        self.assertIn("regent migrate", raised.exception.__notes__[0])

    def test_the_system_check_names_bad_options(self) -> None:
        with options(CLIENT={"url": "http://127.0.0.1:1", "tokn": ""}, MODULES=["shop.elsewhere", "shop.no", "no.tasks", ".tasks"]):
            messages = [error.msg for error in default_task_backend.check()]
        self.assertEqual([message.split("'")[3] for message in messages], ["tokn", "shop.no", "no.tasks", ".tasks"])

    def test_bad_settings_are_named(self) -> None:
        for given, expected in (
            ({"URL": "x"}, "unknown option URL"),
            ({"queues": "mail"}, "QUEUES .* list"),
            ({"MODULES": "shop.elsewhere"}, "MODULES .* list"),
            ({"DATABASE": "other"}, "alias in DATABASES"),
            ({"DATABASE": "sqlite"}, "not PostgreSQL"),
            ({"PUSH": "grpc"}, "'sql' or 'http'"),
            ({"CLIENT": "x"}, "CLIENT .* dictionary"),
            ({"QUEUE_OPTIONS": {"retry_limit": 1}}, "QUEUE_OPTIONS"),
        ):
            with self.subTest(expected), options(**given):
                self.assertRaisesRegex(ImproperlyConfigured, expected, tasks.note.enqueue, "refused")
