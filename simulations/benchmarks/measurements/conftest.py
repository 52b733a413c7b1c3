"""Measurements that pytest runs from a checkout, on the helpers in `tests/support/`. They aren't installed.

Each is skipped unless its environment variable is set; `README.md` has the commands.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, chdir
from unittest.mock import patch

import pytest

from keycluster.simulations.benchmarks import processes
from tests.support.region.dev_region import DevRegion, dev_region
from tests.support.released import COMMITS, released_python, unpack

os.environ["KEYCLUSTER_ACCEPT_RISKS"] = "seal-on-data-disk,shares-beside-data"  # As in tests/conftest.py.


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevRegion]:
    """Three voters in three AZs, shared by the measurements of a module."""
    with dev_region(tmp_path_factory.mktemp("region") / "region") as running:
        yield running


@pytest.fixture(scope="module")
def nodes_beside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[processes.Region]]:
    """Starts two single-process nodes: one from the commit `KEYCLUSTER_BESIDE`, and one from this checkout.

    The previous release, 0.8.0, runs with its own Python and libraries.
    """
    commit, folder = os.environ["KEYCLUSTER_BESIDE"], tmp_path_factory.mktemp("beside")
    with ExitStack() as stack:
        with ExitStack() as starting:
            if commit in COMMITS:
                starting.enter_context(patch.object(sys, "executable", str(released_python(commit))))
            else:
                unpack(commit, folder / "source")
                starting.enter_context(chdir(folder / "source"))
                starting.enter_context(patch.dict(os.environ, PYTHONPATH=str(folder / "source")))
            earlier = stack.enter_context(processes.region(folder / "earlier", nodes=1))
        yield [earlier, stack.enter_context(processes.region(folder / "today", nodes=1))]
