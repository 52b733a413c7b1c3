"""Runs in which a database of a running node is damaged."""

import pytest

from keycluster.simulations.faults import FaultKind
from keycluster.simulations.region.run import run
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL

HIDES_SESSION_POLICY = 64
"""A seed that lowers the count of rows on the page with the sessions' policies."""
NIGHTLY = [pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 201 if FULL else 6)]


@pytest.mark.parametrize("seed", [pytest.param(HIDES_SESSION_POLICY, marks=pytest.mark.slow), *NIGHTLY])
def test_one_bad_disk_harms_only_its_own_node(seed):
    report = run(RunSpec(Simulator.REGION, seed, Simulator.REGION.time_ns, kinds=(FaultKind.LIVE_DAMAGE,)))
    assert report.failures == []
    assert report.faults == {"live-damage": 1}
