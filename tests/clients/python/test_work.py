"""Pacing, leases and batching. The worker's decisions need no I/O, so these tests supply its time and its responses."""

import contextlib
import json
import logging
import math
import re
import unittest
from collections import deque
from unittest import mock
from urllib.parse import parse_qsl

from regent_client import AuthError, Message, PushError, Regent, RequestError, RetryLater, UnavailableError
from regent_client._api import Api, Response, read_any
from regent_client._codec import Codec
from regent_client._job import BaseJob
from regent_client._json import BATCH_BYTES
from regent_client._pushes import KeyOrder, Push, Timers, next_batch, remove_finished, send_batch
from regent_client._work.consumer import Consumer
from regent_client._work.lease import Lease
from regent_client._work.options import Plan, Source
from regent_client._work.pace import BATCH_MAX, Pace
from regent_client.testing import capture_pushes, make_job

logging.disable()
QUEUE, NAMESPACE = Source("queue", "q"), Source("namespace", "mail")
FIRST_DELIVERY = {"attempt": 1, "failures": 0, "retryLimit": 0, "data": None}


def popped(lease_id, messages, ordered=False):
    return {"leaseId": lease_id, "ordered": ordered, "retryLimit": 0, "leaseSeconds": 30, "messages": messages}


def deliveries(*names):
    return [
        {"id": name, "transactionId": name, "partition": name[0], "partitionId": name[0], "offset": offset, **FIRST_DELIVERY}
        for offset, name in enumerate(names)
    ]


class Pacing(unittest.TestCase):
    def after(self, count, seconds, ordered):
        pace = Pace(4)
        pace.ordered = ordered
        for _ in range(count):
            pace.record(seconds)
        return pace

    def test_slow_jobs_are_taken_only_for_free_slots(self):
        for ordered in (True, False):
            self.assertEqual([self.after(50, 1, ordered).batch(free, 0) for free in (0, 3)], [0, 3])

    def test_quick_jobs_are_taken_ahead_up_to_a_limit(self):
        self.assertEqual([self.after(5000, 0.009, ordered).batch(1, 0) for ordered in (True, False)], [11, 45])
        self.assertEqual(self.after(5000, 0, False).batch(4, 0), BATCH_MAX)
        self.assertEqual(self.after(5000, 0, False).batch(0, 600), 0)

    def test_batches_shrink_after_a_quiet_time(self):
        pace = self.after(500, 0, False)
        for _ in range(9):
            pace.decay()
        self.assertEqual(pace.batch(4, 0), 4)


class Leases(unittest.TestCase):
    def test_a_lane_is_a_partition_or_one_unordered_job(self):
        for ordered, lengths in ((True, [2, 1]), (False, [1, 1, 1])):
            self.assertEqual([lane.length for lane in Lease("l", ordered, 30, 0, 0).split(deliveries("a1", "a2", "b"))], lengths)

    def test_a_renewal_is_due_after_a_third(self):
        lease = Lease("l", True, 30, 0, 0)
        self.assertEqual([lease.is_due(now) for now in (9, 11, 31)], [False, True, False])
        lease.renewed(11)
        self.assertEqual((lease.expires_at, lease.is_due(20)), (41, False))

    def test_a_late_renewal_holds_jobs_briefly(self):
        lease = Lease("l", True, 30, 0, 0)
        self.assertEqual([lease.holds_jobs(now) for now in (11, 20, 21, 23)], [False, True, True, False])

    def test_a_lease_expires_by_its_request_but_is_first_renewed_by_its_response(self):
        lease = Lease("l", True, 30, 0, 9)
        self.assertEqual((lease.is_in_doubt, lease.expires_at, lease.is_due(18), lease.is_due(20)), (False, 30, False, True))


