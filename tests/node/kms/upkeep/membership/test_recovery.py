"""Recovery after a majority is permanently lost: the survivor's state, and the fate of the other nodes.

The machines are simulated, so that hours of waiting and machine crashes are cheap.
"""

from collections.abc import Sequence

import pytest
import trio

from keycluster.cluster.raft.messages import Entry, EntryKind, Membership
from keycluster.cluster.schema.commands import encode_command, region_caller, stamp
from keycluster.cluster.schema.region.members import MemberRole, MemberState, UpdateMemberAddresses, load_member
from keycluster.cluster.types import LogIndex, NodeId
from keycluster.node.kms.upkeep.consensus.raft_driver import newest_stamp
from keycluster.node.kms.upkeep.membership import recovery
from keycluster.node.kms.upkeep.membership.forgotten import CALL_EVERY_S
from keycluster.node.kms.upkeep.membership.recovery import RecoveryRefused, check_others_are_gone, look_at_survivor
from keycluster.simulations.region.majority_lost import go_on, opened
from keycluster.simulations.region.node import ExpectedExit, NodeState, SimNode
from keycluster.simulations.region.region import ACCOUNT, SimRegion
from tests.support.simulations.region.quiet_region import in_region

SOON_S = 5.0


def lose(region: SimRegion) -> list[SimNode]:
    """All machines, in one instant. Returns them."""
    nodes = region.up()
    for node in nodes:
        region.frozen.add(node.name)
        node.crash("a test")
    return nodes


async def start(region: SimRegion, *nodes: SimNode) -> None:
    """Returns once they serve."""
    for node in nodes:
        region.frozen.discard(node.name)
        node.start()
    with trio.fail_after(SOON_S):
        await region.until(lambda: all(node.serves for node in nodes))


async def told(region: SimRegion, nodes: Sequence[SimNode]) -> list[str]:
    """Starts forgotten nodes, and returns the reason for which each exits."""
    endings = []
    ended = region.checks.ended
    region.checks.ended = lambda node, ending: (endings.append(ending.text), ended(node, ending))  # type: ignore[method-assign, assign]
    for node in nodes:
        node.excuses.add(ExpectedExit.REMOVED)
        region.frozen.discard(node.name)
        node.start()
    with trio.fail_after(SOON_S):
        await region.until(lambda: all(node.state is NodeState.BROKEN for node in nodes))
    return endings


async def warnings(region: SimRegion, node: SimNode) -> str:
    return "\n".join((await region.ask(node, "NodeStatus")).warnings)


@pytest.mark.slow
def test_a_survivor_goes_on_with_all_that_was_acknowledged_and_grows_again() -> None:
    """Both others come back, though they are a majority of the old region: they end and say why. New ones join."""

    async def body(region: SimRegion) -> None:
        made = [await region.operate("CreateAccessKey", account=ACCOUNT, operator=False) for _ in range(5)]
        survivor, *others = lose(region)
        await go_on(survivor)
        await start(region, survivor)
        listed = {row.access_key_id for row in (await region.ask(survivor, "ListAccessKeys")).access_keys}
        assert listed >= {each.access_key_id for each in made}
        endings = await told(region, others)
        assert [node.name in text for node, text in zip(others, sorted(endings), strict=True)] == [True, True]
        assert all(f"recovered from {survivor.name} alone" in text for text in endings)
        for name, az in (("n3", "b"), ("n4", "c")):
            await region.join(NodeId(name), az=az, role=MemberRole.VOTER)
        with trio.fail_after(SOON_S):
            await region.until(lambda: len(region.known_voters()) == 3)
        assert region.known_voters() == [survivor.name, "n3", "n4"]
        assert not region.checks.failures

    in_region(body)


@pytest.mark.slow
def test_a_member_that_the_survivor_never_knew_is_told_too() -> None:
    """It was admitted while the survivor was away. Its name is free, but it isn't the node that may take it."""

    async def body(region: SimRegion) -> None:
        survivor, *_ = region.up()
        region.frozen.add(survivor.name)
        survivor.crash("a test")
        newcomer = await region.join(NodeId("n3"), az="a", role=MemberRole.VOTER)
        lose(region)
        await go_on(survivor)
        await start(region, survivor)
        assert ["the region continues without n3" in text for text in await told(region, [newcomer])] == [True]

    in_region(body)


@pytest.mark.slow
def test_two_survivors_that_go_on_stay_apart_and_say_so() -> None:
    """Each is a region of its own, and its operators read that there is another one."""

    async def body(region: SimRegion) -> None:
        one, other, _ = lose(region)
        for node in (one, other):
            await go_on(node)
        await start(region, one, other)
        await trio.sleep(2 * CALL_EVERY_S)
        assert f"{other.name} was also recovered alone" in await warnings(region, one)
        assert f"{one.name} was also recovered alone" in await warnings(region, other)
        for node in (one, other):
            assert node.serves
            assert node.running is not None
            assert node.running.member.stores.state.view.membership == Membership(voters=(node.name,))

    in_region(body)


@pytest.mark.slow
def test_nothing_is_recovered_while_a_member_answers() -> None:
    """The region may live, or may have gone on without this node."""

    async def body(region: SimRegion) -> None:
        stopped, *others = region.up()
        region.frozen.add(stopped.name)
        stopped.crash("a test")
        with opened(stopped) as (stores, _, environment, secrets):
            survivor = look_at_survivor(stopped.name, stores)
            with pytest.raises(
                RecoveryRefused, match=rf"{others[0].name} responds at .*; {others[1].name} responds at"
            ):
                await check_others_are_gone(survivor, stopped.config, secrets=secrets, environment=environment)
        lose(region)
        await go_on(others[0])
        await start(region, others[0])
        said = pytest.raises(RecoveryRefused, match=f"and says: the region continues without {stopped.name}")
        with opened(stopped) as (_, _, environment, secrets), said:
            await check_others_are_gone(survivor, stopped.config, secrets=secrets, environment=environment)

    in_region(body)


def test_the_whole_log_counts_and_a_crash_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry that the survivor hadn't applied may have been acknowledged. Recovery is complete once the log is
    written: the next process that opens the directory applies the rest."""

    async def body(region: SimRegion) -> None:
        node, other, _ = lose(region)
        with opened(node) as (stores, *_):
            time, running_ns = newest_stamp(stores.state.view)
            moved = encode_command(UpdateMemberAddresses(node.name, "p:1", "n:2", "a:3"), region_caller(node.name))
            index = LogIndex(stores.log.last_index + 1)
            last = Entry(stores.log.hard_state.term, index, EntryKind.COMMAND, stamp(moved, time, running_ns))
            stores.log.write(entries=[last])
            before = look_at_survivor(node.name, stores)
            assert before.applied_index < before.last_index == index
        with monkeypatch.context() as crash:
            crash.setattr(recovery, "finish_recovery", lambda *_: None)
            await go_on(node)
        with opened(node) as (stores, *_):
            view = stores.state.view
            own, lost = load_member(view, node.name), load_member(view, other.name)
            assert view.membership == Membership(voters=(node.name,))
            assert own is not None
            assert (own.peer_address, own.role, own.state) == ("p:1", MemberRole.VOTER, MemberState.ACTIVE)
            assert lost is not None
            assert (lost.state, lost.identity_key) == (MemberState.REMOVED, b"")
            with pytest.raises(RecoveryRefused, match=f"{node.name} is already a majority of its region's voters"):
                look_at_survivor(node.name, stores)

    in_region(body)
