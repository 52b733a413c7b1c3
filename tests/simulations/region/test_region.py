"""A simulated region is built once, copied for each run, and changed by operator actions."""

import time

import pytest
import trio

from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import SECOND, NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.membership.join_token import parse_join_token
from keycluster.node.kms.upkeep.membership.joining import JoinFailed
from keycluster.simulations.region.environment.deterministic import run_deterministically
from keycluster.simulations.region.node import ExpectedExit, NodeState
from keycluster.simulations.region.region import RegionShape, SimRegion, open_region
from keycluster.simulations.region.template import template_of
from keycluster.simulations.trace import Trace
from tests.support.simulations.region.quiet_region import in_region

N3 = NodeId("n3")


@pytest.mark.nightly
def test_template_is_made_once_and_copied() -> None:
    """Each run changes its own copy, so setup is cheap."""
    shape = RegionShape(voters=3, learners=1)
    template = template_of(shape)
    assert template_of(shape) is template
    before = {name: dict(files) for name, files in template.files.items()}
    took_s = []

    async def main() -> None:
        began = time.process_time()
        async with open_region(seed="1", trace=Trace()) as region:
            region.put_up(shape, template.files, template.client_ca, template.access_keys)
            took_s.append(time.process_time() - began)
            await region.all_serve(shape)
            await region.operate("CreateAccessKey", account="123456789012")

    run_deterministically(main, seed=1)
    run_deterministically(main, seed=1)
    assert {name: dict(files) for name, files in template.files.items()} == before
    assert min(took_s) < 0.1


@pytest.mark.nightly
@pytest.mark.parametrize("shape", [RegionShape(1), RegionShape(5, azs=3), RegionShape(3, learners=2, azs=1)])
def test_members_are_spread_over_the_azs(shape: RegionShape) -> None:
    """They have the roles that the shape specifies."""
    members = shape.members()
    assert [member.role for member in members].count(MemberRole.VOTER) == shape.voters
    assert len({member.az for member in members}) == min(shape.azs, len(members))
    assert set(template_of(shape).files) == {member.name for member in members}


@pytest.mark.nightly
def test_node_joins_and_is_removed() -> None:
    """It joins with a real token at a real server. A removed node exits by itself, which isn't a finding."""

    async def body(region: SimRegion) -> None:
        name = region.new_name()
        node = await region.join(name, az="a", role=MemberRole.VOTER)
        await region.until(lambda: node.serves and name in (region.membership() or Membership(())).voters)
        node.excuses.add(ExpectedExit.REMOVED)
        await region.operate("RemoveNode", node_id=name)
        await region.until(lambda: node.state is NodeState.BROKEN)
        assert name not in region.rows()
        assert region.checks.failures == []

    in_region(body)


@pytest.mark.nightly
def test_join_that_found_nobody_is_repeated_with_the_same_token() -> None:
    """The machine keeps its directory, and ids are never reused."""

    async def body(region: SimRegion) -> None:
        links = region.network.links
        name = region.new_name()
        for other in region.nodes:
            links.cut(other, name)
        with pytest.raises(JoinFailed):
            await region.join(name, az="b", role=MemberRole.LEARNER)
        assert name not in region.nodes
        for other in region.nodes:
            links.heal(other, name)
        [(node, token)] = region.unfinished.values()
        await region.join_again(node, token)
        assert not region.unfinished
        await region.until(lambda: node.serves)
        assert region.new_name() not in region.nodes

    in_region(body)


def test_operator_asks_until_somebody_answers() -> None:
    """Final errors are raised, and nodes that can't serve are skipped."""

    async def body(region: SimRegion) -> None:
        for node in region.nodes.values():
            node.crash()
            region.start_after(node, 500_000_000)
        issued = await region.operate("IssueJoinToken", az="a", role="learner")
        assert issued.token
        with pytest.raises(KmsError):
            await region.operate("RemoveNode", node_id="nobody")

    in_region(body)


def test_node_that_is_kept_down_starts_in_its_time() -> None:
    """If it has several reasons to stay down, it starts when the last one ends."""

    async def body(region: SimRegion) -> None:
        node = region.nodes[NodeId("n1")]
        node.crash()
        began = trio.current_time()
        region.start_after(node, 300_000_000)
        region.start_after(node, 900_000_000)
        await region.until(lambda: node.state is NodeState.UP)
        assert trio.current_time() - began == pytest.approx(0.9, abs=0.01)
        region.frozen.add(node.name)
        node.crash()
        region.start_now(node)
        assert node.state is NodeState.DOWN

    in_region(body)


def test_join_token_admits_for_an_hour() -> None:
    """The hour passes on all clocks. The same request with a new token would succeed."""

    async def body(region: SimRegion) -> list[bool]:
        seen = []
        for hours in (0, 2):
            issued = await region.operate("IssueJoinToken", az="a", role=MemberRole.LEARNER.value)
            for node in region.nodes.values():
                node.clock.jump_wall(hours * 3_600 * SECOND)
            await trio.sleep(1.0)
            seen.append(await region.admits(parse_join_token(issued.token), az="a", role=MemberRole.LEARNER))
        return seen

    assert in_region(body) == [True, False]
