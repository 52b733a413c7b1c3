"""Members' decisions are checked as they are made, so a broken rule is detected even if it causes no harm."""

import pytest

from keycluster.cluster.consensus.peer_messages import ReplicaMessage
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.leases.grantor import LeaseGrantor
from keycluster.cluster.leases.messages import NONCE_BYTES, LeaseAnswer
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.log import RaftLog
from keycluster.cluster.raft.messages import ReadIndexReply, TimeoutNow, VoteRequest
from keycluster.cluster.raft.ready import ReadState
from keycluster.cluster.raft.state import RaftState
from keycluster.cluster.types import MILLISECOND, SECOND, LogIndex, NodeId, Term
from keycluster.simulations.core import server
from keycluster.simulations.core.checks import contract, lease_checks, promises, votes
from keycluster.simulations.core.checks.findings import Violation
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.server import AcknowledgedWrites, Request, SimRequestServer
from keycluster.simulations.core.world import World

N1, N2 = NodeId("n1"), NodeId("n2")


@pytest.fixture
def world() -> World:
    """Three serving members."""
    world = World(1)
    world.start_all()
    world.run_while(lambda: not all(world.may_serve(node) for node in world.machines), ns_max=5 * SECOND)
    return world


def leader_of(world: World) -> Machine:
    leader = world.leader()
    assert leader is not None
    return leader


def followers_of(world: World) -> list[Machine]:
    return [machine for machine in world.machines.values() if machine is not leader_of(world)]


def found_within(world: World, ns: int) -> str:
    """Runs until a violation, and returns the name of its checker."""
    with pytest.raises(Violation) as found:
        world.run_for(ns)
    return found.value.checker


def receive(world: World, voter: Machine, sender: NodeId, message: VoteRequest) -> None:
    """Delivers a message to the voter as the world does. Raises `Violation`."""
    now, before = voter.now(world.t), votes.stand_of(voter)
    assert voter.member is not None
    voter.member.core.receive(sender, message, now)
    votes.took(voter, sender, message, before, now)


def request_to(voter: Machine, *, ahead: int = 1, hand_over: bool = False) -> VoteRequest:
    """Returns a vote request with an equal log, `ahead` terms later. It is a pre-vote unless it is a hand-over."""
    assert voter.member is not None
    core = voter.member.core
    term = Term(core.term + ahead)
    return VoteRequest(term, core.last_index, core.last_term, pre=not hand_over, hand_over=hand_over)


# L7, L8: the candidates that a voter may support


def test_voter_that_doesnt_stick_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is detected by its pre-vote for a node that the leader can't reach."""
    monkeypatch.setattr(RaftState, "is_sticky", False)
    deaf, _ = followers_of(world)
    world.network.begin_cut(1, [(leader_of(world).node, deaf.node)])
    assert found_within(world, 2 * SECOND) == votes.STICKINESS


def test_voter_that_forgets_at_restart_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may have heard from a leader just before the restart."""
    candidate, voter = followers_of(world)
    for node in world.machines:
        world.crash(node)
    world.run_for(SECOND)
    world.start(voter.node)
    receive(world, voter, candidate.node, request_to(voter))
    monkeypatch.setattr(RaftState, "is_sticky", False)
    with pytest.raises(Violation) as found:
        receive(world, voter, candidate.node, request_to(voter))
    assert found.value.checker == votes.STICKINESS
    world.run_for(world.raft.election_ns + MILLISECOND)
    receive(world, voter, candidate.node, request_to(voter))


def test_hand_over_that_counts_in_any_term_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A transfer overrides stickiness only in the term right after the known leader's."""
    monkeypatch.setattr(RaftState, "is_sticky", False)
    candidate, voter = followers_of(world)
    with pytest.raises(Violation) as found:
        receive(world, voter, candidate.node, request_to(voter, ahead=2, hand_over=True))
    assert found.value.checker == votes.STICKINESS
    candidate, voter = voter, candidate
    receive(world, voter, candidate.node, request_to(voter, ahead=1, hand_over=True))


