import sys
from collections.abc import Sequence

from .._errors import Cancelled, UnavailableError
from .._log import log
from .._signals import Ending, Shutdown
from .consumer import Consumer
from .exchange import Exchange
from .run import Run

# A runner keeps its timer unless it must wake this much earlier.
TIMER_SLACK_SECONDS = 0.001


class Crew:
    """The consumers of one call of `work`. They shut down together, also when one of them fails."""

    def __init__(self, consumers: Sequence[Consumer], shutdown: Shutdown, now: float) -> None:
        if not consumers:
            raise ValueError("work needs at least one worker, such as queue.worker(handler)")
        self.consumers, self._shutdown = consumers, shutdown
        self.failure: BaseException | None = None
        self._was_requested = False
        self._draining = [consumer for consumer in consumers if consumer.plan.until_empty]
        self._busy_at, self._was_busy = now, False
        self._under_way: set[Exchange] = set()
        # Threads or tasks that were started for a job, and have not yet taken it.
        self._recruited = dict.fromkeys(consumers, 0)

    def fail(self, error: BaseException | None) -> None:
        if self.failure is None:
            self.failure = error

    def exchanges(self, now: float) -> list[tuple[Consumer, Exchange]]:
        for consumer in self.consumers:
            self.fail(consumer.failure)
        for consumer in self.consumers if self._is_stopping() else self._drained(now):
            consumer.stop(now, self._shutdown.is_urgent())
        wanted = [(consumer, exchange) for consumer in self.consumers for exchange in consumer.exchanges(now)]
        self._under_way.update(exchange for _, exchange in wanted)
        return wanted

    def answer(self, exchange: Exchange, result: object, now: float) -> None:
        if exchange not in self._under_way:
            return
        self._under_way.remove(exchange)
        if isinstance(result, UnavailableError):
            if not isinstance(result, Cancelled):
                log.warning("%s", result)
        elif isinstance(result, Exception):
            self.fail(result)
        exchange.done(result, now)

    def holds_jobs(self, now: float) -> bool:
        holds = False
        for consumer in self.consumers:
            holds |= consumer.holds_jobs(now)
        return holds

    def recruit(self, consumer: Consumer, now: float, at_most: int = sys.maxsize) -> int:
        """How many more threads or tasks should call `take`, so that `at_most` are on their way."""
        count = 0 if self._is_stopping() else max(min(consumer.startable(now), at_most) - self._recruited[consumer], 0)
        self._recruited[consumer] += count
        return count

    def arrive(self, consumer: Consumer) -> None:
        """Notes that a recruited thread or task has begun."""
        self._recruited[consumer] -= 1

    def take(self, consumer: Consumer, now: float) -> Run | None:
        return None if self._is_stopping() or self.holds_jobs(now) else consumer.take(now)

    def idle_seconds(self, now: float) -> float:
        return min(consumer.idle_seconds(now) for consumer in self.consumers)

    def has_stopped(self, now: float) -> bool:
        return all(consumer.has_stopped(now) for consumer in self.consumers)

    def close(self, now: float) -> None:
        for consumer in self.consumers:
            self.fail(consumer.failure)
            consumer.stop(now)
            consumer.interrupt_all("the worker has stopped", now)
        while self._under_way:
            self._under_way.pop().cancel()
        if any(consumer.is_busy for consumer in self.consumers):
            log.warning("stopped before all acks were confirmed, so some jobs may run again")

    def ending(self) -> Ending:
        """Raises the failure, if any. A signal counts also while the last acks are sent, because the program would never learn of it."""
        if self.failure is not None:
            raise self.failure
        if self._is_stopping():
            return self._shutdown.ending
        return "empty" if all(consumer.finding == "empty" for consumer in self._draining) else "pending"

    def _is_stopping(self) -> bool:
        self._was_requested = self._was_requested or self._shutdown.is_requested()
        return self.failure is not None or self._was_requested

    def _drained(self, now: float) -> Sequence[Consumer]:
        """A handler can push to another queue, so each queue must be found empty after the last job of all has ended."""
        if not self._draining:
            return ()
        is_busy = any(consumer.is_busy for consumer in self._draining)
        if is_busy or self._was_busy:
            self._busy_at = now
        self._was_busy = is_busy
        is_done = all(consumer.empty_at >= self._busy_at and consumer.finding != "arriving" for consumer in self._draining)
        return self._draining if is_done and not is_busy else ()
