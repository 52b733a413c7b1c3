"""A bug in a handler fails one request (docs/internals/decisions/void-commands.md). Whole nodes, simulated machines."""

import errno
from dataclasses import replace
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from random import Random

import pytest
import trio

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.messages import EntryKind
from keycluster.cluster.schema.commands import decode_payload, encode_command
from keycluster.cluster.schema.iam.groups import CreateGroup, load_group
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import Tick, load_clock
from keycluster.cluster.schema.region.members import BeginRemoveMember, MemberRole
from keycluster.cluster.schema.region.voids import load_quarantines, load_voids
from keycluster.cluster.state_machine import voiding
from keycluster.cluster.state_machine.voiding import VOID
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.types import SECOND
from keycluster.node.kms import member as member_module
from keycluster.node.kms.upkeep.consensus import command_cost
from keycluster.node.kms.upkeep.consensus.void_backoff import SUSPECT_S
from keycluster.node.kms.upkeep.membership import recovery
from keycluster.node.kms.upkeep.membership.release import THIS_RELEASE
from keycluster.simulations.region.faults.node_faults import NO_LOG_KEPT
from keycluster.simulations.region.majority_lost import go_on
from keycluster.simulations.region.region import ACCOUNT
from tests.support.full import FULL
from tests.support.simulations.region.quiet_region import in_region
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def member(node):
    return node.running.member


def view(node):
    return member(node).stores.state.view


async def soon(condition):
    await until(condition, seconds_max=20, every=0.01)


class BugScene:
    """Three nodes. On those in `buggy`, commands of the type `broken` raise `error` after they have written rows."""

    def __init__(self, region):
        self.region = region
        self.leader = region.leader()
        self.first, self.second = (node for node in region.up() if node is not self.leader)
        self.nodes = (self.leader, self.first, self.second)
        self.buggy, self.broken, self.error = set(self.nodes), CreateGroup, IndexError("a secret")
        self.exits = {}
        self._numbers = count(1)
        region.checks.ended = lambda node, ending: self.exits.update({node: ending.text})
        for node in self.nodes:
            region.frozen.add(node.name)
            node.release = replace(node.release, apply_entry=partial(self.apply, node))
            member(node).driver._apply_entry = node.release.apply_entry

    def apply(self, node, state, entry):
        outcome = THIS_RELEASE.apply_entry(state, entry)
        is_command = entry.kind is EntryKind.COMMAND
        if node in self.buggy and is_command and isinstance(decode_payload(entry.payload).command.body, self.broken):
            raise self.error
        return outcome

    async def write(self, node, body=None, *, number=None):
        """Proposes `body`, or else the creation of the group g1, g2, and so on."""
        number = number or next(self._numbers)
        context, consensus = node.running.request_server.context, member(node).consensus
        keys = (context.credential(key.decode()) for key, _ in view(node).scan(Table.ACCESS_KEYS, limit=99))
        caller = next(key for key in keys if key.record.account == ACCOUNT).caller("test")
        unique_id = "AGPA" + f"{number:017}".translate(str.maketrans("0123456789", "ABCDEFGHIJ"))
        body = body or CreateGroup(f"g{number}", "/", unique_id)
        command = encode_command(body, caller, request_id=number.to_bytes(16), asked=consensus.running_time)
        with trio.fail_after(20):
            return await consensus.propose(command)

    async def write_in_vain(self, node):
        with trio.move_on_after(2.5):
            raise AssertionError(await self.write(node))

    async def converge(self, *nodes, groups):
        """Waits until the nodes serve from equal states with exactly these groups."""
        nodes = nodes or self.nodes
        await soon(lambda: all(node.serves for node in nodes) and len({view(node).digest for node in nodes}) == 1)
        assert not self.exits.keys() & set(nodes)
        assert [n for n in range(1, 200) if load_group(view(nodes[0]), ACCOUNT, f"g{n}")] == groups

    def cut(self, node):
        for other in self.nodes:
            if other is not node:
                self.region.network.links.cut(node.name, other.name)
                self.region.network.links.cut(other.name, node.name)


def play(body, **options):
    in_region(lambda region: body(BugScene(region)), **options)


