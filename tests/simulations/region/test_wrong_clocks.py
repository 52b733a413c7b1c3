"""The scenario of a majority's wrong clocks finds nothing, unless cluster time isn't corrected."""

import pytest

from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.state_machine.region import time_correction
from keycluster.cluster.types import SECOND
from keycluster.simulations.region import run, wrong_clocks
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL

pytestmark = pytest.mark.nightly

FAST_CLOCKS_SEED = 4


@pytest.fixture(autouse=True)
def always(monkeypatch):
    monkeypatch.setattr(wrong_clocks, "CHANCE", 1)
    monkeypatch.setattr(run, "DAYS_LATER", ((),))
    monkeypatch.setattr(run, "HSMS_CHANCE", 0)


def findings(seed):
    spec = RunSpec(Simulator.REGION, seed, SECOND // 10, clients=1, faults=())
    return [failure.message for failure in run.run(spec).failures]


@pytest.mark.parametrize("seed", range(1, 101) if FULL else [2, FAST_CLOCKS_SEED])
def test_nothing_ends_early_or_late(seed):
    assert findings(seed) == []


def test_a_time_that_is_never_set_back_is_found(monkeypatch):
    monkeypatch.setattr(time_correction, "STANDSTILL_NS_MAX", 1_000 * DAY)
    assert any("cluster time is still ahead" in message for message in findings(FAST_CLOCKS_SEED))
