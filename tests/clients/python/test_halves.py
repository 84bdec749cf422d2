"""A batch that raises. These tests supply the worker's time and its responses."""

import json

from regent_client import DeadLetter, RetryLater, TransactionError
from test_work import NAMESPACE, QUEUE, ConsumerTest, deliveries


class Halves(ConsumerTest):
    def holding(self, names, ordered=True, **options):
        return self.after_pop(QUEUE, [{**one, "retryLimit": 3} for one in deliveries(*names)], ordered, **{"size": 99, **options})

    def call(self, raised=None, now=0):
        """Returns the ids that the handler receives."""
        run = self.consumer.take(now)
        names = [job.id for job in run.argument() or ()]
        self.consumer.finish(run, raised, now)
        return names

    def test_halves_run_in_order_and_before_other_jobs(self):
        self.holding(["a1", "a2", "a3", "b1", "b2", "c"], size=4)
        calls = [self.call(raised) for raised in (OSError(), None, DeadLetter(), DeadLetter(), None, None)]
        self.assertEqual(calls[:5], [["a1", "a2", "a3", "b1"], ["a1", "a2"], ["a3", "b1"], ["a3"], ["b1"]])
        self.assertEqual(calls[5], ["b2", "c"])
        self.assertEqual([ack for ack in self.acks(0) if ack[1]], [("a3", "dlq", True)])

    def test_a_partition_is_in_one_half_at_a_time(self):
        consumer = self.holding(["a1", "a2", "a3", "b"], concurrency=3)
        self.call(OSError())
        self.assertEqual([run and [job.id for job in run.jobs] for run in map(consumer.take, (0, 0, 0))], [["a1", "a2"], ["b"], None])

    def test_a_job_that_was_failed_by_name_does_not_run_again(self):
        for ordered, again, acks in (
            (True, [["a1"], ["b"]], [("a1", None, None), ("a2", "dlq", True), ("b", None, None)]),
            (False, [["a1", "a3"], ["b"]], [("a1", None, None), ("a2", "dlq", True), ("a3", None, None), ("b", None, None)]),
        ):
            run = self.holding(["a1", "a2", "a3", "b"], ordered).take(0)
            run.argument()[1].fail(DeadLetter())
            self.consumer.finish(run, OSError(), 0)
            self.assertEqual(([self.call(), self.call()], sorted(self.acks(0)), self.consumer.is_busy), (again, acks, False))

    def test_a_postponement_and_a_time_limit_apply_to_the_whole_batch(self):
        self.holding("ab")
        self.call(RetryLater(1))
        self.assertEqual(sorted(self.acks(0)), [("a", "retry", True), ("b", "retry", True)])
        self.holding("ab", timeout_seconds=1).take(0)
        self.assertEqual(sorted(self.acks(2)), [("a", "failed", True), ("b", "failed", True)])

    def test_only_jobs_that_have_retries_run_again(self):
        messages = [{**one, "queue": "mail.bulk"} for one in deliveries(*"abc")]
        messages[1]["retryLimit"] = 3
        self.after_pop(NAMESPACE, messages, size=3)
        self.call(OSError())
        self.assertEqual((sorted(self.acks(0)), self.call()), ([("a", "failed", True), ("c", "failed", True)], ["b"]))

    def test_halves_outlast_overdue_jobs_and_are_handed_back_at_shutdown(self):
        consumer = self.holding("abcde", False, size=4)
        self.call(OSError())
        self.assertEqual((self.acks(5), self.call(now=5)), ([("e", "retry", False)], ["a", "b"]))
        consumer.stop(5)
        self.assertEqual(sorted(self.acks(5))[2:], [("c", "retry", None), ("d", "retry", None)])
        self.assertTrue(consumer.has_stopped(5))

    def test_waiting_halves_keep_their_lease_and_cause_no_pop(self):
        self.holding("ab")
        self.call(OSError())
        (renewal,) = [next(exchange.steps) for exchange in self.consumer.exchanges(11)]
        self.assertEqual(json.loads(renewal.body), {"seconds": 30})

    def test_a_job_of_the_failed_call_cannot_be_acknowledged(self):
        run = self.holding("ab").take(0)
        self.consumer.finish(run, OSError(), 0)
        self.assertRaisesRegex(TransactionError, "batch has failed", list, run.jobs[0]._begin_ack("sent"))

    def pauses(self, outcomes, **options):
        """The milliseconds for which the worker waits after each call with a single job."""
        consumer, now, pauses = self.holding([f"{number:02}" for number in range(32)], False, lease_seconds=600, **options), 0, []
        for raised in outcomes:
            while len((run := consumer.take(now / 1000)).jobs) > 1:
                consumer.finish(run, OSError(), now / 1000)
            consumer.finish(run, raised, now / 1000)
            pauses.append(next(wait for wait in range(2000) if consumer.startable((now + wait) / 1000 + 1e-9)))
            now += pauses[-1] + 1
        return pauses

    def test_the_pause_doubles_until_a_call_succeeds(self):
        self.assertEqual(self.pauses([OSError()] * 9 + [None, OSError()]), [10, 20, 40, 80, 160, 320, 640, 1000, 1000, 0, 10])
        self.assertEqual(self.pauses([OSError(), DeadLetter(), OSError(), OSError()], retry_delays=[0.03]), [10, 0, 20, 30])
        self.assertEqual(self.pauses([OSError()], retry_delays=[]), [0])
