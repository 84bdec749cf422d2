import io
import logging
import time
from collections.abc import Callable

from django.conf import settings
from django.core.management import call_command
from django.test import override_settings
from regent_client import Regent

# Applications create their clients at import, before any test has a broker.
regent = Regent()
# Many jobs here fail on purpose.
logging.getLogger("regent_client").addHandler(logging.NullHandler())


def options(queues: object = ("default", "mail"), **given: object) -> override_settings:
    return override_settings(TASKS={"default": {**settings.TASKS["default"], "QUEUES": queues, "OPTIONS": given}})


def work(*flags: str) -> str:
    call_command("regent_work", *flags, until_empty=True, retry_delays=[], stderr=(warnings := io.StringIO()))
    return warnings.getvalue()


def dead_letters() -> list[str]:
    return sorted(letter["errorMessage"] for letter in regent.request("GET", "/api/v1/dlq")["messages"])


def wait_until(condition: Callable[[], object], seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError("timed out")
        time.sleep(0.02)
