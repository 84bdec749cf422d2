import contextvars
import inspect
import math
import os
import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from .._clock import monotonic
from .._fork import end_child
from .._job import BaseJob, Job
from .._signals import Ending
from .._work.consumer import TICK_SECONDS, Consumer
from .._work.crew import TIMER_SLACK_SECONDS, Crew
from .._work.exchange import Exchange
from .._work.options import Plan
from .._work.run import Run, WrongForm
from .threads import Threads
from .transport import Cancellation, Transport


class Runner:
    """Carries out the decisions of a crew in threads. One lock guards the crew, and is never held during a request or a handler."""

    def __init__(self, crew: Crew, transports: Mapping[Consumer, Transport]) -> None:
        self._crew, self._transports = crew, transports
        self._changed = threading.Condition(threading.Lock())
        self._ended = threading.Event()
        self._is_over = False
        # When the supervisor wakes by itself.
        self._wake_at = math.inf
        self._senders = Threads("regent-client")
        self._handlers = {consumer: Threads("regent-handler") for consumer in crew.consumers}
        self._pid = os.getpid()
        # The token function may read the context variables of the caller.
        self._context = contextvars.copy_context()

    def run(self) -> Ending:
        # The caller only waits, so that an exception from a signal handler cannot leave the crew half changed.
        self._senders.start(self._supervise)
        try:
            self._wait()
        except BaseException as error:
            self._crew.fail(error)
            self._wait()
            raise
        return self._crew.ending()

    def _wait(self) -> None:
        # The timeout lets this thread handle a signal that the kernel delivered to another.
        while not self._ended.wait(TICK_SECONDS):
            pass

    def _supervise(self) -> None:
        with self._changed:
            self._guard(self._dispatch_until_stopped)
            # Under gevent, a forked child inherits this thread, and must leave the parent's work and sockets alone.
            if os.getpid() != self._pid:
                return
            self._is_over = True
            self._guard(lambda: self._crew.close(monotonic()))
            for threads in (self._senders, *self._handlers.values()):
                threads.close()
        self._ended.set()

    def _guard(self, function: Callable[..., None], *arguments: object) -> None:
        try:
            function(*arguments)
        except BaseException as error:
            self._crew.fail(error)

    def _dispatch_until_stopped(self) -> None:
        while self._dispatch(now := monotonic()):
            self._wake_at = now + self._crew.idle_seconds(now)
            self._changed.wait(self._wake_at - now)

    def _dispatch_in_passing(self) -> None:
        """Saves a switch to the supervisor, which wakes only if it has to end or to sleep less."""
        if not self._dispatch(now := monotonic()) or now + self._crew.idle_seconds(now) < self._wake_at - TIMER_SLACK_SECONDS:
            self._changed.notify()

    def _dispatch(self, now: float) -> bool:
        """Starts the requests and the handlers that are due, and returns whether the work goes on."""
        crew = self._crew
        if self._is_over or os.getpid() != self._pid:
            return False
        try:
            for consumer, exchange in crew.exchanges(now):
                cancellation = Cancellation()
                exchange.cancel = cancellation.cancel
                self._senders.start(partial(self._guard, self._send, consumer, exchange, cancellation))
            for consumer in () if crew.holds_jobs(now) else crew.consumers:
                # One thread finishes many quick jobs before a second has woken. If the jobs are slow, the threads double with each round.
                for _ in range(crew.recruit(consumer, now, at_most=max(consumer.running, 1))):
                    self._handlers[consumer].start(partial(self._guard, self._run_jobs, consumer))
            self._is_over = crew.has_stopped(now)
        except BaseException as error:
            crew.fail(error)
            self._is_over = True
        return not self._is_over

    def _send(self, consumer: Consumer, exchange: Exchange, cancellation: Cancellation) -> None:
        try:
            result = self._context.copy().run(self._transports[consumer].run, exchange.steps, cancellation)
        except Exception as error:
            result = error
        with self._changed:
            self._senders.announce_idle()
            self._crew.answer(exchange, result, monotonic())
            self._dispatch_in_passing()

    def _run_jobs(self, consumer: Consumer) -> None:
        with self._changed:
            self._crew.arrive(consumer)
            run = self._take(consumer, monotonic())
            self._dispatch_in_passing()
        while run:
            raised = None
            try:
                contextvars.Context().run(_call, consumer.plan, run)
            except BaseException as error:
                raised = error
            if os.getpid() != self._pid:
                end_child(raised)
            run.log_failures(raised)
            with self._changed:
                consumer.finish(run, raised, now := monotonic())
                if run := self._take(consumer, now):
                    # The supervisor runs once for many quick jobs, so their acks share a request.
                    self._changed.notify()
                else:
                    self._dispatch_in_passing()

    def _take(self, consumer: Consumer, now: float) -> Run | None:
        if run := self._crew.take(consumer, now):
            run.cancel = partial(_set_lease_lost, run.jobs)
        else:
            self._handlers[consumer].announce_idle()
        return run


def _set_lease_lost(jobs: list[BaseJob[Any]], _reason: str) -> None:
    for job in jobs:
        if isinstance(job, Job):
            job.lease_lost.set()


def _call(plan: Plan, run: Run) -> None:
    if (argument := run.argument()) is None:
        return
    if not plan.around:
        return _handle(plan, run, argument)
    if not isinstance(wrapper := plan.around(argument), AbstractContextManager):
        raise WrongForm("around must return a blocking context manager, as a function with @contextmanager does")
    with wrapper:
        _handle(plan, run, argument)
    run.raise_suppressed()


def _handle(plan: Plan, run: Run, argument: object) -> None:
    with run:
        if inspect.iscoroutine(result := plan.handler(argument)):
            result.close()
            raise WrongForm("the handler is a coroutine function, so use it with AsyncRegent")
