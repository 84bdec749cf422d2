"""What a worker reports about a job."""

import traceback
from typing import Any

from .._errors import DeadLetter, RetryLater
from .._job import BaseJob
from .._json import Json
from .options import Plan

INTERRUPTED: Json = {"status": "retry"}
NOT_STARTED: Json = {"status": "retry", "started": False}
NOT_COMMITTED = "the handler acknowledged the job in a transaction that did not commit"
ERROR_LENGTH_MAX = 2000
CAUSES_MAX = 8
SEPARATOR = "; caused by "
# A job that keeps postponing itself by 0 would otherwise run as fast as the broker can deliver it.
REPEATED_DELAY_MIN_MS = 100


def nack_for(raised: BaseException | str, job: BaseJob[Any], plan: Plan) -> Json:
    if isinstance(raised, RetryLater):
        is_repeated = job.attempt > job.failures + 1
        return {"status": "retry", "delayMs": max(raised.delay_ms, REPEATED_DELAY_MIN_MS if is_repeated else 0)}
    error = raised if isinstance(raised, str) else describe(raised)
    if isinstance(raised, DeadLetter):
        return {"status": "dlq", "error": error}
    return {"status": "failed", "error": error, **plan.delay_fields(job.failures)}


def describe(raised: BaseException) -> str:
    """The error with its causes. Each gets a share of the length, so that a long wrapper cannot hide them."""
    errors = [raised]
    for error in errors:
        cause = error.__cause__ if error.__suppress_context__ else error.__context__
        for inner in (*(error.exceptions[:CAUSES_MAX] if isinstance(error, BaseExceptionGroup) else ()), cause):
            if inner is not None and len(errors) < CAUSES_MAX**2 and not any(inner is seen for seen in errors):
                errors.append(inner)
    texts = list(dict.fromkeys(map(_text_of, errors)))
    del texts[CAUSES_MAX - 1 : -1]
    share = (ERROR_LENGTH_MAX + len(SEPARATOR)) // len(texts) - len(SEPARATOR)
    # PostgreSQL cannot store NUL or half of a surrogate pair.
    return SEPARATOR.join(text[:share] for text in texts).replace("\0", "").encode(errors="replace").decode()


def _text_of(error: BaseException) -> str:
    try:
        return "".join(traceback.format_exception_only(error)).strip().removeprefix(f"{type(error).__module__}.")
    except Exception:
        # An error's `__getattr__` is the application's code.
        return f"{type(error).__name__}, which cannot be printed"
