"""The scenario of a majority's wrong clocks finds nothing in this release, and finds the faults of region version 3."""

from dataclasses import replace

import pytest
import trio

from keycluster.cluster.types import SECOND
from keycluster.cluster.versions import Versions
from keycluster.cluster.wire.errors import ConflictException
from keycluster.node.membership.release import Release
from keycluster.simulations.region import finish, node, region, run, wrong_clocks
from keycluster.simulations.runs import RunSpec, Simulator
from tests.support.full import FULL
from tests.support.simulations.region.quiet_region import in_region

pytestmark = pytest.mark.nightly

VERSION_3 = Release(Versions(1, 3), run.THIS_RELEASE.apply_entry)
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


def test_the_standstill_of_version_3_is_found(monkeypatch):
    for module in (run, region, node, finish):  # So that the run doesn't end with an upgrade.
        monkeypatch.setattr(module, "THIS_RELEASE", VERSION_3)
    monkeypatch.setattr(finish, "KNOWN", VERSION_3.versions)
    monkeypatch.setattr(run, "TIME_CORRECTION", replace(run.TIME_CORRECTION, since=3))
    assert any("cluster time is still ahead" in message for message in findings(FAST_CLOCKS_SEED))


def test_version_3_refuses_a_confirmation_while_its_time_is_ahead():
    async def body(region):
        for days in (40, -40):
            for machine in region.up():
                machine.clock.jump_wall(days * 86_400 * SECOND)
            await trio.sleep(12)
        for operation in ("DescribeTime", "ConfirmTime"):
            with pytest.raises(ConflictException, match="would destroy keys early"):
                await region.operate(operation)

    in_region(body, release=VERSION_3)
