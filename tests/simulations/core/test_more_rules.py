"""Breaks rules whose violation rarely causes visible harm: on membership, windows, caps, transfers and snapshots."""

import msgspec
import pytest

from keycluster.cluster.raft import core as raft_core
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.handover import HandOver
from keycluster.cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Membership,
    SnapshotMeta,
    TimeoutNow,
    VoteRequest,
    encode_membership_entry,
)
from keycluster.cluster.raft.progress import Progress
from keycluster.cluster.raft.ready import IncomingChunk
from keycluster.cluster.raft.state import RaftState as RaftMember
from keycluster.cluster.types import SECOND, Instant, LogIndex, NodeId, Term
from keycluster.simulations.core import server, storage
from keycluster.simulations.core.checks import lease_checks, membership_checks, promises, safety, votes
from keycluster.simulations.core.checks.findings import Violation
from keycluster.simulations.core.checks.membership_checks import MembershipChecks
from keycluster.simulations.core.checks.safety import RaftSafety
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.replica_process import ReplicaProcess
from keycluster.simulations.core.server import AcknowledgedWrites, Request, SimRequestServer
from keycluster.simulations.core.world import World

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
THREE = Membership(voters=(N1, N2, N3))


@pytest.fixture
def world() -> World:
    """Three serving members."""
    world = World(1)
    world.start_all()
    world.run_while(lambda: not all(world.may_serve(node) for node in world.machines), ns_max=5 * SECOND)
    return world


def leader_of(world: World) -> tuple[Machine, ReplicaProcess]:
    leader = world.leader()
    assert leader is not None
    assert leader.member is not None
    return leader, leader.member


def follower_of(world: World) -> tuple[Machine, ReplicaProcess]:
    leader, _ = leader_of(world)
    follower = next(machine for machine in world.machines.values() if machine is not leader)
    assert follower.member is not None
    return follower, follower.member


def membership_entry(index: int, membership: Membership) -> Entry:
    return Entry(Term(1), LogIndex(index), EntryKind.MEMBERSHIP, encode_membership_entry(membership, b""))


# Members


@pytest.mark.parametrize(
    ("steps", "finds"),
    [
        ([Membership(voters=(N1, N2, N4))], True),
        ([Membership(voters=(N1, N2, N4), outgoing=(N1, N2, N3))], False),
        ([Membership(voters=(N1, N2, N4), outgoing=(N1, N2))], True),
        ([Membership(voters=(N1, N2, N4), outgoing=(N1, N2, N3)), Membership(voters=(N1, N2))], True),
        ([Membership(voters=(N1, N2, N3), learners=(N4,))], False),
    ],
)
def test_change_of_voters_without_a_joint_phase_is_found(steps: list[Membership], finds: bool, world: World) -> None:
    """A joint phase begins with the old voters and ends with the new ones. Nothing else may change the voters."""
    checks = MembershipChecks(THREE, world.machines)
    entries = [membership_entry(index, step) for index, step in enumerate(steps, 1)]
    if not finds:
        checks.committed(entries, world.t)
        return
    with pytest.raises(Violation) as found:
        checks.committed(entries, world.t)
    assert found.value.checker == membership_checks.MEMBERSHIP


def test_member_taken_out_with_its_lease_is_found(world: World) -> None:
    """Rule L9. A member without a lease may be removed."""
    machine, _ = follower_of(world)
    checks = MembershipChecks(Membership(voters=THREE.voters), world.machines)
    rest = tuple(node for node in THREE.voters if node != machine.node)
    steps = [Membership(voters=rest, outgoing=THREE.voters), Membership(voters=rest)]
    entries = [membership_entry(index, step) for index, step in enumerate(steps, 1)]
    with pytest.raises(Violation) as found:
        checks.committed(entries, world.t)
    assert found.value.checker == lease_checks.COUNTED
    world.crash(machine.node)
    MembershipChecks(Membership(voters=THREE.voters), world.machines).committed(entries, world.t)


def test_older_membership_taken_for_committed_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The newest membership applies as soon as its entry is committed."""
    monkeypatch.setattr(RaftCore, "committed_membership", THREE)
    with pytest.raises(Violation) as found:
        world.run_for(SECOND)
    assert found.value.checker == membership_checks.MEMBERSHIP


def test_candidate_that_is_no_voter_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is checked when it requests votes. Earlier requests that a slow disk delayed don't count."""
    machine, member = follower_of(world)
    request = VoteRequest(member.core.term, LogIndex(1), Term(1), pre=True, hand_over=False)
    monkeypatch.setattr(Membership, "is_voter", lambda membership, node: False)
    promises.require_kept(machine, [(N1, request)])
    monkeypatch.setattr(RaftCore, "leader", None)
    with pytest.raises(Violation) as found:
        promises.require_kept(machine, [(N1, request)])
    assert found.value.checker == membership_checks.MEMBERSHIP


def test_acknowledgement_of_what_is_not_on_disk_is_found(world: World) -> None:
    """Only the current term is checked: an older acknowledgement may be for an entry that was since replaced."""
    machine, member = follower_of(world)
    reply = AppendReply(member.core.term, 1, member.core.last_index)
    promises.require_kept(machine, [(N1, reply)])
    machine.disk.log.held.pop()
    with pytest.raises(Violation) as found:
        promises.require_kept(machine, [(N1, reply)])
    assert found.value.checker == promises.PROMISES
    promises.require_kept(machine, [(N1, msgspec.structs.replace(reply, term=Term(reply.term - 1)))])


# Leaders


