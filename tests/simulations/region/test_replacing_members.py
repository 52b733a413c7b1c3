"""Replacing several members, one of them down or all of them at once: the region gets to where its rows point."""

from collections.abc import Sequence
from functools import partial

import pytest
import trio

from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import MemberRole
from keycluster.cluster.types import NodeId
from keycluster.node.membership import actor as membership
from keycluster.node.membership.steps import next_membership
from keycluster.simulations.region.region import SimRegion
from tests.support.simulations.region.quiet_region import in_region

ENOUGH_S = 30  # Of virtual time.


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


@pytest.mark.parametrize(
    ("old", "new", "down", "joins_first"),
    [("n0 n1 n2", "n7 n8 n9", "", True), ("n0 n1", "n8 n9", "n2", True), ("n0 n1", "n8 n9", "n2", False)],
)
def test_members_that_are_all_to_leave_hand_the_region_on(old: str, new: str, down: str, *, joins_first: bool) -> None:
    """Whoever leads among them has nobody to hand over to at first; and the join token is of use while it lasts.

    It names whoever serves, and that may be those who leave.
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


def test_voters_stay_three_while_one_is_replaced() -> None:
    """The new machine was admitted a moment before the old one is told to leave: two voters can't lose any."""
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


@pytest.mark.parametrize("setback_days", [0, 1])
def test_newcomer_that_died_holds_up_no_removal_for_long(setback_days: int) -> None:
    """Nor if clocks ran ahead and were put right: cluster time stands still until they have caught up with it."""

    async def body(region: SimRegion) -> None:
        def jump_walls(days: int) -> None:
            for node in region.nodes.values():
                node.clock.jump_wall(days * DAY)

        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            jump_walls(setback_days)
            await trio.sleep(2)  # Until clocks have been asked.
            await region.operate("CreateAccessKey", account="123456789012")
            jump_walls(-setback_days)
            newcomer = await region.join(NodeId("n7"), az="a", role=MemberRole.VOTER)
            newcomer.crash()
            await region.operate("RemoveNode", node_id="n0")
            await trio.sleep(5)
            assert "n0" in region.rows()
            await region.until(lambda: "n0" not in region.rows())

    in_region(body)


def test_voter_whose_disk_hangs_is_not_counted_on() -> None:
    """It answers, and lacks little of an idle region; but it stores nothing, and would be needed without the leaver."""

    async def body(region: SimRegion) -> None:
        with trio.fail_after(ENOUGH_S):
            await region.until(lambda: region.leader() is not None)
            leader = region.leader()
            assert leader is not None
            running = leader.running
            assert running is not None
            lame, leaving = (name for name in members("n0 n1 n2") if name != leader.name)
            region.nodes[lame].slow_down(1, 1_000.0)  # Seconds, for each operation of its disk.
            await trio.sleep(5)  # Of leases that it can't renew.
            await region.operate("RemoveNode", node_id=leaving)
            await region.until(lambda: running.member._membership.warning() is not None)
            await region.operate("CreateAccessKey", account="123456789012")
        assert leaving in region.rows()
        assert f"waiting for {lame} to respond and catch up" in str(running.member._membership.warning())

    in_region(body)


def test_leader_says_which_removals_wait() -> None:
    """It was told that a removal was accepted: an operator must hear that the node still votes, why, and what to do."""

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
    """Here the leader takes everybody for alive."""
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
            await trio.sleep(1)  # Until it has been silent for long.
            await region.operate("RemoveNode", node_id=leaving)
            await region.until(lambda: bool(region.checks.failures))
        return [failure.message for failure in region.checks.failures]

    (message,) = in_region(body)
    assert "goes over to voters" in message
