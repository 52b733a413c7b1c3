"""The scenario of a majority's wrong clocks finds nothing in this release, and finds the faults of region version 3."""

import pytest

from keycluster.cluster.types import SECOND
from keycluster.cluster.versions import Versions
from keycluster.node.release import Release
from keycluster.simulations.region import run, wrong_clocks
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def always(monkeypatch):
    monkeypatch.setattr(wrong_clocks, "CHANCE", 1)
    monkeypatch.setattr(run, "DAYS_LATER", ((),))
    monkeypatch.setattr(run, "HSMS_CHANCE", 0)


def findings(seed):
    spec = RunSpec(Simulator.REGION, seed, SECOND // 10, clients=1, faults=())
    return [failure.message for failure in run.run(spec).failures]


@pytest.mark.parametrize("seed", range(1, 101 if FULL else 3))
def test_nothing_ends_early_or_late(seed):
    assert findings(seed) == []


def test_the_standstill_of_version_3_is_found(monkeypatch):
    monkeypatch.setattr(run, "THIS_RELEASE", Release(Versions(1, 3), run.THIS_RELEASE.apply_entry))
    monkeypatch.setattr(run, "CORRECTED_SINCE", 3)
    assert any("cluster time is still ahead" in message for seed in range(1, 6) for message in findings(seed))
