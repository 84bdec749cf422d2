"""When acks and pushes wait to share a request. These tests supply the time."""

import contextvars
import heapq
import json
import math
import random
import unittest

from regent_client._api import Api
from regent_client._codec import Codec
from regent_client._crowding import Crowding, has_just_returned, note_return
from regent_client._job import BaseJob
from regent_client._work.consumer import Consumer
from regent_client._work.options import Plan, Source
from regent_client._work.pace import BATCH_MAX
from test_work import NAMESPACE, QUEUE, deliveries, popped


class Acks(unittest.TestCase):
    def after_one_ack(self, count: int = 3, source: Source = QUEUE, has_hint: bool = True, at: float = 0, **options: object) -> None:
        self.consumer = Consumer(Api("http://127.0.0.1"), Plan.of(source, Codec(), print, options), BaseJob, 0)
        jobs = [{**job, "queue": "q"} for job in deliveries(*(f"a{number}" for number in range(count)))]
        self.consumer.exchanges(0)[0].done(popped("l", jobs, ordered=True) | ({"acksMayWait": True} if has_hint else {}), 0)
        self.finish(at)
        self.assertEqual(self.sent(at), 1)

    def finish(self, now: float, error: Exception | None = None) -> None:
        self.consumer.finish(self.consumer.take(now), error, now)

    def sent(self, now: float) -> int:
        for exchange in self.consumer.exchanges(now):
            if (request := next(exchange.steps)).path.endswith("ack/batch"):
                count = len(json.loads(request.body)["acknowledgments"])
                exchange.done([{"success": True}] * count, now)
                return count
        return 0

    def test_acks_share_a_request_every_20_ms_if_the_pop_allows_it(self) -> None:
        self.after_one_ack()
        for now in (0.005, 0.015):
            self.finish(now)
            self.assertEqual(self.sent(now), 0)
        self.assertAlmostEqual(self.consumer.idle_seconds(0.015), 0.005)
        self.assertEqual(self.sent(0.02), 2)

    def test_no_ack_waits_without_the_hint_or_if_the_worker_needs_it(self) -> None:
        for options in ({"has_hint": False}, {"source": NAMESPACE}, {"until_empty": True}):
            self.after_one_ack(**options)
            self.finish(0.001)
            self.assertEqual(self.sent(0.001), 1, options)

    def test_a_nack_takes_the_waiting_acks_along(self) -> None:
        self.after_one_ack()
        self.finish(0.001)
        self.finish(0.001, OSError())
        self.assertEqual(self.sent(0.001), 2)

    def test_a_shutdown_ends_the_wait(self) -> None:
        self.after_one_ack(2)
        self.finish(0.001)
        self.consumer.stop(0.001)
        self.assertEqual((self.sent(0.001), self.consumer.has_stopped(0.001)), (1, True))

    def test_many_acks_leave_before_they_stop_the_pops(self) -> None:
        self.after_one_ack(BATCH_MAX + 1)
        for _ in range(BATCH_MAX):
            self.finish(0.001)
        self.assertEqual(self.sent(0.001), BATCH_MAX)

    def test_a_wait_causes_no_renewal(self) -> None:
        self.after_one_ack(2, at=9.995, concurrency=2)
        self.finish(10.001)
        self.assertEqual(self.sent(10.001), 1)


RESPONSE_SECONDS = 0.002


def simulate(arrivals: list[float], think_seconds: float = math.inf, knows_callers: bool = True) -> tuple[int, int, int]:
    """Returns the pushes, the requests and the waits of ten seconds. A caller pushes again `think_seconds` after its response."""
    crowding, now, pushes, requests, waits = Crowding(), 0.0, 0, 0, 0
    coming = [(at, number, contextvars.Context()) for number, at in enumerate(arrivals)]
    line: list[tuple[int, contextvars.Context]] = []

    def arrive(until: float) -> None:
        while coming and coming[0][0] <= until:
            at, number, caller = heapq.heappop(coming)
            crowding.arrive(not (knows_callers and caller.run(has_just_returned, at)))
            line.append((number, caller))

    while (line or coming) and (now := now if line else max(now, coming[0][0])) < 10:
        arrive(now)
        waits += crowding.wait_seconds(now) > 0
        while (seconds := crowding.wait_seconds(now)) > 1e-9:
            arrive(now := min(now + seconds, coming[0][0] if coming else math.inf))
        batch, line = line, []
        crowding.start_request(now, is_full=False)
        arrive(now := now + RESPONSE_SECONDS)
        crowding.end_request(now)
        for number, caller in batch:
            caller.run(note_return, now)
            heapq.heappush(coming, (now + think_seconds, number, caller))
        pushes, requests = pushes + len(batch), requests + 1
    return pushes, requests, waits


class Pushes(unittest.TestCase):
    def events(self, rate: int) -> list[float]:
        generator = random.Random(1)
        return sorted(generator.uniform(0, 10) for _ in range(10 * rate))

    def test_rare_pushes_never_wait(self) -> None:
        self.assertEqual(simulate(self.events(100))[2], 0)

    def test_frequent_independent_pushes_share_a_request_every_6_ms(self) -> None:
        self.assertLess(simulate(self.events(2000))[1], 1700)

    def test_callers_that_await_each_push_never_wait(self) -> None:
        for callers in (1, 2, 8, 32):
            for think_seconds in (0.0001, 0.001, 0.005):
                self.assertEqual(simulate([number / callers / 250 for number in range(callers)], think_seconds)[2], 0)

    def test_a_fixed_number_of_callers_in_new_tasks_rarely_waits(self) -> None:
        for callers in (1, 2, 8, 32):
            waits = simulate([number / callers / 250 for number in range(callers)], 0.0001, knows_callers=False)[2]
            self.assertLessEqual(waits, 0 if callers <= 2 else 80)

    def test_a_crowded_line_does_not_wait_after_a_full_request_or_a_quiet_time(self) -> None:
        for now, is_full, waits in ((0, False, True), (0, True, False), (1, False, False)):
            crowding = Crowding()
            for _ in range(10):
                crowding.start_request(0, is_full=False)
                for _ in range(3):
                    crowding.arrive(may_wait=True)
                crowding.end_request(0)
            crowding.start_request(now, is_full)
            crowding.end_request(now)
            self.assertEqual(crowding.wait_seconds(now) > 0, waits)
