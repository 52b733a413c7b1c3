"""Fixtures for regions of real processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.region.hosts import Hosts


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    """Three voters in three AZs, for all tests of a module."""
    with dev_region(tmp_path_factory.mktemp("region") / "region") as running:
        yield running


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """An empty directory in which the test installs its own nodes."""
    made = Hosts(tmp_path)
    yield made
    made.end()
