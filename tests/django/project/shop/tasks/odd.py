"""Tasks whose function is not what it seems, or that cannot be stopped."""

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Callable, Iterator

from django.tasks import TaskContext, task
from regent_client import DeadLetter, RetryLater

from . import announce, note_async


def logged(function: Callable[..., object]) -> Callable[..., object]:
    return functools.wraps(function)(lambda *args: function(*args))


@task
@logged
async def decorated() -> int:
    await note_async.acall("decorated")
    return 7


@task
def generator() -> Iterator[None]:
    yield


@task
async def async_generator() -> AsyncIterator[None]:
    yield


@task(takes_context=True)
def late(context: TaskContext) -> None:
    context.job.lease_lost.wait()


@task(takes_context=True)
def raise_group(context: TaskContext, *names: str) -> None:
    errors = {"fail": ValueError("broken"), "later": RetryLater(0), "dead": DeadLetter("hopeless")}
    if context.attempt == 1:
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [errors[name] for name in names])])


@task
def throttled() -> None:
    raise RetryLater(3600)


@task
async def stuck(in_thread: bool) -> None:
    announce(f"stuck {in_thread}")
    await asyncio.to_thread(time.sleep, 3600) if in_thread else time.sleep(3600)
