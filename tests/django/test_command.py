"""`manage.py regent_work` as a process."""

import json
import signal
import unittest

from broker import get
from harness import Process, ProjectTest, site, wait_until


@unittest.skipUnless(site.has_tasks, "needs django.tasks")
class Command(ProjectTest):
    def setUp(self) -> None:
        super().setUp()
        self.copy_project()

    def enqueue(self, calls: str) -> None:
        self.manage("shell", "-c", f"from shop.tasks import *; {calls}").ends()

    def await_notes(self, worker: Process, *texts: str) -> None:
        def notes() -> list[str]:
            self.assertIsNone(worker.poll(), worker.output())
            return site.sql("SELECT text FROM shop_note ORDER BY 1", self.database).split()

        wait_until(f"the notes {texts}", lambda: set(texts) <= set(notes()))

    def test_it_survives_a_restart_of_postgresql_and_finishes_its_tasks_on_sigterm(self) -> None:
        broker = self.new_broker()
        self.manage("migrate", "--run-syncdb").ends()
        # The worker starts before its broker.
        self.configure("TASKS['default']['OPTIONS']['CLIENT'] = {'timeout': 1}")
        worker = self.manage("regent_work", "--queue", "default", "--retry-delays", "0.1")
        worker.await_output("Waiting for the broker")
        broker.start()
        self.enqueue("note.enqueue('before')")
        self.await_notes(worker, "before")

        site.stop_database()
        worker.await_output("HTTP 503")
        site.restart_database()
        self.enqueue("note.enqueue('after'); note_async.enqueue('async')")
        self.await_notes(worker, "after", "async")

        self.enqueue("note_when.enqueue('finished', 'gate')")
        worker.await_output("waiting for gate")
        worker.terminate()
        self.enqueue("note.enqueue('next')")
        (self.folder / "gate").touch()
        worker.ends()
        self.assertNotIn("next", site.sql("SELECT text FROM shop_note", self.database))

        self.manage("regent_work", "--until-empty", "--retry-delays").ends()
        notes = site.sql("SELECT text FROM shop_note ORDER BY 1", self.database).split()
        self.assertEqual(notes, ["after", "async", "before", "finished", "next"])
        self.assertEqual(json.loads(get(f"{broker.url}/api/v1/dlq")[1])["messages"], [])

    def test_tasks_that_outlast_the_shutdown_deadline_are_handed_back(self) -> None:
        self.new_broker().start()
        self.manage("migrate", "--run-syncdb").ends()
        self.enqueue("note_when.enqueue('blocking', 'one'); note_when_async.enqueue('coroutine', 'two')")
        flags = ("--concurrency", "2", "--lease-seconds", "3600", "--shutdown-seconds", "0.1")
        worker = self.manage("regent_work", *flags)
        worker.await_output("waiting for one")
        worker.await_output("waiting for two")
        worker.terminate()
        self.assertNotIn("Traceback", worker.ends())
        for gate in ("one", "two"):
            (self.folder / gate).touch()
        self.await_notes(self.manage("regent_work", *flags), "blocking", "coroutine")

    def test_a_coroutine_that_cannot_be_cancelled_does_not_hold_the_process(self) -> None:
        self.new_broker().start()
        self.configure("import atexit; atexit.register(print, 'exit handler')")
        self.enqueue("from shop.tasks.odd import stuck; stuck.enqueue(True); stuck.enqueue(False)")
        worker = self.manage("regent_work", "--concurrency", "2", "--shutdown-seconds", "0.1")
        worker.await_output("True")
        worker.await_output("False")
        worker.terminate()
        self.assertEqual(worker.ends().count("exit handler"), 1)

    def test_it_warns_if_tasks_go_to_another_tenant_or_database(self) -> None:
        def output() -> str:
            return self.manage("regent_work", "--until-empty").ends()

        tenant = "11111111-1111-1111-1111-111111111111"
        self.new_broker("--tenancy-header=true", "--trusted-proxy=true").start()
        self.configure(f"TASKS['default']['OPTIONS']['CLIENT'] = {{'headers': {{'x-queen-tenant': '{tenant}'}}}}")
        self.assertIn(f"but this worker serves the tenant {tenant}", output())
        site.sql(f"CALL queen.grant_push('mysite', '{tenant}')", self.database)
        self.assertEqual(output(), "")

        site.sql("CREATE ROLE granted LOGIN; CALL queen.grant_push('granted')", self.database)
        self.configure("DATABASES['default']['USER'] = 'granted'")
        self.assertIn("cannot see that of Django's role", output())

        site.sql(f"CREATE DATABASE {self.database}_other")
        site.sql("CREATE SCHEMA queen", f"{self.database}_other")
        self.configure("DATABASES['default']['NAME'] += '_other'")
        self.assertIn("No broker seems to use the database", output())

    def test_a_drain_succeeds_only_if_it_has_emptied_the_queues(self) -> None:
        self.new_broker().start()
        self.manage("migrate", "--run-syncdb").ends()
        self.enqueue("note_when.enqueue('first', 'gate')")
        worker = self.manage("regent_work", "--until-empty", "--shutdown-seconds", "0")
        worker.await_output("waiting for gate")
        worker.terminate()
        self.assertIn("before it had emptied", worker.ends(1))
        (self.folder / "gate").touch()
        self.manage("regent_work", "--until-empty").ends()

    def test_a_drain_that_leaves_a_postponed_task_says_so(self) -> None:
        self.new_broker().start()
        self.enqueue("from shop.tasks.odd import throttled; throttled.enqueue()")
        self.assertIn("waiting for a retry", self.manage("regent_work", "--until-empty").ends(75))

    def test_signals_end_the_wait_for_a_broker(self) -> None:
        for number, flags, code in ((signal.SIGTERM, [], 0), (signal.SIGINT, [], 130), (signal.SIGTERM, ["--until-empty"], 1)):
            worker = self.manage("regent_work", *flags)
            worker.await_output("retrying")
            worker.send_signal(number)
            self.assertNotIn("Traceback", worker.ends(code))


@unittest.skipIf(site.has_tasks, "needs a Django without django.tasks")
class WithoutTasks(ProjectTest):
    def test_the_command_names_the_alternative(self) -> None:
        self.copy_project()
        self.assertRegex(self.manage("regent_work").ends(1), "^CommandError: .* needs Django 6.0 .*job_scope")
