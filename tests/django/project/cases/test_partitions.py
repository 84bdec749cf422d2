from django.core.management import CommandError
from django.tasks.signals import task_finished
from django.test import TestCase, override_settings
from regent_client.django.backend import in_partition
from regent_client.django.testing import BrokerTestCase
from shop.models import notes
from shop.tasks import follow, note, odd

from .support import dead_letters, options, regent, wait_until, work


class Partitions(BrokerTestCase):
    def test_a_customer_waits_only_for_its_own_tasks(self) -> None:
        in_partition(odd.throttled, 7).enqueue()
        in_partition(note, "7").enqueue("behind")
        with options(PUSH="http"):
            in_partition(odd.throttled, 9).enqueue()
            in_partition(note, 9).enqueue("behind, over HTTP")
        in_partition(note, 8).enqueue("other")
        note.enqueue("default")
        with options(QUEUE_OPTIONS={"default": {"ordered": True}}):
            work()
        self.assertEqual(notes(), ["default", "other"])

    @options(QUEUE_OPTIONS={"default": {"ordered": True}})
    def test_a_failing_task_keeps_its_place_unless_the_worker_has_a_limit(self) -> None:
        for customer, flags in (("ann", ["--retry-limit", "1"]), ("bob", []), ("eve", ["--retry-limit", "unlimited"])):
            in_partition(follow, customer).enqueue(*["fail"] * 9)
            in_partition(note, customer).enqueue(customer)
            work(*flags)
        self.assertEqual((notes(), dead_letters()), (["ann"], ["ValueError: broken"]))

    def test_tasks_that_a_named_group_has_finished_run_again_only_on_request(self) -> None:
        note.enqueue("again")
        wait_until(lambda: regent.queue("default").work(repr, group="earlier", until_empty=True) == "empty")
        self.assertRaisesRegex(CommandError, "start", work)
        work("--start", "all")
        self.assertEqual(notes(), ["again"])

    def test_each_customer_has_its_own_limit_and_the_worker_sees_the_partition(self) -> None:
        def record(task_result: object, **_: object) -> None:
            ran.append(task_result.task)

        ran, sent = [], [in_partition(note, customer).using(queue_name="mail") for customer in ("ann", "ann", "bob")]
        task_finished.connect(record)
        for task in sent:
            task.enqueue("sent")
        with options(QUEUE_OPTIONS={"mail": {"max_rate_per_partition": "1/hour"}}):
            work()
        self.assertCountEqual(ran, sent[1:])


class WithoutBroker(TestCase):
    def test_a_missing_name_is_refused(self) -> None:
        for partition in (None, "", True, object()):
            self.assertRaisesRegex(ValueError, "partition must be", in_partition, note, partition)
        self.assertRaisesRegex(TypeError, "must be a task", in_partition, "ann", note)

    @override_settings(TASKS={"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}})
    def test_another_backend_ignores_the_partition(self) -> None:
        in_partition(note, "ann").enqueue("immediate")
        self.assertEqual(notes(), ["immediate"])