def test_leader_that_serves_after_a_hand_over_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It must not serve for the rest of its term, even if no node took over."""
    monkeypatch.setattr(Replica, "may_serve", lambda replica, now: True)
    leader = leader_of(world)
    assert leader.leads_in is not None
    promises.require_kept(leader, [(N2, TimeoutNow(leader.leads_in))])
    assert found_within(world, SECOND) == contract.GIVEN_UP


# 3.6.1


def test_vote_for_a_shorter_log_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """This applies to pre-votes too."""
    leader, (behind, voter) = leader_of(world), followers_of(world)
    world.network.begin_cut(1, [(leader.node, behind.node), (voter.node, behind.node)])
    world.propose(leader, [b"one"])
    world.run_for(100 * MILLISECOND)
    monkeypatch.setattr(RaftLog, "is_up_to_date", lambda log, *, last_index, last_term: True)
    world.crash(leader.node)
    assert found_within(world, 5 * SECOND) == votes.UP_TO_DATE


# A leader's responses before an entry of its own term is committed


@pytest.mark.parametrize(
    ("message", "checker"),
    [
        (
            LeaseAnswer(Term(1), bytes(NONCE_BYTES), LogIndex(1), LogIndex(1), None, None, 0, LogIndex(1), b""),
            promises.LEASES,
        ),
        (ReadIndexReply(Term(1), 1, LogIndex(1)), server.READ_INDEX),
    ],
    ids=["lease", "read"],
)
def test_leader_that_answers_too_soon_is_found(
    world: World, monkeypatch: pytest.MonkeyPatch, message: ReplicaMessage, checker: str
) -> None:
    """Here it responds to another member's request."""
    leader = leader_of(world)
    assert leader.leads_in == message.term
    promises.require_kept(leader, [(N2, message)])
    monkeypatch.setattr(RaftCore, "own_term_committed", False)
    with pytest.raises(Violation) as found:
        promises.require_kept(leader, [(N2, message)])
    assert found.value.checker == checker


def test_leader_that_reads_too_soon_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Here it serves a read at its own server."""
    leader = leader_of(world)
    a_server = SimRequestServer(leader, world.safety, AcknowledgedWrites())
    monkeypatch.setattr(RaftCore, "read_index", lambda core, request, now: None)
    a_server.take(Request(1, 0, 0, server.CONFIRM, 0), leader.now(world.t), leader.wall(world.t))
    monkeypatch.setattr(RaftCore, "own_term_committed", False)
    with pytest.raises(Violation) as found:
        a_server.confirmed([ReadState(1, LogIndex(10**6))])
    assert found.value.checker == server.READ_INDEX


# L6


def test_leader_that_counts_nobody_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is detected when it becomes leader, whether or not any member holds a lease."""
    monkeypatch.setattr(LeaseGrantor, "counted_until", lambda book, member, now: None)
    world.crash(leader_of(world).node)
    assert found_within(world, 5 * SECOND) == lease_checks.COUNTED


# L2, L4, L8


def test_quorum_lease_that_lasts_too_long_is_found(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lease that outlasts a majority's stickiness is detected even without an election."""
    for machine in world.machines.values():
        assert machine.member is not None
        monkeypatch.setattr(machine.member.core._member, "lease_ns", 310 * MILLISECOND)
    assert found_within(world, SECOND) == lease_checks.QUORUM_LEASE


@pytest.mark.parametrize("why", ["no quorum lease", "given up", "no member"])
def test_lease_that_must_not_be_granted_is_found(world: World, monkeypatch: pytest.MonkeyPatch, why: str) -> None:
    """It is detected when the response is sent."""
    leader = leader_of(world)
    assert leader.leads_in is not None
    answer = LeaseAnswer(leader.leads_in, bytes(NONCE_BYTES), LogIndex(1), LogIndex(1), None, None, 0, LogIndex(1), b"")
    promises.require_kept(leader, [(N2, answer)])
    if why == "no quorum lease":
        monkeypatch.setattr(RaftCore, "quorum_lease_until", None)
    elif why == "given up":
        monkeypatch.setattr(RaftCore, "hand_over_sent", True)
        promises.require_kept(leader, [(N2, answer), (N2, TimeoutNow(leader.leads_in))])
    holder = NodeId("n9") if why == "no member" else N2
    with pytest.raises(Violation) as found:
        promises.require_kept(leader, [(holder, answer)])
    assert found.value.checker == promises.LEASES
