"""Replacing several members, with one down or all at the same time: the region reaches its target membership."""

from collections.abc import Sequence
from functools import partial

import pytest
import trio

from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.region.members import MemberRole
from keycluster.cluster.types import NodeId
from keycluster.node.kms.upkeep.membership import actor as membership
from keycluster.node.kms.upkeep.membership.steps import next_membership
from keycluster.simulations.region.region import SimRegion
from tests.support.simulations.region.quiet_region import in_region

ENOUGH_S = 30  # Virtual time.


def members(names: str) -> list[NodeId]:
    return [NodeId(name) for name in names.split()]


def is_made_of(region: SimRegion, names: Sequence[NodeId]) -> bool:
    membership = region.membership()
    return membership is not None and list(membership.voters) == list(names) == sorted(region.rows())


async def replace(region: SimRegion, old: Sequence[NodeId], new: Sequence[NodeId], *, joins_first: bool) -> None:
    async def join() -> None:
        for name, other in zip(new, old, strict=True):
            await region.join(name, az=region.nodes[other].config.az, role=MemberRole.VOTER)

    if joins_first:
        await join()
    for name in old:
        await region.operate("RemoveNode", node_id=name)
    if not joins_first:
        await join()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "down", "joins_first"),
    [("n0 n1 n2", "n7 n8 n9", "", True), ("n0 n1", "n8 n9", "n2", True), ("n0 n1", "n8 n9", "n2", False)],
)
def test_members_that_are_all_to_leave_hand_the_region_on(old: str, new: str, down: str, *, joins_first: bool) -> None:
    """At first the leader has no successor. The join token must work until it expires.

    The token lists the serving nodes, which may be those that are leaving.
    """

    async def body(region: SimRegion) -> list[NodeId]:
        for name in members(down):
            region.nodes[name].crash()
        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            await replace(region, members(old), members(new), joins_first=joins_first)
            goal = sorted(members(f"{new} {down}"))
            await region.until(partial(is_made_of, region, goal))
        return goal

    assert in_region(body)


@pytest.mark.slow
def test_voters_stay_three_while_one_is_replaced() -> None:
    """The new machine is admitted just before the old one is told to leave. Two voters would tolerate no failure."""
    counts = set()

    async def body(region: SimRegion) -> None:
        def is_replaced() -> bool:
            membership = region.membership()
            counts.add(0 if membership is None else len(membership.voters))
            return is_made_of(region, members("n1 n2 n3"))

        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            await replace(region, members("n0"), members("n3"), joins_first=True)
            await region.until(is_replaced)

    in_region(body)
    assert counts == {3}


@pytest.mark.slow
@pytest.mark.parametrize("setback_days", [0, 1])
def test_newcomer_that_died_holds_up_no_removal_for_long(setback_days: int) -> None:
    """That holds even if clocks ran ahead and were corrected, which stops cluster time until they catch up."""

    async def body(region: SimRegion) -> None:
        def jump_walls(days: int) -> None:
            for node in region.nodes.values():
                node.clock.jump_wall(days * DAY)

        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            jump_walls(setback_days)
            await trio.sleep(2)  # Wait until the clocks have been sampled.
            await region.operate("CreateAccessKey", account="123456789012")
            jump_walls(-setback_days)
            newcomer = await region.join(NodeId("n7"), az="a", role=MemberRole.VOTER)
            newcomer.crash()
            await region.operate("RemoveNode", node_id="n0")
            await trio.sleep(5)
            assert "n0" in region.rows()
            await region.until(lambda: "n0" not in region.rows())

    in_region(body)


@pytest.mark.slow
def test_voter_whose_disk_hangs_is_not_counted_on() -> None:
    """It responds and barely lags in an idle region, but stores nothing, and would be needed after the removal."""

    async def body(region: SimRegion) -> None:
        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            leader = region.leader()
            assert leader is not None
            running = leader.running
            assert running is not None
            lame, leaving = (name for name in members("n0 n1 n2") if name != leader.name)
            region.nodes[lame].slow_down(1, 1_000.0)  # Seconds per disk operation.
            await trio.sleep(5)  # Its leases can't be renewed meanwhile.
            await region.operate("RemoveNode", node_id=leaving)
            await region.until(lambda: running.member._membership.warning() is not None)
            await region.operate("CreateAccessKey", account="123456789012")
        assert leaving in region.rows()
        assert f"waiting for {lame} to respond and catch up" in str(running.member._membership.warning())

    in_region(body)


@pytest.mark.slow
def test_leader_says_which_removals_wait() -> None:
    """The operator was told that the removal was accepted, so must learn that the node still votes, and the remedy."""

    async def body(region: SimRegion) -> tuple[str, str]:
        region.nodes[NodeId("n2")].crash()
        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            leader = region.leader()
            assert leader is not None
            leaving = next(name for name in members("n0 n1") if name != leader.name)
            await region.operate("RemoveNode", node_id=leaving)
            running = leader.running
            assert running is not None
            await region.until(lambda: running.member._membership.warning() is not None)
            waiting = running.member._membership.warning()
            region.nodes[NodeId("n2")].start()
            await region.until(lambda: leaving not in region.rows() and running.member._membership.warning() is None)
        assert waiting is not None
        return leaving, waiting

    leaving, warning = in_region(body)
    assert warning.startswith(f"removal is delayed for {leaving}: waiting for n2 to respond and catch up")


def test_step_to_voters_who_do_not_answer_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bug: the leader considers every member alive."""
    step = next_membership
    everybody = frozenset(members("n0 n1 n2"))
    monkeypatch.setattr(
        membership,
        "next_membership",
        lambda current, rows, *, leader, **_: step(current, rows, leader=leader, ready=everybody, awaited=frozenset()),
    )

    async def body(region: SimRegion) -> list[str]:
        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            leader = region.leader()
            assert leader is not None
            away, leaving = (name for name in members("n0 n1 n2") if name != leader.name)
            region.nodes[away].crash()
            await trio.sleep(1)  # Wait until it has been silent for long enough.
            await region.operate("RemoveNode", node_id=leaving)
            await region.until(lambda: bool(region.checks.failures))
        return [failure.message for failure in region.checks.failures]

    (message,) = in_region(body)
    assert "goes over to voters" in message
