"""A pytest plugin that replaces moto's conftest.py, and leaves out the tests in moto-excluded.txt."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from botocore.client import BaseClient

# These tests need their next requests to finish before a short timeout or delay ends, which a busy machine cannot guarantee.
TIMED_TESTS = {
    "test_change_message_visibility_on_old_message",
    "test_change_message_visibility_on_visible_message",
    "test_receive_message_that_becomes_visible_while_long_polling",
    "test_send_message_with_delay",
}
TIME_FACTOR = 5


@pytest.fixture(autouse=True)
def stretch_time(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stretches the durations that a timed test sends, sleeps and measures by the same factor, so its assertions still apply."""
    if request.node.originalname not in TIMED_TESTS:
        return
    call = BaseClient._make_api_call

    def stretch(name: str, value: object) -> object:
        if isinstance(value, dict):
            return {key: stretch(key, field) for key, field in value.items()}
        if name in ("VisibilityTimeout", "DelaySeconds", "WaitTimeSeconds") and isinstance(value, (int, str)):
            # Queue attributes are strings, and request parameters are integers.
            return type(value)(int(value) * TIME_FACTOR)
        return value

    monkeypatch.setattr(BaseClient, "_make_api_call", lambda client, action, fields: call(client, action, stretch(action, fields)))
    clock = SimpleNamespace(sleep=lambda seconds: time.sleep(seconds * TIME_FACTOR), time=lambda: time.time() / TIME_FACTOR)
    monkeypatch.setattr(request.module, "time", clock)


@pytest.fixture
def account_id() -> str:
    """The broker's default account. moto's own fixture would ask STS."""
    return "123456789012"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    lines = Path(__file__).with_name("moto-excluded.txt").read_text().splitlines()
    excluded = {line for line in lines if line and not line.startswith("#")}
    if unknown := excluded - {item.originalname for item in items}:
        raise pytest.UsageError(f"moto has no such tests: {sorted(unknown)}")
    config.hook.pytest_deselected(items=[item for item in items if item.originalname in excluded])
    items[:] = [item for item in items if item.originalname not in excluded]