def test_leader_that_helps_another_one_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader must not support another candidate while it has its quorum lease."""
    machine, member = leader_of(world)
    request = VoteRequest(
        Term(member.core.term + 1), member.core.last_index, member.core.last_term, pre=True, hand_over=False
    )
    world.run_for(world.raft.election_ns)
    monkeypatch.setattr(RaftCore, "_leads_surely", lambda core: False)
    now, before = machine.now(world.t), votes.stand_of(machine)
    machine.heard_at = Instant(now - SECOND)
    monkeypatch.setattr(RaftMember, "is_sticky", False)
    member.core.receive(N4, request, now)
    with pytest.raises(Violation) as found:
        votes.took(machine, N4, request, before, now)
    assert found.value.checker == votes.STICKINESS
    assert "helps n4" in str(found.value)


def test_leader_that_begins_without_its_entry_is_found() -> None:
    """A term's first entry names its leader."""
    first = Entry(Term(2), LogIndex(2), EntryKind.COMMAND, b"")
    with pytest.raises(Violation) as found:
        RaftSafety().written(N1, Term(1), [first])
    assert found.value.checker == safety.LEADER_ENTRY
    RaftSafety().written(N1, Term(2), [first])


@pytest.mark.parametrize("to", [N2, N4])
def test_hand_over_to_one_who_cannot_lead_is_found(to: NodeId, world: World) -> None:
    """The target lacks an entry, or isn't a voter."""
    machine, member = leader_of(world)
    for view in member.core._replication.progress.values():
        view.match = LogIndex(0)
    with pytest.raises(Violation) as found:
        promises.require_kept(machine, [(to, TimeoutNow(member.core.term))])
    assert found.value.checker == server.HAND_OVER


def a_change(world: World, commands: int = 1) -> None:
    machine, _ = leader_of(world)
    a_server = SimRequestServer(machine, world.safety, AcknowledgedWrites())
    for number in range(commands):
        request = Request(1, number, 0, server.WRITE, 0, b"change", number)
        world.feed(machine, lambda member, now: a_server.take(request, now, machine.wall(world.t)))  # noqa: B023


def test_change_taken_during_a_hand_over_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The target would never catch up with the log."""
    monkeypatch.setattr(RaftCore, "is_handing_over", False)
    monkeypatch.setattr(HandOver, "step", lambda hand_over: None)
    machine, member = leader_of(world)
    member.core.transfer_leadership(follower_of(world)[0].node, machine.now(world.t))
    with pytest.raises(Violation) as found:
        a_change(world)
    assert found.value.checker == server.HAND_OVER


def test_change_above_the_cap_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A single write may exceed the cap, but only on its own."""
    monkeypatch.setattr(raft_core, "ENTRY_BYTES_OVERHEAD", -1_000)
    monkeypatch.setattr(RaftConfig, "uncommitted_bytes_max", 60)
    a_change(world)
    with pytest.raises(Violation) as found:
        a_change(world, commands=2)
    assert found.value.checker == server.CAP


# Windows, applying, snapshots


def test_entry_that_waits_although_there_is_room_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The entry would only be sent with the next one."""
    machine, member = leader_of(world)
    heartbeat = AppendEntries(member.core.term, 1, LogIndex(1), Term(1), LogIndex(1))
    other = follower_of(world)[0].node
    promises.require_kept(machine, [(other, heartbeat)])
    member.core._replication.progress[other].next = member.core.last_index
    with pytest.raises(Violation) as found:
        promises.require_kept(machine, [(other, heartbeat)])
    assert found.value.checker == promises.WINDOW
    monkeypatch.setattr(Progress, "may_send", lambda progress, config: False)
    promises.require_kept(machine, [(other, heartbeat)])


def test_more_to_apply_than_is_allowed_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The member's apply step hangs."""
    machine, _ = follower_of(world)
    monkeypatch.setattr(RaftConfig, "apply_bytes_max", 100)
    monkeypatch.setattr(raft_core, "entry_bytes", lambda entry: 0)
    world.set_apply_hangs(machine.node, True)
    a_change(world, commands=5)
    with pytest.raises(Violation) as found:
        world.run_for(SECOND)
    assert found.value.checker == storage.APPLYING


def test_half_a_snapshot_is_no_whole(world: World) -> None:
    """Halves of two snapshots, or a snapshot with a gap, aren't complete either."""
    machine, member = follower_of(world)
    now = machine.now(world.t)
    one = SnapshotMeta(LogIndex(9), Term(1), THREE, N1)
    two = SnapshotMeta(LogIndex(10), Term(1), THREE, N1)

    def whole_after(*chunks: tuple[SnapshotMeta, int, int]) -> bool:
        for meta, offset, count in chunks:
            chunk = IncomingChunk(meta, 10, offset, bytes(count), done=offset + count == 10)
            member.store_chunk(chunk, now, lambda meta: None)
        return member.is_incoming_whole

    assert whole_after((one, 0, 5), (one, 5, 5))
    assert not whole_after((one, 0, 5))
    assert not whole_after((one, 0, 5), (two, 5, 5))
    assert not whole_after((one, 0, 3), (one, 5, 5))


def test_read_without_an_answer_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is detected when the next read reaches the same server, long after the first should have failed."""
    machine, _ = leader_of(world)
    a_server = SimRequestServer(machine, world.safety, AcknowledgedWrites())
    monkeypatch.setattr(RaftCore, "read_index", lambda core, request, now: None)

    def ask() -> None:
        a_server.take(Request(1, 0, 0, server.CONFIRM, 0), machine.now(world.t), machine.wall(world.t))

    ask()
    ask()
    world.run_for(3 * SECOND)
    with pytest.raises(Violation) as found:
        ask()
    assert found.value.checker == server.READ_INDEX
