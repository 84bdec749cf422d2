"""Runs the tests in project/cases with Regent's test runner, which tests that runner too."""

import unittest

from harness import ProjectTest, site

slow = unittest.skipUnless(site.is_long, "needs --long")
FAILS_BESIDE_A_BROKER = """
import pathlib, time
from django.test import TestCase
from regent_client.django.testing import BrokerTestCase

class Fails(TestCase):
    def test(self):
        while not pathlib.Path("started").exists():
            time.sleep(0.05)
        self.fail()

class Hangs(BrokerTestCase):
    def test(self):
        pathlib.Path("started").touch()
        time.sleep(600)
"""
WITH_TENANTS = """
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connection
from regent_client import AsyncRegent, Regent
from regent_client.django import job_scope
from regent_client.django.testing import BrokerTestCase

class Tenants(BrokerTestCase):
    def check(self, work):
        def handle(job):
            with connection.cursor() as cursor:
                cursor.execute("SHOW search_path")
                paths.append(cursor.fetchone()[0])
            connection.set_schema(job.data)

        paths = []
        Regent().queue("jobs").push_many(["ann", "bob", "eve"])
        work(handle, around=job_scope, until_empty=True)
        self.assertEqual(paths, ["public"] * 3)

    def test_blocking(self):
        self.check(Regent().queue("jobs").work)

    def test_asyncio(self):
        async def work(handle, **options):
            async with AsyncRegent() as regent:
                await regent.queue("jobs").work(sync_to_async(handle), **options)

        self.check(async_to_sync(work))
"""


class Runner(ProjectTest):
    def setUp(self) -> None:
        super().setUp()
        self.copy_project()
        # Neither the tests' broker nor their clients may use what is meant for production.
        self.variables |= {"DATABASE_URL": "production", "JWT_ENABLED": "true", "REGENT_PORT": "production"}

    def test_the_projects_tests_pass(self) -> None:
        labels = ["cases"] if site.has_tasks else ["cases.test_scope", "cases.test_testing"]
        output = self.manage("test", *labels).ends()
        self.assertNotIn("Exception ignored", output)
        self.assert_test_databases_are_dropped()

    def test_a_job_does_not_inherit_the_schema_of_django_tenants(self) -> None:
        self.configure("INSTALLED_APPS += ['django.contrib.contenttypes']")
        self.configure("DATABASES['default']['ENGINE'] = 'django_tenants.postgresql_backend'")
        (self.folder / "test_tenants.py").write_text(WITH_TENANTS)
        self.manage("test", "test_tenants").ends()

    def test_a_missing_binary_is_named(self) -> None:
        self.configure("REGENT_BINARY = 'nowhere/regent'")
        self.assertIn("need the program 'nowhere/regent'", self.manage("test", "cases.test_testing").ends(1))

    def test_a_database_that_is_not_for_tests_is_refused(self) -> None:
        self.create_database()
        program = "from regent_client.django.testing import running_broker; running_broker().__enter__()"
        self.assertIn("is not a test database", self.manage("shell", "-c", program).ends(1))

    @slow
    def test_in_parallel_and_with_kept_databases(self) -> None:
        for flags in (["--keepdb"], ["--keepdb"], ["--noinput"]):
            self.manage("test", "cases.test_testing", "--parallel", "2", *flags).ends()
        self.assert_test_databases_are_dropped()

    @slow
    def test_a_broker_ends_with_a_killed_test_process(self) -> None:
        (self.folder / "test_failing.py").write_text(FAILS_BESIDE_A_BROKER)
        self.assertIn("FAILED (failures=1)", self.manage("test", "test_failing", "--parallel", "2", "--failfast").ends(1))
        self.assert_test_databases_are_dropped()

    @slow
    def test_with_an_assumed_role(self) -> None:
        site.sql("CREATE ROLE owner CREATEDB ROLE mysite")
        self.configure("DATABASES['default']['OPTIONS'] = {'assume_role': 'owner'}")
        self.manage("test", "cases.test_testing").ends()

    @slow
    def test_with_djangos_pool(self) -> None:
        if self.spawn("python", "-c", "import psycopg_pool").wait():
            self.skipTest("needs psycopg 3")
        self.configure("DATABASES['default'] |= {'CONN_MAX_AGE': 0, 'OPTIONS': {'pool': {'min_size': 1, 'max_size': 4}}}")
        self.manage("test", "cases.test_testing", "cases.test_scope", "--exclude-tag", "persistent", "--parallel", "2").ends()
        self.assert_test_databases_are_dropped()