class ConsumerTest(unittest.TestCase):
    def holding(self, names, **options):
        return self.after_pop(QUEUE, deliveries(*names), **options)

    def after_pop(self, source, messages, ordered=True, **options):
        api = Api("http://127.0.0.1")
        self.consumer = Consumer(api, Plan.of(source, Codec(), print, options, "size" in options), BaseJob, 0)
        self.consumer.exchanges(0)[0].done(popped("l", messages, ordered), 0)
        return self.consumer

    def acks(self, now, code=None):
        for exchange in self.consumer.exchanges(now):
            if (request := next(exchange.steps)).path.endswith("ack/batch"):
                acks = json.loads(request.body)["acknowledgments"]
                exchange.done([{"success": not code, "code": code, "error": "any text"}] * len(acks), now)
                return [(ack["transactionId"], ack.get("status"), ack.get("started")) for ack in acks]
        return []


class Decisions(ConsumerTest):
    def test_acks_share_a_request_and_are_repeated_in_order(self):
        consumer = self.holding(["a1", "a2", "a3"])
        consumer.finish(consumer.take(0), None, 0)
        self.assertEqual(self.acks(0, "retryable"), [("a1", None, None)])
        consumer.finish(consumer.take(0), OSError(), 0)
        self.assertEqual((self.acks(0), self.acks(1)), ([], [("a1", None, None), ("a2", "failed", True)]))
        self.assertFalse(consumer.is_busy)

    def test_jobs_without_a_slot_are_handed_back(self):
        self.holding("ab").take(0)
        self.assertEqual((self.acks(0.5), self.acks(2)), ([], [("b", "retry", False)]))

    def test_a_shutdown_ends_its_pop_before_it_hands_jobs_back(self):
        consumer = self.holding("a", size=2, wait=60)
        self.acks(0)
        consumer.stop(0)
        self.assertEqual([self.acks(now) for now in (0.5, 1.1, 1.2)], [[], [], [("a", "retry", False)]])
        self.assertTrue(consumer.has_stopped(1.2))

    def test_nothing_is_acknowledged_after_a_lost_lease(self):
        run = self.holding(["a1", "a2"]).take(0)
        self.acks(31)
        self.consumer.finish(run, None, 32)
        self.assertEqual((run.is_interrupted, self.acks(32), self.consumer.is_busy), (True, [], False))

    def test_the_jobs_of_a_late_response_start_only_after_a_renewal(self):
        for is_alive in (True, False):
            consumer = Consumer(Api("http://127.0.0.1"), Plan.of(QUEUE, Codec(), print, {}), BaseJob, 0)
            consumer.exchanges(0)[0].done(popped("l", deliveries("a")), 40)
            (renewal,) = consumer.exchanges(40)
            self.assertEqual((next(renewal.steps).path, consumer.take(50)), ("/api/v1/lease/l/extend", None))
            renewal.done({"success": is_alive}, 50)
            self.assertEqual(bool(consumer.take(50)), is_alive)

    def test_a_rejected_ack_ends_its_lane_unless_a_later_own_ack_covers_it(self):
        for own_ack in ("sql", "none"):
            consumer = self.holding(["a1", "a2"])
            consumer.finish(consumer.take(0), None, 0)
            run = consumer.take(0)
            run.jobs[0]._own_ack = own_ack
            self.acks(0, "lease_lost")
            self.assertEqual(run.parts[0][0].lost, own_ack == "none")

    def test_a_lane_goes_on_only_if_its_own_ack_committed(self):
        for code in ("already_completed", None, "lease_lost", "rejected", "retryable"):
            run = self.holding(["a1", "a2"]).take(0)
            run.jobs[0]._own_ack = "sql"
            self.consumer.finish(run, None, 0)
            self.assertIsNone(self.consumer.take(0))
            self.acks(0, code)
            self.assertEqual(bool(self.consumer.take(0)), code == "already_completed")

    def test_the_last_own_ack_is_checked_only_before_a_renewal(self):
        consumer = self.holding("ab", concurrency=2)
        run, _slow = consumer.take(0), consumer.take(0)
        run.jobs[0]._own_ack, run.jobs[0]._ack_call = "sql", "returned"
        consumer.finish(run, None, 0)
        self.assertEqual((self.acks(1), self.acks(11)), ([], [("a", "failed", True)]))

    def test_a_hung_transaction_keeps_neither_a_slot_nor_other_acks_waiting(self):
        consumer = self.holding(["a1", "a2", "b"], timeout_seconds=0.2)
        consumer.take(0).jobs[0]._own_ack = "sql"
        (unanswered,) = consumer.exchanges(0.3)
        self.assertEqual([ack["status"] for ack in json.loads(next(unanswered.steps).body)["acknowledgments"]], ["failed", "retry"])
        consumer.finish(consumer.take(0.3), None, 0.3)
        self.assertEqual(self.acks(0.3), [("b", None, None)])

    def test_a_batch_starts_when_it_is_full_or_due(self):
        consumer = self.holding("abc", size=2, wait=5, concurrency=2)
        self.assertEqual([run and len(run.jobs) for run in map(consumer.take, (0, 4, 5))], [2, None, 1])

    def test_a_partition_is_in_one_batch_at_a_time(self):
        consumer = self.holding(["a1", "a2", "a3"], size=2, concurrency=2)
        run = consumer.take(0)
        self.assertIsNone(consumer.take(0))
        consumer.finish(run, None, 0)
        self.assertEqual([job.id for job in consumer.take(0).jobs], ["a3"])

    def test_a_waiting_job_runs_after_the_batch_of_its_earlier_jobs(self):
        messages = deliveries("a1", "a2", "a3", "b")
        messages[1]["deadLettersBefore"] = 2
        consumer = self.after_pop(QUEUE, messages, size=9)
        first = consumer.take(0)
        consumer.finish(first, None, 0)
        batches = [[(job.id, job.dead_letters_before) for job in run.jobs] for run in (first, consumer.take(0))]
        self.assertEqual(batches, [[("a1", 0), ("b", 0)], [("a2", 2), ("a3", 0)]])

    def test_more_than_ten_abandoned_handlers_stop_the_worker(self):
        for count in (10, 11):
            consumer = self.holding("abcdefghijk"[:count], concurrency=10, timeout_seconds=0.2)
            for now in (0, 0.3, 0.6, 5):
                self.acks(now)
                while consumer.take(now):
                    pass
            self.assertEqual("abandoned" in str(consumer.failure), count > 10)

    def test_only_jobs_with_an_unexplained_delivery_take_turns(self):
        for failures, both_run in ((4, True), (3, False)):
            suspect = {**deliveries("a")[0], "suspect": True, "attempt": 5, "failures": failures}
            with mock.patch("regent_client._work.suspects._workers", set()):
                consumers = [self.after_pop(QUEUE, [dict(suspect)]) for _ in range(2)]
            self.assertEqual([bool(consumer.take(1)) for consumer in consumers], [True, both_run])

    def test_retry_delays(self):
        for delays, expected in ((None, [2000, 10_000, 50_000, 2_592_000_000]), ([1, 3], [1000, 3000, 3000, 3000]), ([], [0] * 4)):
            plan = Plan.of(QUEUE, Codec(), print, {"retry_delays": delays})
            self.assertEqual(list(map(plan.retry_delay_ms, (0, 1, 2, 999))), expected)

    def test_only_the_options_that_were_set_outrank_the_queue(self):
        for options, in_pop, in_nack in (
            ({}, {"fallbackMaxDeliveries": "5"}, {"fallbackDelayMs": 2000}),
            (
                {"retry_limit": math.inf, "max_deliveries": 0, "retry_delays": []},
                {"retryLimit": "unlimited", "deliveryLimit": "0", "fallbackMaxDeliveries": "0"},
                {"retryLimit": "unlimited", "delayMs": 0, "fallbackDelayMs": 0},
            ),
            ({"retry_limit": 0}, {"retryLimit": "0", "fallbackMaxDeliveries": "5"}, {"retryLimit": 0, "fallbackDelayMs": 2000}),
        ):
            consumer = self.holding("a", **options)
            consumer.finish(consumer.take(0), OSError(), 0)
            ack, pop = (next(exchange.steps) for exchange in consumer.exchanges(0))
            for sent, expected in (
                (dict(parse_qsl(pop.path)), {"keepOrder": "true", **in_pop}),
                (json.loads(ack.body)["acknowledgments"][0], {"keepOrder": True, **in_nack}),
            ):
                self.assertEqual({name: sent[name] for name in sent if re.search("Order|Limit|Deliveries|elayMs", name)}, expected)

    def test_a_bad_option_is_named(self):
        for limit in (-1, 1.5, True, "3", math.nan):
            self.assertRaisesRegex(ValueError, "retry_limit must be", Plan.of, QUEUE, Codec(), print, {"retry_limit": limit})
        for name, value in {"group": 1, "start": "x", "timeout_seconds": 0, "retry_delays": 5, "newest_only": True, "size": 2}.items():
            self.assertRaisesRegex((TypeError, ValueError), name, Plan.of, QUEUE, Codec(), print, {name: value})

    def test_a_string_is_a_switch_only_if_it_means_true(self):
        queue = Regent("http://127.0.0.1").queue("q")
        for name, call in (
            ("newest_only", lambda **option: queue.worker(print, group="g", **option)._plan.newest_only),
            ("halve", lambda **option: queue.batch_worker(print, **option)._plan.halve),
            ("wait_for_earlier", lambda **option: "headers" in queue.message(1, **option).item),
            ("require_transaction", lambda **option: Regent("http://127.0.0.1", **option)._receipts._is_checked),
        ):
            self.assertEqual([call(**{name: value}) for value in (0, "", 1, "True")], [False, False, True, True])
            self.assertRaisesRegex(ValueError, f"{name} must be True or False", call, **{name: "false"})

    def test_a_bad_option_of_a_push_is_named(self):
        for name, value in (("delay", "5"), ("delay", math.inf), ("partition", {1}), ("id", b"1"), ("id", "\udc80"), ("key", "")):
            self.assertRaisesRegex((TypeError, ValueError), f"{name} must be", Message, "q", 1, **{name: value})


