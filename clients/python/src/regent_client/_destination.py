"""Keeps Django's tests away from the real broker, as Django keeps them from the real database and mail server."""

import sys
from typing import Literal

from ._address import Broker
from ._errors import RegentError

# `regent_client.django.testing` sets this for all clients. Applications create theirs at import, long before a test has a broker.
chosen: Broker | Literal["configured"] | None = None


def destination(configured: Broker) -> Broker:
    """The broker that gets a client's request."""
    if isinstance(chosen, Broker):
        return chosen
    if chosen is None and is_django_test():
        raise RegentError(
            f"a Django test must not reach the real broker at {configured.url}. Give it a broker of its own with BrokerTestCase or "
            "running_broker, or allow this one with real_broker, all from regent_client.django.testing"
        )
    return configured


def is_django_test() -> bool:
    """Django's runner, its parallel processes and pytest-django all call `setup_test_environment`, which sets this attribute."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")
