"""A leader's disk loses a row. No member accepts its state, and the node itself doesn't continue with it."""

import random
from itertools import count

import pytest
import trio

from keycluster.cluster.store.state import FILE_NAME
from keycluster.cluster.types import MILLISECOND, SECOND
from keycluster.node.kms.upkeep.data_directory import STATE_FOLDER
from keycluster.simulations.faults import Fault, FaultKind
from keycluster.simulations.region.faults import lost_rows
from keycluster.simulations.region.faults.nemesis import Nemesis
from keycluster.simulations.region.faults.node_faults import NO_LOG_KEPT
from keycluster.simulations.region.node import NodeState, SimNode
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.run import STRIKES
from keycluster.simulations.trace import Trace
from tests.support.simulations.region.quiet_region import in_region

SEED = next(seed for seed in count() if random.Random(f"lost row/{seed}").random() < lost_rows.CHANCE)


def a_fault(seed: int) -> Fault:
    return Fault(0, SECOND, FaultKind.BIT_ROT, 50 * MILLISECOND, 0.5, seed)


async def write_on(region: SimRegion) -> None:
    while True:
        await region.operate("CreateAccessKey", account="123456789012")
        await trio.sleep(0.1)


def leader_of(region: SimRegion) -> SimNode:
    leader = region.leader()
    assert leader is not None
    return leader


@pytest.mark.nightly
def test_leader_that_lost_a_row_is_replaced_and_the_others_go_on() -> None:
    """It supplies no snapshot, a restart reveals the damage, and the rest of the region has every row."""

    async def body(region: SimRegion) -> None:
        nemesis, leader = Nemesis(region, strikes=STRIKES, trace=Trace()), leader_of(region)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_on, region)
            await nemesis.run([a_fault(SEED)], time_ns=15 * SECOND)
            nursery.cancel_scope.cancel()
        assert nemesis.counts["bit-rot"] == 1
        assert leader.state is NodeState.BROKEN
        assert nemesis.doubtful is None
        assert [region.nodes[name].serves for name in region.rows()] == [True] * 3
        assert region.checks.failures == []

    in_region(body)


@pytest.mark.nightly
def test_leader_whose_snapshot_is_refused_looks_at_itself() -> None:
    """It runs on without the row, because its checksum reflects its writes, until a member rejects its snapshot.

    Then it stops itself, and the next leader serves that member.
    """

    async def body(region: SimRegion) -> None:
        leader = leader_of(region)
        running = leader.running
        assert running is not None
        away = next(node for node in region.nodes.values() if node is not leader)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_on, region)
            await trio.sleep(1)
            row = lost_rows._oldest_request(running.member.stores.state.view)
            assert row is not None
            path = leader.config.data / STATE_FOLDER / FILE_NAME
            leader.rotten.add(path)
            away.crash()
            running.member.driver.retention = NO_LOG_KEPT
            lost_rows._delete(leader, path, row)
            await trio.sleep(2)
            assert leader.serves
            region.start_now(away)
            with trio.fail_after(lost_rows.NOTICED_S_MAX):
                await region.until(lambda: leader.state is NodeState.BROKEN)
            with trio.fail_after(5):
                await region.until(lambda: away.serves)
            nursery.cancel_scope.cancel()
        assert region.checks.failures == []

    in_region(body)


def test_bit_rot_is_otherwise_what_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    """Row loss uses different random numbers from bit flips, and none when there is no leader."""
    monkeypatch.setattr(lost_rows, "bit_rot", lambda _nemesis, _fault, rng: f"{rng.random()}")
    other = next(seed for seed in count() if random.Random(f"lost row/{seed}").random() >= lost_rows.CHANCE)

    async def body(region: SimRegion) -> None:
        def is_as_ever(fault: Fault) -> bool:
            return lost_rows.rot(nemesis, fault, fault.rng()) == f"{fault.rng().random()}"

        nemesis = Nemesis(region, strikes=STRIKES, trace=Trace())
        assert is_as_ever(a_fault(other))
        assert not is_as_ever(a_fault(SEED))
        leader_of(region).crash()
        assert is_as_ever(a_fault(SEED))

    in_region(body)
