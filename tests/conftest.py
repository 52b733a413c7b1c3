"""What holds for all tests."""

from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

pytest.register_assert_rewrite("tests.support")

# An example may take as long as a busy machine needs, as may making one: by default 200 ms fail the test. What must not
# hang is under pytest's own time-out.
settings.register_profile("keycluster", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("keycluster")

ROOT = Path(__file__).parent
LONG = ("region", "stored", "simulations", "examples", "cli", "node")
"""The folders whose files take longest. They begin first: a long file that began last would run alone."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Only orders files. The tests of a file stay together and in their order."""

    def place(item: pytest.Item) -> int:
        folder = item.path.relative_to(ROOT).parts[0]
        return LONG.index(folder) if folder in LONG else len(LONG)

    items.sort(key=place)