@pytest.mark.parametrize("processes", [1, 2])
def test_a_flood_of_failing_commands_interrupts_no_lease_and_no_other_write(processes):
    async def body(scene):
        outcomes = []

        async def write(node, body):
            outcomes.append((await scene.write(node, body)).error_code)

        for node in scene.nodes:
            node.slow_down(0, 0.04)  # The votes take several leases in all.
        async with trio.open_nursery() as nursery:
            for node in 10 * scene.nodes:
                nursery.start_soon(write, node, None)
                nursery.start_soon(write, node, DisableKey("00000000-0000-4000-8000-000000000000"))
            while len(outcomes) < 60:
                assert all(node.serves for node in scene.nodes)
                await trio.sleep(0.01)
        assert sorted(outcomes) == 30 * ["KMSInternalException"] + 30 * ["NotFoundException"]
        await scene.converge(groups=[])
        voids = load_voids(view(scene.first))
        (quarantine,) = voids.quarantines
        assert quarantine.count >= 30  # Followers forward a command again if it takes seconds.
        assert not quarantine.may_revoke
        assert not voids.skipped

    play(body, processes=processes)


def test_a_void_revocation_has_its_own_warning_until_the_quarantine_expires(monkeypatch):
    monkeypatch.setattr(voiding, "QUARANTINE_NS", 8 * SECOND)

    async def body(scene):
        scene.broken = DisableKey
        assert await scene.write(scene.first, DisableKey("key")) == VOID
        warning = member(scene.second).warnings()["void"]
        assert "DisableKey" in warning
        assert "revoke it another way" in warning
        await soon(lambda: "void" not in member(scene.second).warnings())

    play(body)


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_a_fixed_release_skips_void_commands_while_it_catches_up(monkeypatch, by_snapshot):
    one_by_one = partial(RaftConfig, append_bytes_max=1, inflight_messages_max=1)
    monkeypatch.setattr(member_module, "RaftConfig", one_by_one)

    async def body(scene):
        before = view(scene.second).applied_index
        scene.second.crash()
        if by_snapshot:
            member(scene.leader).driver.retention = NO_LOG_KEPT
        for _ in range(20):
            assert await scene.write(scene.first) == VOID
        scene.buggy.remove(scene.second)
        scene.second.start()
        await scene.converge(groups=[])
        assert (member(scene.second).stores.state.installed_index > before) == by_snapshot

    play(body)


def test_a_paused_member_accepts_a_snapshot_instead_of_the_decision():
    async def body(scene):
        member(scene.leader).driver.retention = NO_LOG_KEPT
        scene.second.slow_down(0, 0.1)
        scene.leader.slow_down(0, 0.02)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scene.write, scene.leader)
            await scene.region.until(lambda: member(scene.first).replica.voting.own is not None)
            scene.cut(scene.first)
        for _ in range(20):
            await scene.write(scene.leader)
        paused_at = member(scene.first).replica.voting.own.index
        scene.region.network.links.reset(scene.first.name, scene.leader.name)
        scene.region.network.links.heal_all()
        await scene.converge(groups=[])
        assert member(scene.first).stores.state.installed_index > paused_at

    play(body)


@pytest.mark.parametrize("fixed", ["leader", "first"])
def test_the_fix_rolls_out_while_the_bug_is_triggered_and_then_a_retry_succeeds(fixed):
    async def body(scene):
        assert await scene.write(scene.first) == VOID
        scene.buggy.remove(getattr(scene, fixed))
        assert await scene.write(scene.first) == VOID
        scene.second.crash()
        assert await scene.write(scene.first) == VOID  # The vote is split.
        scene.buggy.clear()
        scene.second.start()
        assert (await scene.write(scene.first, number=1)).error() is None
        await scene.converge(groups=[1])

    play(body)


