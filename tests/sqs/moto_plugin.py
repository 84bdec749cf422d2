"""A pytest plugin that replaces moto's conftest.py, and leaves out the tests in moto-excluded.txt."""

from pathlib import Path

import pytest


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
