"""Measurements that pytest runs from a checkout, on the helpers in `tests/support/`. They aren't installed.

Each is skipped unless its environment variable is set; `tests/README.md` has the commands.
"""

import os
from collections.abc import Iterator

import pytest

from tests.support.region.dev_region import DevRegion, dev_region

os.environ["KEYCLUSTER_ACCEPT_RISKS"] = "seal-on-data-disk,shares-beside-data"  # As in tests/conftest.py.


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    """Three voters in three AZs, shared by the measurements of a module."""
    with dev_region(tmp_path_factory.mktemp("region") / "region") as running:
        yield running