class Postponing(ConsumerTest):
    def test_the_pause_precedes_the_acks_and_covers_an_open_pop(self):
        consumer = self.holding(["a1", "a2", "b"], ordered=False)
        run = consumer.take(0)
        for _ in range(100):
            consumer._pace.record(0)
        (pop,) = consumer.exchanges(0)
        consumer.finish(run, RetryLater(30, whole_partition=True), 0)
        (pause,) = consumer.exchanges(0)
        self.assertRegex(next(pause.steps).path, "/queues/q/partitions/a/pause$")
        pop.done(popped("late", deliveries("a3")), 0)
        (pop,) = consumer.exchanges(0)
        self.assertIn("/pop/", next(pop.steps).path)
        pause.done(None, 0)
        # This pop began before the pause was stored.
        pop.done(popped("later", deliveries("a4")), 0)
        self.assertEqual((consumer.take(0).jobs[0].id, consumer.take(0)), ("b", None))
        self.assertEqual(self.acks(0), [("a1", "retry", True), *((name, "retry", False) for name in ("a2", "a3", "a4"))])

    def test_a_text_is_no_switch(self):
        self.assertRaisesRegex(ValueError, "whole_partition", RetryLater, 1, whole_partition="false")


class Namespaces(ConsumerTest):
    def holding(self, names, **options):
        return self.after_pop(NAMESPACE, [{**one, "queue": "mail.bulk"} for one in deliveries(*names)], **options)

    def test_slow_prefetched_jobs_soon_make_way(self):
        self.assertEqual(self.holding("ab", ordered=False).take(0).jobs[0].queue, "mail.bulk")
        self.assertEqual((self.acks(0.2), self.acks(0.3)), ([], [("b", "retry", False)]))

    def test_overdue_jobs_take_younger_ones_back_and_end_prefetching(self):
        consumer = self.holding("ef", ordered=False)
        consumer.take(0)
        for _ in range(100):
            consumer._pace.record(0)
        young = {**deliveries("g")[0], "queue": "mail.bulk"}
        consumer.exchanges(0)[0].done(popped("young", [young]), 0.2)
        self.assertEqual(self.acks(0.3), [("f", "retry", False), ("g", "retry", False)])
        self.assertEqual(consumer._pace.batch(1, 0), 1)

    def test_a_pop_waits_briefly_for_earlier_acks(self):
        def methods(now):
            return [next(exchange.steps).method for exchange in consumer.exchanges(now)]

        for is_confirmed in (True, False):
            consumer = self.holding("a")
            consumer.finish(consumer.take(0), None, 0)
            (ack,) = consumer.exchanges(0)
            if is_confirmed:
                ack.done([{"success": True}], 0.1)
            self.assertEqual([methods(0.1), methods(2.1)], [["GET"], []] if is_confirmed else [[], ["GET"]])

    def test_a_partition_keeps_its_slot_only_if_another_is_free(self):
        for names, handed_back in ((["a1", "a2"], []), (["a1", "a2", "b"], [("a2", "retry", False)])):
            consumer = self.holding(names, concurrency=2)
            run, _other = consumer.take(0), consumer.take(0)
            consumer.finish(run, None, 0.3)
            self.assertEqual(self.acks(0.3)[1:], handed_back)

    def test_a_broker_that_is_too_old_stops_a_worker_that_has_met_a_newer_one(self):
        for details in ({}, {"retryLimit": 3}):
            consumer = self.holding("a", concurrency=3)
            consumer.take(0)
            consumer.exchanges(0)[0].done({"leaseId": "old", "ordered": True, "messages": deliveries("b1", "b2"), **details}, 0)
            self.assertIn("needs Regent 0.8.0 or newer", str(consumer.failure))
            self.assertEqual((consumer.take(0), self.acks(0)), (None, [("b1", "retry", False)]))

    def test_bad_input_is_named(self):
        regent = Regent("http://127.0.0.1")
        self.assertRaisesRegex(ValueError, "needs a name", regent.namespace, "")
        self.assertRaisesRegex(ValueError, "single queue", regent.namespace("mail").worker, print, group="g", newest_only=True)