@pytest.mark.parametrize("is_quarantined", [False, True])
@pytest.mark.parametrize("faulty", ["leader", "first"])
def test_a_member_that_fails_alone_stops_until_it_is_fixed(faulty, is_quarantined):
    async def body(scene):
        node = getattr(scene, faulty)
        if is_quarantined:
            await scene.write(scene.second)
        scene.buggy = {node}
        assert (await scene.write(scene.second, number=9)).error() is None
        await soon(lambda: node in scene.exits)
        reason = scene.exits.pop(node)
        assert "can't apply iam:CreateGroup" in reason
        assert "a secret" not in reason
        scene.buggy.clear()
        node.start()
        await scene.converge(groups=[9])

    play(body)


@pytest.mark.parametrize("spared", ["leader", "first"])
def test_a_member_that_applied_a_void_command_never_serves_after_the_response(spared):
    async def body(scene):
        node = getattr(scene, spared)
        scene.buggy.remove(node)
        scene.second.slow_down(0, 0.3)  # Leases are renewed during the vote.
        assert await scene.write(scene.second) == VOID
        assert not node.serves
        for _ in range(2):
            await soon(lambda: node.serves or node in scene.exits)
            assert "which is void" in scene.exits.pop(node)
            node.start()
        await scene.converge(*scene.buggy, groups=[])

    play(body)


def test_the_response_waits_for_the_lease_of_a_partitioned_member_that_applied_the_command():
    async def body(scene):
        async def cut():
            book, index = member(scene.leader).replica._leadership.book, member(scene.leader).replica.core.last_index
            await scene.region.until(lambda: book.applied_at(scene.first.name) > index)
            scene.cut(scene.first)

        scene.buggy.remove(scene.first)
        scene.second.slow_down(0, 0.05)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut)
            await trio.sleep(0.001)
            assert await scene.write(scene.leader) == VOID
        assert load_group(view(scene.first), ACCOUNT, "g1")
        assert not scene.first.serves

    play(body)


def test_a_write_that_only_the_leader_applied_waits_for_a_majority():
    async def body(scene):
        scene.second.crash()
        scene.buggy = {scene.first}
        await scene.write_in_vain(scene.leader)
        assert "writes wait" in member(scene.first).warnings()["apply"]
        scene.second.start()
        await soon(lambda: scene.first in scene.exits)
        await scene.converge(scene.leader, scene.second, groups=[1])

    play(body)


@pytest.mark.parametrize(("spared", "paused"), [("leader", "first"), ("first", "leader")])
def test_while_the_vote_is_split_only_the_member_that_paused_serves(spared, paused):
    async def body(scene):
        scene.second.crash()
        scene.buggy.remove(getattr(scene, spared))
        await scene.write_in_vain(scene.leader)
        noted = []
        scene.leader.running.request_server.trail.note_change = lambda *change: noted.append(change)
        for _ in range(200):  # Longer than the leader waits before it audits a write itself.
            assert getattr(scene, paused).serves
            assert not getattr(scene, spared).serves
            await trio.sleep(0.25)
        assert not [change for _, change in noted if b"g1" in change.command]
        scene.second.start()
        await soon(lambda: getattr(scene, spared) in scene.exits)
        await scene.converge(*scene.buggy, groups=[])

    play(body)


def test_an_undecided_removal_keeps_the_voter_that_can_decide_it():
    async def body(scene):
        scene.broken = BeginRemoveMember
        scene.buggy.remove(scene.leader)
        scene.second.crash()
        await trio.sleep(3)
        with trio.move_on_after(3):
            await scene.region.operate("RemoveNode", node_id=scene.second.name)
        await trio.sleep(30)
        scene.second.start()
        await scene.converge(*scene.buggy, groups=[])

    play(body)


def test_a_quarantine_rate_limits_an_account_most_while_its_commands_fail():
    async def body(scene):
        async def seconds_for_writes():
            began = trio.current_time()
            for _ in range(130):  # Twice the burst allowance.
                await scene.write(scene.leader)
            return trio.current_time() - began

        failing = await seconds_for_writes()
        scene.buggy.clear()
        await trio.sleep(SUSPECT_S)
        assert await seconds_for_writes() < failing / 2

    play(body)


