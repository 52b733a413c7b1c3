"""Measures the data plane at this checkout and at an earlier commit in turns, to show the effect of a change."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, chdir
from pathlib import Path
from unittest.mock import patch

import pytest

from keycluster.simulations.benchmarks.processes import Region, region
from tests.support.region.rate_comparison import ClosedLoop, compare
from tests.support.released import unpack

COMMIT = os.environ.get("KEYCLUSTER_BESIDE")
pytestmark = pytest.mark.skipif(not COMMIT, reason="a measurement: KEYCLUSTER_BESIDE=COMMIT")
ROUNDS = int(os.environ.get("KEYCLUSTER_ROUNDS", "480"))
RATE_MIN = 0.97


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Region]]:
    """Starts two single-process nodes: one from the earlier commit (not compiled), and one from this checkout."""
    folder: Path = tmp_path_factory.mktemp("beside")
    unpack(COMMIT, folder / "source")
    with ExitStack() as stack:
        with chdir(folder / "source"), patch.dict(os.environ, PYTHONPATH=str(folder / "source")):
            earlier = stack.enter_context(region(folder / "earlier", nodes=1))
        yield [earlier, stack.enter_context(region(folder / "today", nodes=1))]


@pytest.mark.timeout(120 + ROUNDS)
@pytest.mark.parametrize("operation", ["Encrypt", "Decrypt", "GenerateDataKey"])
@pytest.mark.parametrize(("api", "connections"), [("aws", 16), ("native", 64)])
def test_the_rate_is_as_before(nodes: list[Region], operation: str, api: str, connections: int) -> None:
    with ExitStack() as stack:
        loads = [ClosedLoop(node, operation, api, connections, stack) for node in nodes]
        ratios = compare(*loads, rounds=ROUNDS)
    print(f"\n{operation}, {api} API, against {COMMIT}: {ratios}")
    assert ratios.rate >= RATE_MIN