class Tokens(unittest.TestCase):
    def test_an_outage_leaves_the_token_function_its_time(self):
        api = Api("http://127.0.0.1", lambda: "token")
        api._has_succeeded = True
        steps = api.send("GET", "/", None, read_any, "work", total=10**9)

        def respond(now, status):
            with mock.patch("regent_client._api.monotonic", return_value=now):
                next(steps)
                steps.send(Response(status, "", "", ""))

        for now, status in ((0, 401), (1, 503), (3600, 401)):
            respond(now, status)
        self.assertRaises(AuthError, respond, 3631, 401)

    def test_a_token_that_is_no_string_is_named(self):
        steps = Api("http://127.0.0.1", lambda: b"token").send("GET", "/", None, read_any)
        self.assertRaisesRegex(TypeError, "token must be a string", next, steps)


class Pushes(unittest.TestCase):
    def test_a_request_is_bounded_but_never_empty(self):
        for size, count in ((1, 5), (BATCH_BYTES // 3, 2), (2 * BATCH_BYTES, 1)):
            self.assertEqual(len(next_batch(deque([Push([Message("q", "x" * size)])] * 5))), count)

    def test_a_refused_message_fails_only_its_own_call(self):
        valid, invalid = batch = [Push([Message("q", data)]) for data in ("fine", "refuse me")]
        steps, response = send_batch(Api("http://127.0.0.1"), batch), None
        with contextlib.suppress(StopIteration):
            while request := steps.send(response):
                refusal = Response(400, "", "", '{"error": "an item is invalid"}')
                response = refusal if b"refuse me" in request.body else Response(201, "", "", '[{"status": "queued"}]')
        self.assertEqual(valid.outcome, [{"status": "queued"}])
        self.assertRaisesRegex(RequestError, "an item is invalid", invalid.results)

    def test_only_the_messages_that_were_not_spooled_are_sent_again(self):
        def respond(request, *statuses):
            body = json.loads(request.body)
            self.assertIs(body["spoolOrdered"], False)
            rows = [
                {"transaction_id": item["transactionId"], "status": status, **({"code": "not_spooled"} if status == "failed" else {})}
                for item, status in zip(body["items"], statuses, strict=True)
            ]
            return steps.send(Response(201, "", "", json.dumps(rows)))

        for recovers in (True, False):
            line = deque(Push([Message("q", 1, id=id) for id in ids]) for ids in ("ab", "c", "d", "e"))
            mixed, refused, spooled, behind = line
            steps = send_batch(Api("http://127.0.0.1"), [mixed, refused, spooled])
            respond(next(steps), "failed", "buffered", "failed", "buffered")
            again = next(steps)
            self.assertEqual([item["transactionId"] for item in json.loads(again.body)["items"]], ["a", "c"])
            if recovers:
                self.assertRaises(StopIteration, respond, again, "queued", "queued")
                self.assertEqual([one[:2] for one in mixed.results()], [("a", "queued"), ("b", "buffered")])
            else:
                self.assertRaises(StopIteration, steps.send, Response(503, "", "3600", '{"code": "not_spooled"}'))
                remove_finished(line)
                for call, error in ((mixed, PushError), (refused, UnavailableError), (behind, UnavailableError)):
                    self.assertRaises(error, call.results)
            self.assertEqual(spooled.results()[0].status, "buffered")

    def test_a_client_can_allow_the_spool(self):
        steps = send_batch(Regent("http://127.0.0.1", spool_ordered=True)._api, [Push([Message("q", 1)])])
        self.assertEqual(list(json.loads(next(steps).body)), ["items"])

    def test_passing_headers_on_passes_no_wait(self):
        regent = Regent("http://127.0.0.1")
        job = make_job(1, headers={"queen-wait": "earlier", "k": "v"}, queue="mail.bulk", dead_letters_before=2)
        with capture_pushes(regent) as pushes:
            for waits in (False, True):
                regent.queue(job.queue).push(job.dead_letters_before, headers=job.headers, wait_for_earlier=waits)
        seen = [(push.queue, push.data, push.headers, push.wait_for_earlier) for push in pushes]
        self.assertEqual(seen, [("mail.bulk", 2, {"k": "v"}, False), ("mail.bulk", 2, {"k": "v"}, True)])

    def test_an_outage_fails_the_waiting_calls_and_a_refusal_does_not(self):
        for error, count in ((UnavailableError("down"), 3), (RequestError("invalid"), 1)):
            line = deque(Push([Message("q", 1)]) for _ in range(3))
            line[0].fail(error)
            self.assertEqual([call.outcome for call in remove_finished(line)], [error] * count)

    def test_an_outage_during_the_search_for_a_refused_message_fails_the_rest(self):
        batch = [Push([Message("q", data)]) for data in range(2)]
        steps = send_batch(Api("http://127.0.0.1"), batch)
        next(steps)
        steps.send(Response(413, "", "", ""))
        self.assertRaises(StopIteration, steps.send, Response(503, "", "3600", ""))
        self.assertRaises(UnavailableError, batch[1].results)

    def test_a_change_that_gives_up_fails_the_later_changes_of_its_key_but_not_its_repetition(self):
        order, error = KeyOrder(), UnavailableError("down")
        first, second, third, repetition = (Timers([{"queue": "q", "timerKey": "k"}]) for _ in range(4))
        for call in (first, second, third):
            order.enter(call)
        first.fail(error)
        order.leave(first)
        order.enter(repetition)
        self.assertEqual([order.leave(second), order.leave(third)], [[third], [repetition]])
        self.assertEqual([call.outcome for call in (second, third, repetition)], [error, error, None])
