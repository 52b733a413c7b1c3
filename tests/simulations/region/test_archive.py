"""Runs with an archive end with a restore that equals the lost state, and the checks notice a missing rule."""

import re

import pytest

from keycluster.cluster.schema.region.archive import ArchiveRecord
from keycluster.cluster.types import SECOND
from keycluster.simulations import moments
from keycluster.simulations.faults import FaultKind
from keycluster.simulations.region import archive, run, tenants
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL

pytestmark = pytest.mark.slow

KINDS = tuple(kind for kind in run.SUPPORTED if kind is not FaultKind.UPGRADE)


@pytest.fixture(autouse=True)
def always(monkeypatch):
    monkeypatch.setattr(archive, "CHANCE", 1)


def findings(seed):
    return [failure.message for failure in run.run(RunSpec(Simulator.REGION, seed, 6 * SECOND, kinds=KINDS)).failures]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(1, 101) if FULL else [7])
def test_the_restored_state_is_the_lost_one(seed):
    assert findings(seed) == []


@pytest.mark.parametrize("seed", range(1, 101) if FULL else [4])
def test_the_restored_region_has_its_tenants_restrictions(monkeypatch, seed):
    monkeypatch.setattr(tenants, "CHANCE", 1)
    report = run.run(RunSpec(Simulator.REGION, seed, 3 * SECOND, nodes=1, clients=1, faults=()))
    assert report.failures == []
    assert report.marks[moments.RESTORE_REPLAYED.name]


def test_a_ciphertext_that_is_lost_with_the_site_during_an_outage_is_found(monkeypatch):
    monkeypatch.setattr(archive, "LOST_IN_OUTAGE_CHANCE", 1)
    monkeypatch.setattr(ArchiveRecord, "withholds", lambda *_: False)
    spec = RunSpec(Simulator.REGION, 7, 2 * SECOND, nodes=1, clients=1, faults=())
    assert any(re.match(r"the state restored .* lacks key", failure.message) for failure in run.run(spec).failures)
