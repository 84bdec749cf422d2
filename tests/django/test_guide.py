"""Follows docs/guides/django.md in a new project. Each Python block is appended to the file that its first line names."""

import re
import shlex
import unittest

import pages
from broker import get
from harness import PASSWORD, ROLE, Process, ProjectTest, site, wait_until

BLOCKS = list(pages.blocks("docs/guides/django.md"))
WITHOUT_TASKS = "Django 5.2, and other workers"
EXISTING_SETTINGS = f"""
INSTALLED_APPS += ["shop"]
DATABASES["default"] = {{
    "ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": {site.port}, "USER": {ROLE!r}, "NAME": "DATABASE_NAME"
}}
if "MAILERS" not in globals():
    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
PYTEST_TESTS = """
import pytest
from django.core.management import CommandError, call_command
from shop.accounts import sign_up
from shop.reminders import welcome_again

def test_without_a_broker(db):
    sign_up("bob")

def test_with_a_broker(broker, mailoutbox):
    sign_up("eve")
    call_command("regent_work", until_empty=True)
    assert [message.to for message in mailoutbox] == [["eve@example.com"]]

def test_a_partition(broker, mailoutbox, django_user_model):
    welcome_again(django_user_model.objects.create_user("joe", "joe@example.com"))
    call_command("regent_work", until_empty=True)
    assert [message.to for message in mailoutbox] == [["joe@example.com"]]

def test_the_real_broker_is_refused(transactional_db):
    with pytest.raises(CommandError, match="must not reach the real broker"):
        call_command("regent_work", until_empty=True)
"""
PUSH = """
from django.contrib.auth.models import User
from django.db import connection, transaction
from shop.management.commands.send_mail import mail

with transaction.atomic():
    mail.push({"name": User.objects.create_user("joe", "joe@example.com").username}, connection=connection)
"""


class Guide(ProjectTest):
    def setUp(self) -> None:
        super().setUp()
        self.variables["PGPASSWORD"] = PASSWORD
        self.spawn("sh", "-c", "django-admin startproject mysite . && python manage.py startapp shop").ends()
        self.append("mysite/settings.py", EXISTING_SETTINGS.replace("DATABASE_NAME", self.database))
        for heading, language, text in BLOCKS:
            if language == "python" and (site.has_tasks or heading in ("Install", WITHOUT_TASKS)):
                self.append(text.partition("\n")[0].removeprefix("# "), text if site.has_tasks else re.sub("(?m)^TASKS = .*", "", text))
        self.commands = [line for _, language, text in BLOCKS if language == "sh skip:django" for line in text.splitlines()]

    def append(self, name: str, text: str) -> None:
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        with (self.folder / name).open("a") as file:
            file.write(text)

    def next_command(self) -> Process:
        return self.spawn(*shlex.split(self.commands.pop(0)))

    def stop_after(self, worker: Process, text: str) -> None:
        worker.await_output(text)
        worker.terminate()
        self.assertNotIn("Traceback", worker.ends())

    def test_from_the_installation_to_a_running_task_and_a_passing_test(self) -> None:
        url = self.variables["REGENT_URL"]
        self.commands[0] = re.sub(r"postgres://\S+", f"{self.create_database()} --port {url.rpartition(':')[2]}", self.commands[0])
        self.spawn("python", "manage.py", "migrate").ends()
        broker = self.next_command()
        wait_until("the broker", lambda: broker.poll() is not None or get(f"{url}/readyz")[0] == 200)
        self.assertIsNone(broker.poll(), broker.output())
        if site.has_tasks:
            self.next_command().ends()
            self.stop_after(self.next_command(), "Hello, ann!")
            self.assertIn("Ran 1 test", self.next_command().ends())
            self.assertEqual(self.commands, [])
            self.assert_test_databases_are_dropped()
        self.spawn("python", "manage.py", "shell", "-c", PUSH).ends()
        self.stop_after(self.spawn("python", "manage.py", "send_mail"), "Hello again, joe!")

    @unittest.skipUnless(site.has_tasks, "needs django.tasks")
    def test_the_fixtures_for_pytest(self) -> None:
        self.append("test_shop.py", PYTEST_TESTS)
        self.assertIn("5 passed", self.spawn("pytest", "--ds", "mysite.settings", "-W", "error", "test_shop.py", "shop/tests.py").ends())
        self.assert_test_databases_are_dropped()
