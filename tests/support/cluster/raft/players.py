"""Helpers for testing a single member: the test sends its peers' messages and inspects its responses."""

from collections.abc import Sequence

from keycluster.cluster.raft.messages import (
    AppendEntries,
    Entry,
    EntryKind,
    VoteReply,
    VoteRequest,
)
from keycluster.cluster.raft.state import Role
from keycluster.cluster.types import MILLISECOND, LogIndex, NodeId, Term
from tests.support.cluster.raft.harness import RaftGroup, SimMember

A, B, C, D = map(NodeId, "abcd")
E_MS = 300


def alone(node: str = "a", voters: Sequence[str] = ("a", "b", "c"), **options: object) -> tuple[RaftGroup, SimMember]:
    """Returns a region and its only running member. The member's outgoing messages wait in `letters`."""
    region = RaftGroup(voters, **options)  # type: ignore[arg-type]  # Passed through.
    for other in voters:
        region[other].is_up = other == node
    return region, region[node]


def said[M](region: RaftGroup, kind: type[M], *, to: str | None = None) -> list[M]:
    """Removes the messages in flight from the network, and returns those of one type."""
    return [letter.message for letter in region.take(to=to) if isinstance(letter.message, kind)]


def entry(index: int, term: int, payload: bytes = b"x") -> Entry:
    return Entry(Term(term), LogIndex(index), EntryKind.COMMAND, payload)


def append(term: int, prev: tuple[int, int], *entries: Entry, commit: int = 0, number: int = 1) -> AppendEntries:
    return AppendEntries(Term(term), number, LogIndex(prev[0]), Term(prev[1]), LogIndex(commit), entries)


def vote_request(
    term: int, last: tuple[int, int] = (0, 0), *, pre: bool = False, hand_over: bool = False
) -> VoteRequest:
    return VoteRequest(Term(term), LogIndex(last[0]), Term(last[1]), pre, hand_over)


def past_stickiness(region: RaftGroup) -> None:
    region.time += E_MS * MILLISECOND


def role_of(member: SimMember) -> Role:
    """Reads the role through a call, because a type checker keeps a narrowed attribute narrowed after it changes."""
    return member.core.role


def make_candidate(region: RaftGroup, member: SimMember) -> None:
    """Makes the member a candidate, with a pre-vote from b."""
    region.time = max(region.time, member.core._member.election_due)
    member.tick()
    assert role_of(member) is Role.PRE_CANDIDATE
    member.receive(B, VoteReply(Term(member.core.term + 1), pre=True, granted=True))
    assert role_of(member) is Role.CANDIDATE


def make_leader(region: RaftGroup, member: SimMember) -> None:
    make_candidate(region, member)
    member.work()
    member.receive(B, VoteReply(member.core.term, pre=False, granted=True))
    assert member.core.role is Role.LEADER
    member.work()
