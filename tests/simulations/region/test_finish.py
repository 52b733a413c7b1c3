"""The checks on a region at the end of a run."""

import random
from functools import partial

import pytest
import trio

from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import SECOND, NodeId
from keycluster.node.kms.upkeep.consensus import proposals
from keycluster.simulations.region import finish
from keycluster.simulations.region.environment.objects import Outage
from keycluster.simulations.region.faults.nemesis import Nemesis
from keycluster.simulations.region.node import NodeState
from keycluster.simulations.region.region import SimRegion
from keycluster.simulations.region.run import run
from keycluster.simulations.runs import RunSpec, SeedReport, Simulator
from keycluster.simulations.trace import Trace
from tests.support.node.kms.archive_scene import play, shorten_logs
from tests.support.simulations.region.quiet_region import in_region


def _report(seed: int) -> SeedReport:
    """Returns the report of a complete run without faults."""
    return run(RunSpec(Simulator.REGION, seed, SECOND, kinds=(), nodes=3, operations_per_s=5.0))


@pytest.mark.nightly
def test_node_that_knows_no_leader_must_not_hold_clients_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients can still reach a node that is cut off from its peers, and must make progress anyway."""
    monkeypatch.setattr(finish, "WAYS_TO_LOSE", ("strand",))
    seeds = (4, 5)  # Seeds in which a client is affected.
    assert [_report(seed).failures for seed in seeds] == [[], []]
    monkeypatch.setattr(proposals, "HELD_S_MAX", 1_000.0)
    failures = [failure for seed in seeds for failure in _report(seed).failures]
    assert {failure.checker for failure in failures} == {"liveness"}
    assert all("no write returns" in failure.message for failure in failures)


async def _demand_liveness_of_all(region: SimRegion, prove: finish.Prove) -> None:
    nemesis = Nemesis(region, strikes={}, trace=Trace())
    await finish.demand_liveness(nemesis, random.Random(1), prove=prove, kept=list(region.nodes.values()))


@pytest.mark.nightly
def test_write_is_tried_only_after_a_stopping_node_has_restarted() -> None:
    """The node still has its lease, but its restart would use up the time for the write."""

    async def body(region: SimRegion) -> None:
        node, lives_at_write = region.nodes[NodeId("n1")], []

        async def prove() -> bool:
            lives_at_write.append(node.lives)
            return True

        lives = node.lives
        node.stop()
        await _demand_liveness_of_all(region, prove)
        assert (lives_at_write, region.checks.failures) == ([lives + 1], [])

    in_region(body)


@pytest.mark.nightly
@pytest.mark.parametrize("has_gap", [True, False])
def test_write_gets_more_time_only_if_the_archive_has_a_gap(has_gap: bool) -> None:
    async def body(scene) -> None:
        async def prove() -> bool:
            await trio.sleep(finish.PROOF_S_MAX + 1)
            return True

        key_id = await scene.caught_up()
        if has_gap:
            shorten_logs(scene)
            scene.store.outage = Outage.REFUSES
            for number in range(60):
                await scene.client.update_key_description(key_id=key_id, description=str(number))
        await _demand_liveness_of_all(scene.region, prove)
        failures = scene.region.checks.failures
        assert ["no write returns" in failure.message for failure in failures] == ([] if has_gap else [True])
        failures.clear()

    play(body)


def _is_gone(region: SimRegion, name: NodeId) -> bool:
    return name not in region.rows()


@pytest.mark.nightly
def test_newcomer_is_not_given_up_before_the_others_are_back() -> None:
    """It knows nothing of the region yet and the other nodes are down, so it can't be declared stranded."""

    async def body(region: SimRegion) -> None:
        with trio.fail_after(30):
            newcomer = await region.join(NodeId("n8"), az="a", role=MemberRole.VOTER)
            for name in ("n0", "n1", "n2"):
                region.nodes[NodeId(name)].crash()
            await region.until(lambda: newcomer.running is not None)
            assert not region.rows()
            await finish._finish_removals(Nemesis(region, strikes={}, trace=Trace()))
        assert newcomer.state is NodeState.UP

    in_region(body)


def test_peace_waits_for_a_restart_that_has_just_begun() -> None:
    """The node still serves, but would be down when the region is supposed to be healthy."""

    async def prove() -> bool:
        return True

    async def body(region: SimRegion) -> None:
        node = region.nodes[NodeId("n1")]
        lives = node.lives
        node.stop()
        await finish.quiesce(Nemesis(region, strikes={}, trace=Trace()), prove=prove)
        assert (node.lives, node.serves) == (lives + 1, True)

    in_region(body)


@pytest.mark.nightly
def test_another_comes_first_where_the_placement_keeps_a_broken_node() -> None:
    """With 2, 3 and 1 voters per AZ, one in the first can't leave: the second AZ would hold a majority."""

    async def prove() -> bool:
        return True

    async def body(region: SimRegion) -> list[str]:
        with trio.fail_after(60):
            for az in ("a", "b", "b"):
                await region.join(region.new_name(), az=az, role=MemberRole.VOTER)
            await region.until(lambda: len(region.known_voters()) == 6)
            region.nodes[NodeId("n0")].switch_off()
            await finish.quiesce(Nemesis(region, strikes={}, trace=Trace()), prove=prove)
        assert "n0" not in region.rows()
        assert len(region.known_voters()) == 6
        return [failure.message for failure in region.checks.failures]

    assert in_region(body) == []


@pytest.mark.nightly
def test_node_whose_every_acquaintance_was_replaced_is_replaced_too() -> None:
    """No peer that it trusts is left to tell it the current members, so an operator has to replace it."""

    async def prove() -> bool:
        return True

    async def body(region: SimRegion) -> list[str]:
        away = region.nodes[NodeId("n2")]
        away.crash()
        for name, old in ((NodeId("n8"), NodeId("n0")), (NodeId("n9"), NodeId("n1"))):
            with trio.fail_after(30):
                await region.operate("RemoveNode", node_id=old)
                await trio.sleep(1)
                assert not _is_gone(region, old)  # Only voters without a live majority would be left.
                await region.join(name, az=region.nodes[old].config.az, role=MemberRole.VOTER)
                await region.until(partial(_is_gone, region, old))
        away.start()
        with trio.fail_after(60):
            await finish.quiesce(Nemesis(region, strikes={}, trace=Trace()), prove=prove)
        assert away.state is NodeState.BROKEN
        return sorted(region.rows())

    assert in_region(body) == ["n8", "n9"]
