"""Checks, as messages are sent, that the state they promise is already on the sender's disk (dissertation 3.8).

A premature vote or acknowledgement causes harm only if the member crashes within the millisecond that its write takes,
and the others then act in just the right way. This check needs no crash.

The same applies to a leader's responses that must wait for an entry of its own term: leases (L2) and ReadIndex (6.4).

This module also checks how much a leader has in flight to each member. Exceeding the window is harmless here, but would
exhaust a real node's memory if a member stayed slow.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from keycluster.cluster.consensus.peer_messages import ReplicaMessage
from keycluster.cluster.leases.messages import LeaseAnswer
from keycluster.cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    ReadIndexReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from keycluster.cluster.raft.progress import REPLICATE
from keycluster.cluster.types import NodeId
from keycluster.simulations.core.checks.electable import memberships_on
from keycluster.simulations.core.checks.findings import Violation
from keycluster.simulations.core.checks.membership_checks import MEMBERSHIP
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.server import HAND_OVER, READ_INDEX

PROMISES: Final = "promises"
WINDOW: Final = "window"
LEASES: Final = "lease-granted-too-soon"


def require_kept(machine: Machine, messages: Sequence[tuple[NodeId, ReplicaMessage]]) -> None:
    """Checks the messages that the machine is about to send: for example, a vote or acknowledgement must already be on
    its disk. Raises `Violation`."""
    gives_up_in = machine.gave_up_in
    for receiver, message in messages:
        look = _LOOKS.get(type(message))
        if look is not None:
            look(machine, receiver, message)
        elif type(message) is TimeoutNow:
            _require_successor_ready(machine, receiver)
            gives_up_in = message.term
    machine.gave_up_in = gives_up_in


def _look_at_append(machine: Machine, receiver: NodeId, message: AppendEntries) -> None:
    _require_term(machine, message)
    _require_window(machine, receiver)


def _look_at_append_reply(machine: Machine, _receiver: NodeId, message: AppendReply) -> None:
    _require_term(machine, message)
    _require_stored(machine, message)


def _look_at_vote_request(machine: Machine, _receiver: NodeId, message: VoteRequest) -> None:
    _require_voter(machine)
    if not message.pre:
        _require_term(machine, message)


def _look_at_vote(machine: Machine, receiver: NodeId, message: VoteReply) -> None:
    if not message.pre:
        _require_term(machine, message)
        _require_vote(machine, receiver, message)


def _look_at_lease(machine: Machine, receiver: NodeId, message: LeaseAnswer) -> None:
    _require_own_term(machine, message, LEASES)
    _require_grantable(machine, receiver, message)


def _look_at_read(machine: Machine, _receiver: NodeId, message: ReadIndexReply) -> None:
    if message.index is not None:
        _require_own_term(machine, message, READ_INDEX)


_LOOKS: Final[dict[type, Callable[[Machine, NodeId, Any], None]]] = {
    AppendEntries: _look_at_append,
    AppendReply: _look_at_append_reply,
    VoteRequest: _look_at_vote_request,
    VoteReply: _look_at_vote,
    LeaseAnswer: _look_at_lease,
    ReadIndexReply: _look_at_read,
}
"""The check for each message, by exact type, because `isinstance` is slow on msgspec structs."""


def _require_term(machine: Machine, message: AppendReply | VoteReply | VoteRequest | AppendEntries) -> None:
    durable = machine.disk.hard_state.term
    if message.term > durable:
        raise Violation(PROMISES, f"{machine.node} speaks in term {message.term}, its disk knows {durable}")


def _require_voter(machine: Machine) -> None:
    """Checks that a candidate is a voter in its newest membership, or in an older one while the change may be
    uncommitted (4.2.2).

    A member that follows a leader is no longer a candidate. Its vote request is an old one that was waiting for the
    disk.
    """
    if machine.member is None or machine.member.core.leader is not None:
        return
    memberships = [*memberships_on(machine.disk), machine.member.core.membership]
    if not any(membership.is_voter(machine.node) for membership in memberships):
        raise Violation(MEMBERSHIP, f"{machine.node} stands for election, and is no voter")


def _require_vote(machine: Machine, receiver: NodeId, message: VoteReply) -> None:
    hard_state = machine.disk.hard_state
    if message.granted and message.term == hard_state.term and hard_state.vote != receiver:
        raise Violation(PROMISES, f"{machine.node} votes for {receiver}, its disk says {hard_state.vote}")


def _require_own_term(machine: Machine, message: LeaseAnswer | ReadIndexReply, checker: str) -> None:
    """Checks that the leader has committed an entry of its own term. Until then it doesn't know the commit index, so
    its responses must wait."""
    core = machine.member.core if machine.member is not None else None
    if core is not None and core.is_leader and core.term == message.term and not core.own_term_committed:
        raise Violation(
            checker, f"{machine.node} sends {type(message).__name__} without a committed entry of its term {core.term}"
        )


def _require_grantable(machine: Machine, holder: NodeId, message: LeaseAnswer) -> None:
    """Checks that the leader may grant this lease (L2, L8). Uses the time of the core's latest input, which may be
    slightly before the grant."""
    core = machine.member.core if machine.member is not None else None
    if core is None or not core.is_leader or core.term != message.term:
        return
    until = core.quorum_lease_until
    if core.hand_over_sent:
        has_told = machine.gave_up_in == core.term  # Otherwise TimeoutNow is sent in this same step.
        wrong = "after it told another one to lead" if has_told else None
    elif until is None or until <= core._member.now:
        wrong = "without a quorum lease"
    else:
        wrong = None if core.committed_membership.is_member(holder) else "which is no committed member"
    if wrong is not None:
        raise Violation(LEASES, f"{machine.node} grants a lease to {holder}, {wrong}")


def _require_successor_ready(machine: Machine, receiver: NodeId) -> None:
    """Checks that the target of a leadership transfer is a voter with the whole log; otherwise it wouldn't get votes
    (3.10).

    The log check skips a leader that removes itself. It has already stepped down and can't continue in any case.
    """
    core = machine.member.core if machine.member is not None else None
    if core is None:
        return
    if receiver not in core.membership.voters:
        raise Violation(HAND_OVER, f"{machine.node} has {receiver} lead, which is no voter")
    if not core.is_leader:
        return
    view = core.progress.get(receiver)
    if view is None or view.match != core.last_index:
        raise Violation(HAND_OVER, f"{machine.node}, whose log ends at {core.last_index}, has {receiver} lead: {view}")


def _require_stored(machine: Machine, message: AppendReply) -> None:
    """Checks that the acknowledged entry itself is stored, not just any entry at that index.

    The match index in a rejection acknowledges nothing. A reply from an earlier term that waited for the disk may refer
    to an entry that has since been replaced. That is harmless: to that term's leader it looks like a delayed message.
    """
    log, member = machine.disk.log, machine.member
    if message.rejected is not None or message.match <= log.base or member is None or message.term < member.core.term:
        return
    meant = member.core._member.log.term(message.match)
    if meant is not None and not log.has(message.match, meant):
        raise Violation(
            PROMISES,
            f"{machine.node} acknowledges {message.match} of term {meant}, its disk ends at {log.last_index} "
            "or has another entry there",
        )


def _require_window(machine: Machine, receiver: NodeId) -> None:
    """Checks the in-flight window, which may be exceeded by at most one append.

    While the window has capacity, no entry may be left unsent, or the last entry would have to wait for another to
    arrive.
    """
    progress = machine.member.core._replication.progress.get(receiver) if machine.member is not None else None
    if progress is None or machine.member is None:
        return
    core = machine.member.core
    config, count, size = core.config, progress.inflight_messages, progress.inflight_bytes
    if count > config.inflight_messages_max or size > config.inflight_bytes_max + config.append_bytes_max:
        raise Violation(WINDOW, f"{machine.node} has {count} appends, {size} bytes, on way to {receiver}")
    is_behind = progress.state is REPLICATE and progress.next <= core.last_index
    if is_behind and core.is_leader and progress.may_send(config):
        raise Violation(WINDOW, f"{machine.node} has not sent {progress.next} to {receiver}, whose window has room")