def test_a_quarantined_write_is_acknowledged_while_later_ones_are_voted_on():
    async def body(scene):
        await scene.write(scene.leader)
        scene.buggy.clear()
        await trio.sleep(SUSPECT_S)
        acknowledged = set()

        async def write():
            await scene.write(scene.leader)
            acknowledged.add(member(scene.leader).replica.settled_index)

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(write)
        assert len(acknowledged) > 4

    play(body)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_broken_invariant_in_a_request_stops_only_a_damaged_node(monkeypatch, is_damaged):
    def find_damage():
        raise StoreDamaged(Path("state.db"), "a row is lost")

    async def body(scene):
        if is_damaged:
            monkeypatch.setattr(member(scene.first).stores.state, "verification", find_damage)
        for node in scene.nodes:
            refusal = node.running.request_server.dispatch.refusal("ListAliases", InvariantBroken("no such alias"))
            assert refusal.code == "KMSInternalException"
        await trio.sleep(6)
        assert list(scene.exits) == [scene.first] * is_damaged

    play(body)


@pytest.mark.parametrize("seed", range(60 if FULL else 2))
def test_crashes_during_votes_leave_equal_states(seed):
    async def body(scene):
        rng = Random(seed)
        for _ in range(5):
            with trio.move_on_after(rng.uniform(0, 0.03)):
                async with trio.open_nursery() as nursery:
                    for node in scene.nodes:
                        nursery.start_soon(scene.write, node)
            for node in rng.sample(scene.nodes, rng.randint(1, 3)):
                node.crash()
                node.start()
            await scene.converge(groups=[])
            if load_quarantines(view(scene.first)):
                scene.buggy.discard(scene.first)
        assert await scene.write(scene.first) == VOID
        await scene.converge(groups=[])

    play(body, seed=str(seed))


@pytest.mark.parametrize("error", [StoreDamaged(Path("state.db"), "a test"), MemoryError()])
def test_machine_failures_void_nothing(error):
    async def body(scene):
        scene.error = error
        await scene.write_in_vain(scene.leader)
        assert type(error).__name__ in scene.exits[scene.leader]

    play(body)


def test_a_bug_that_raises_an_os_error_is_void():
    """`datetime.fromtimestamp` raises it for nanoseconds."""

    async def body(scene):
        scene.error = OSError(errno.EOVERFLOW, "Value too large for defined data type")
        assert await scene.write(scene.first) == VOID
        await scene.converge(groups=[])

    play(body)


def test_a_failing_internal_command_backs_off():
    async def body(scene):
        scene.broken, times = Tick, []
        while len(times) < 4:
            await trio.sleep(0.5)
            if sum(one.count for one in load_voids(view(scene.leader)).quarantines) > len(times):
                times.append(trio.current_time())
        first, _, third = (later - earlier for earlier, later in pairwise(times))
        assert third > 1.9 * first
        before = load_clock(view(scene.leader)).running_ns
        await trio.sleep(30)
        assert load_clock(view(scene.leader)).running_ns - before > 20 * SECOND
        assert not scene.exits

    play(body)


def test_a_bug_in_the_cost_estimate_stops_no_leader(monkeypatch):
    async def body(scene):
        scene.buggy.clear()
        monkeypatch.setattr(command_cost, "_estimate", lambda *_: 1 / 0)
        assert (await scene.write(scene.first)).error() is None

    play(body)


def test_a_survivor_decides_alone_and_a_new_member_agrees(monkeypatch):
    async def body(scene):
        node = scene.first
        scene.second.crash()
        scene.buggy = {node}
        await scene.write_in_vain(scene.leader)
        scene.leader.crash()
        node.crash()
        monkeypatch.setattr(recovery, "apply_entry", node.release.apply_entry)
        await go_on(node)
        node.start()
        await scene.converge(node, groups=[])
        assert await scene.write(node) == VOID
        joined = await scene.region.join(scene.region.new_name(), az="new", role=MemberRole.LEARNER)
        await scene.converge(node, joined, groups=[])

        def find_damage():
            raise StoreDamaged(Path("state.db"), "a row is lost")

        scene.broken = DisableKey
        monkeypatch.setattr(member(node).stores.state, "verify", find_damage)
        with trio.move_on_after(2):
            await scene.write(node, DisableKey("key"))
        assert "a row is lost" in scene.exits[node]

    play(body)
