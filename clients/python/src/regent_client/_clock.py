"""Time that passes also while a test has frozen Python's clocks, as freezegun does. Leases and timeouts follow the real time."""

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import BuiltinFunctionType

Timer = asyncio.TimerHandle | threading.Timer
# A fake clock replaces `time.monotonic` in every module that has imported it, but does not look into a `partial`.
monotonic = partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else partial(time.monotonic)


def call_later(seconds: float, callback: Callable[[], object]) -> Timer:
    """The timers of an event loop never fire while `time.monotonic` is frozen, so a thread stands in for them."""
    loop = asyncio.get_running_loop()
    if isinstance(time.monotonic, BuiltinFunctionType):
        return loop.call_later(seconds, callback)

    def wake() -> None:
        # The loop may have been closed meanwhile.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(callback)

    timer = threading.Timer(seconds, wake)
    timer.daemon = True
    timer.start()
    return timer


async def sleep(seconds: float) -> None:
    passed = asyncio.Event()
    timer = call_later(seconds, passed.set)
    try:
        await passed.wait()
    finally:
        timer.cancel()
