"""Settings for all tests: Hypothesis's profile, the order of files, and the tests that count as slow."""

import gc
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

pytest.register_assert_rewrite("tests.support")

# By default Hypothesis fails an example that takes 200 ms, as on a busy machine. pytest's timeout catches hangs.
settings.register_profile("keycluster", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("keycluster")

ROOT = Path(__file__).parent
LONG = ("region", "stored", "simulations", "examples", "cli", "node")
"""The directories with the longest files. They start first, because a long file that started last would run alone."""
END_TO_END = ("region", "stored", "examples", "runbook")
"""Tests in these directories are slow unless they are marked `smoke`."""


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects tests.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The tests of a file stay together and in their order."""

    def directory(item: pytest.Item) -> str:
        return item.path.relative_to(ROOT).parts[0] if item.path.is_relative_to(ROOT) else ""

    for item in items:
        if directory(item) in END_TO_END and item.get_closest_marker("smoke") is None:
            item.add_marker("slow")
    items.sort(key=lambda item: LONG.index(directory(item)) if directory(item) in LONG else len(LONG))


@pytest.fixture(autouse=True, scope="module")
def _own_umask() -> Iterator[None]:
    """Keeps the private umask of a node that runs in this process from reaching later test files."""
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.fixture(autouse=True, scope="module")
def _short_collections() -> None:
    """Exempts the objects that outlive a test file from garbage collection.

    A full collection over all of pytest's objects pauses the process for longer than the lease of a node that runs in
    it.
    """
    gc.collect()
    gc.freeze()
