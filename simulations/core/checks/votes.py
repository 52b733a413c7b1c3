"""Checks votes as they are granted, so that a violation is found without leases having to overlap.

- L7: a member that heard a leader or started less than the election timeout E ago, by its own clock, grants no vote or
  pre-vote, even across term changes and restarts.
- A leader grants none while it has its quorum lease, since it would depose itself.
- L8: a leadership transfer overrides stickiness only in the very next term.
- A vote or pre-vote goes only to a candidate whose log is at least as up to date (3.6.1). Votes and pre-votes are
  checked separately, because a correct check of one would mask a bug in the other.
"""

from typing import Final, NamedTuple

from keycluster.cluster.raft.messages import AppendEntries, InstallSnapshot, VoteReply, VoteRequest
from keycluster.cluster.types import Instant, LogIndex, NodeId, Term
from keycluster.simulations.core.checks.findings import Violation
from keycluster.simulations.core.machine import Machine
from keycluster.simulations.core.replica_process import ReplicaProcess

STICKINESS: Final = "stickiness"
UP_TO_DATE: Final = "log-up-to-date"


class VoterState(NamedTuple):
    """A voter's state just before it handles a vote request."""

    term: Term
    vote: NodeId | None
    log_end: tuple[Term, LogIndex]
    leads_until: Instant | None = None
    """The expiry of the voter's quorum lease, if the voter is the leader."""


LEADERS_OWN: Final = frozenset({AppendEntries, InstallSnapshot})
"""Messages that only a term's leader sends."""


def started(machine: Machine, now: Instant) -> None:
    """Records that a machine has started. Just before the restart it may have heard a leader, of at most its stored
    term."""
    machine.heard_at, machine.heard_term = now, machine.disk.hard_state.term


def heard(machine: Machine, member: ReplicaProcess, sender: NodeId, term: Term, now: Instant) -> None:
    """Records that the machine has handled a `LEADERS_OWN` message of this term."""
    if member.core.term == term and member.core.leader == sender:
        machine.heard_at, machine.heard_term = now, term


def took(machine: Machine, sender: NodeId, message: VoteRequest, before: VoterState, now: Instant) -> None:
    """Checks a vote request that the machine has just handled. `before` is its previous state. Raises `Violation`."""
    if _is_granted(machine, sender, message, before):
        _require_unbound(machine, sender, message, now)
        if before.leads_until is not None and now < before.leads_until:
            raise Violation(
                STICKINESS, f"{machine.node} leads for {before.leads_until - now} ns more and helps {sender}"
            )
        own, its = before.log_end, (message.last_term, message.last_index)
        if own > its:
            raise Violation(
                UP_TO_DATE, f"{machine.node}, whose log ends with {own}, would have {sender} lead with {its}"
            )


def stand_of(machine: Machine) -> VoterState:
    """Captures the voter's state. Call this before the request is handled, since the request may change it."""
    if machine.member is None:
        hard_state, log = machine.disk.hard_state, machine.disk.log
        return VoterState(hard_state.term, hard_state.vote, (log.term(log.last_index), log.last_index))
    core = machine.member.core
    return VoterState(core.term, core.vote, (core.last_term, core.last_index), core.quorum_lease_until)


def _is_granted(machine: Machine, sender: NodeId, message: VoteRequest, before: VoterState) -> bool:
    if machine.member is None:
        return False
    if message.pre:
        sent = machine.member.core._member.outbox.messages
        return bool(sent) and sent[-1] == (sender, VoteReply(message.term, pre=True, granted=True))
    core, vote = machine.member.core, (message.term, sender)
    return (before.term, before.vote) != vote and (core.term, core.vote) == vote


def _require_unbound(machine: Machine, sender: NodeId, message: VoteRequest, now: Instant) -> None:
    if machine.member is None or machine.member.core._member.is_only_voter:
        return
    is_handed_over = message.hand_over and message.term == machine.heard_term + 1
    ago = now - machine.heard_at
    if ago < machine.member.core.config.election_ns and not is_handed_over:
        raise Violation(
            STICKINESS,
            f"{machine.node} helps {sender} to lead in term {message.term}{', by a hand-over' * message.hand_over}, "
            f"{ago} ns after it was started or heard a leader, of term {machine.heard_term} at most",
        )
