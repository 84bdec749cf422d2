import asyncio
import contextvars
import inspect
import math
import os
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import Any

from .._api import Steps
from .._clock import Timer, call_later, monotonic
from .._errors import Cancelled
from .._fork import end_child
from .._signals import Ending
from .._work.consumer import Consumer
from .._work.crew import TIMER_SLACK_SECONDS, Crew
from .._work.exchange import Exchange
from .._work.options import Plan
from .._work.run import Run, WrongForm
from . import subtasks

# A handler that blocks delays the renewals of every worker in its loop.
_crews: dict[asyncio.AbstractEventLoop, set[Crew]] = {}
# A loop keeps only weak references to its tasks, and an abandoned handler outlives its runner.
_tasks: set[asyncio.Task[Any]] = set()


class Runner:
    """Carries out the decisions of a crew in tasks."""

    def __init__(self, crew: Crew, senders: Mapping[Consumer, Callable[[Steps[Any]], Coroutine[Any, Any, Any]]]) -> None:
        self._crew, self._senders = crew, senders
        self._loop, self._context, self._pid = asyncio.get_running_loop(), contextvars.copy_context(), os.getpid()
        self._neighbours = _crews.setdefault(self._loop, set())
        self._changed = asyncio.Event()
        self._caller = asyncio.current_task()
        self._timer: Timer | None = None
        self._wake_at = math.inf

    async def run(self) -> Ending:
        self._neighbours.add(self._crew)
        subtasks.guard(self._loop)
        try:
            await self._dispatch()
        except (asyncio.CancelledError, KeyboardInterrupt) as cancelled:
            # The first cancellation shuts down in order, and a second one ends that.
            self._crew.fail(cancelled)
            await self._dispatch()
        finally:
            if self._timer:
                self._timer.cancel()
            self._neighbours.remove(self._crew)
            if not self._neighbours:
                del _crews[self._loop]
                subtasks.release(self._loop)
            self._crew.close(monotonic())
        return self._crew.ending()

    async def _dispatch(self) -> None:
        crew = self._crew
        while True:
            self._changed.clear()
            now = monotonic()
            for consumer, exchange in crew.exchanges(now):
                _tasks.add(task := self._loop.create_task(self._senders[consumer](exchange.steps)))
                exchange.cancel = task.cancel
                task.add_done_callback(partial(self._answer, exchange))
            if crew.has_stopped(now):
                return
            for consumer in () if self._holds_jobs(now) else crew.consumers:
                for _ in range(crew.recruit(consumer, now)):
                    # Each job has a task and a context of its own, so it inherits nothing from the previous one.
                    _tasks.add(task := self._loop.create_task(self._run_job(consumer), context=self._context.copy()))
                    task.add_done_callback(self._reap)
            self._wake_within(crew.idle_seconds(now), now)
            await self._changed.wait()

    def _wake_within(self, seconds: float, now: float) -> None:
        if now + seconds < self._wake_at - TIMER_SLACK_SECONDS:
            if self._timer:
                self._timer.cancel()
            self._timer, self._wake_at = call_later(seconds, self._wake), now + seconds

    def _wake(self) -> None:
        self._wake_at = math.inf
        self._changed.set()

    def _holds_jobs(self, now: float) -> bool:
        holds = False
        for crew in self._neighbours:
            holds |= crew.holds_jobs(now)
        return holds

    def _answer(self, exchange: Exchange, task: asyncio.Task[Any]) -> None:
        _tasks.remove(task)
        self._changed.set()
        result = Cancelled() if task.cancelled() else task.exception() or task.result()
        try:
            self._crew.answer(exchange, Cancelled() if isinstance(result, KeyboardInterrupt | SystemExit) else result, monotonic())
        except Exception as error:
            self._crew.fail(error)

    def _reap(self, task: asyncio.Task[None]) -> None:
        _tasks.remove(task)
        if not task.cancelled():
            self._crew.fail(task.exception())

    async def _run_job(self, consumer: Consumer) -> None:
        # The job is taken only now, because the tasks before this one may have blocked the loop.
        now, task, raised = monotonic(), asyncio.current_task(), None
        self._crew.arrive(consumer)
        if not task or self._holds_jobs(now) or not (run := self._crew.take(consumer, now)):
            return
        subtasks.in_handler.set(True)
        run.cancel = task.cancel
        if consumer.plan.is_batch:
            self._changed.set()
        try:
            await _call(consumer.plan, run)
        except GeneratorExit:
            raise
        except BaseException as error:
            raised = error
        if os.getpid() != self._pid:
            end_child(raised)
        if isinstance(raised, KeyboardInterrupt):
            self._crew.fail(raised)
            run.is_interrupted = True
        elif isinstance(raised, asyncio.CancelledError) and task.cancelling() and self._caller and self._caller.cancelling():
            # When `asyncio.run` ends, it cancels all tasks together, which is no fault of the job.
            run.is_interrupted = True
        run.log_failures(raised)
        consumer.finish(run, raised, monotonic())
        self._changed.set()


async def _call(plan: Plan, run: Run) -> None:
    if (argument := run.argument()) is None:
        return
    wrapper = plan.around(argument) if plan.around else None
    if not plan.around:
        await _handle(plan, run, argument)
    elif isinstance(wrapper, AbstractAsyncContextManager):
        async with wrapper:
            await _handle(plan, run, argument)
    elif isinstance(wrapper, AbstractContextManager):
        with wrapper:
            await _handle(plan, run, argument)
    else:
        raise WrongForm("around must return a context manager, as a function with @contextmanager or @asynccontextmanager does")
    run.raise_suppressed()


async def _handle(plan: Plan, run: Run, argument: object) -> None:
    with run:
        if not inspect.isawaitable(result := plan.handler(argument)):
            raise WrongForm("the handler is a blocking function, so use it with Regent")
        try:
            await result
        except asyncio.CancelledError as cancelled:
            # A wrapper that catches `Exception` must see that the job has failed. The cause shows where the handler was waiting.
            if run.timeout:
                raise run.timeout from cancelled
            raise
