"""The formats of consensus: log entries, the hard state, and Raft's messages.

All are msgpack arrays (msgspec, `array_like`), so the order of the fields is part of the format. Messages are tagged
with a number. Raft's have the tags 1 to 15; other messages on the same link have 16 and above. A message carries its
sender's term but not its sender, which is known from the authenticated link.
"""

from collections.abc import Collection
from enum import IntEnum
from typing import Annotated, Final, override

import msgspec

from keycluster.cluster.raft.majority import is_majority, majority_value
from keycluster.cluster.types import LogIndex, NodeId, Term

VERSION_BYTES = 4
ENTRY_BYTES_OVERHEAD = 32  # Added to each entry's payload size, so that empty entries count against limits too.

NUMBER_MAX = 2**62  # Unreachable in practice, and one more still fits wherever a number is stored (SQLite: 63 bits).
Index = Annotated[LogIndex, msgspec.Meta(ge=0, le=NUMBER_MAX)]
TermNumber = Annotated[Term, msgspec.Meta(ge=0, le=NUMBER_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class EntryKind(IntEnum):
    COMMAND = 0
    MEMBERSHIP = 1
    LEADER = 2  # The first entry of each term (dissertation 6.4); its payload is the leader's node id in UTF-8.
    VERSION = 3  # Raises the region's version (cluster/versions.py); its payload is that version, u32.
    DECISION = 4  # Says whether an earlier command is void (decisions.py).


COMMAND: Final = EntryKind.COMMAND  # A constant: looking up an enum's member is slow, and happens for each entry.


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    term: TermNumber
    index: Index
    kind: EntryKind
    payload: bytes

    @override
    def __repr__(self) -> str:
        """Omits the payload, because commands carry key tokens."""
        return f"Entry(term={self.term}, index={self.index}, {self.kind.name}, {len(self.payload)} bytes)"


def entry_bytes(entry: Entry) -> int:
    """Returns the size with which an entry counts against byte limits."""
    return len(entry.payload) + ENTRY_BYTES_OVERHEAD


class HardState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member's term and its vote in that term. They must be durable before the member acts on them."""

    term: TermNumber
    vote: NodeId | None


class MembershipMalformed(ValueError):
    """A membership is invalid: it is unsorted, has no voter, or gives a node roles that exclude each other."""


class Membership(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The members of the region's consensus. Each tuple is sorted and names no node twice.

    While `outgoing` is not empty the membership is *joint* (dissertation 4.3): every decision takes a majority of
    `voters` and one of `outgoing`. A node may be in both. `learners_next` are voters of `outgoing` that become learners
    when the joint phase ends.
    """

    voters: tuple[NodeId, ...]
    outgoing: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()

    @property
    def members(self) -> tuple[NodeId, ...]:
        """All nodes that receive the log, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners}))

    @property
    def all_voters(self) -> tuple[NodeId, ...]:
        """The nodes that vote in either half, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing})) if self.outgoing else self.voters

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def is_voter(self, node: NodeId) -> bool:
        return node in self.voters or node in self.outgoing

    def is_learner(self, node: NodeId) -> bool:
        return node in self.learners

    def is_member(self, node: NodeId) -> bool:
        return self.is_voter(node) or self.is_learner(node)

    def has_quorum(self, nodes: Collection[NodeId]) -> bool:
        """Whether `nodes` contain a majority of the voters, in each half if joint. Other nodes don't count."""
        return is_majority(nodes, self.voters) and (not self.outgoing or is_majority(nodes, self.outgoing))

    def quorum_value(self, values: dict[NodeId, int]) -> int:
        """The greatest value that a majority has reached, in each half if joint; 0 for a node without a value."""
        value = majority_value(values, self.voters)
        return min(value, majority_value(values, self.outgoing)) if self.outgoing else value

    def validate(self) -> None:
        """Raises `MembershipMalformed` unless the tuples are sorted, there is a voter, and no roles conflict."""
        for group in (self.voters, self.outgoing, self.learners, self.learners_next):
            if list(group) != sorted(set(group)):
                raise MembershipMalformed(f"members not sorted or named twice: {group}")
        if not self.voters:
            raise MembershipMalformed("no voters")
        if set(self.learners) & {*self.voters, *self.outgoing}:
            raise MembershipMalformed(f"voter and learner at once: {self}")
        if not set(self.learners_next) <= set(self.outgoing) or set(self.learners_next) & set(self.voters):
            raise MembershipMalformed(f"only a voter that goes out can become a learner: {self}")


class MembershipEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The payload of a MEMBERSHIP entry. `context` is for the state machine; consensus doesn't read it."""

    membership: Membership
    context: bytes = b""


def encode_version(version: int) -> bytes:
    return version.to_bytes(VERSION_BYTES, "big")


def decode_version(payload: bytes) -> int:
    """Decodes the payload of a VERSION entry. Raises `ValueError` if it has the wrong length."""
    if len(payload) != VERSION_BYTES:
        raise ValueError(f"a version of {len(payload)} bytes")
    return int.from_bytes(payload, "big")


def encode_membership_entry(membership: Membership, context: bytes = b"") -> bytes:
    return _encoder.encode(MembershipEntry(membership, context))


def decode_membership_entry(payload: bytes) -> MembershipEntry:
    """Decodes and validates a MEMBERSHIP entry's payload. Raises `msgspec.DecodeError` or `MembershipMalformed`."""
    change = _membership_decoder.decode(payload)
    change.membership.validate()
    return change


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Describes a snapshot, which replaces the log up to and including `index`."""

    index: Index
    term: TermNumber
    membership: Membership
    last_leader: NodeId | None  # The leader that the newest LEADER entry at or below `index` names.


class RaftMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base class of Raft messages. They contain no cycles, so the garbage collector doesn't track them."""

    term: TermNumber


class AppendEntries(RaftMessage, frozen=True, tag=1):
    """Replicates the entries after `prev_index`; a heartbeat if there are none. `prev_index` 0 matches every log."""

    round: Count  # The newest heartbeat round begun; the reply echoes it (rounds.py).
    prev_index: Index
    prev_term: TermNumber
    commit: Index
    entries: tuple[Entry, ...] = ()


class AppendReply(RaftMessage, frozen=True, tag=2):
    round: Count
    match: Index  # The follower's log is durable and equal to the leader's up to here. 0 in a rejection.
    rejected: Index | None = None  # The `prev_index` that didn't match.
    hint_index: Index = LogIndex(0)  # The logs can't match above this index (RaftLog.last_with_term_up_to).
    hint_term: TermNumber = Term(0)


class VoteRequest(RaftMessage, frozen=True, tag=3):
    """A candidate's request for a vote. In a pre-vote, `term` is the term that the sender would enter."""

    last_index: Index
    last_term: TermNumber
    pre: bool
    hand_over: bool  # The leader told the sender to campaign (dissertation 3.10): voters needn't stick to the leader.


class VoteReply(RaftMessage, frozen=True, tag=4):
    """The reply to a `VoteRequest`. `term` is the requested term in a granted pre-vote, otherwise the voter's own."""

    pre: bool
    granted: bool


class TimeoutNow(RaftMessage, frozen=True, tag=5):
    """Tells the target of a leadership transfer to campaign immediately."""


class InstallSnapshot(RaftMessage, frozen=True, tag=6):
    """One chunk of a snapshot. An empty chunk at `offset` == `size` asks whether the installation is done."""

    offer: Count  # The transfer's number. Chunks of two transfers don't mix: snapshots of one index may differ.
    meta: SnapshotMeta
    size: Count  # The size of the whole snapshot in bytes.
    offset: Count
    data: bytes

    @override
    def __repr__(self) -> str:
        """Omits the chunk's bytes."""
        return (
            f"InstallSnapshot(term={self.term}, offer={self.offer}, index={self.meta.index}, "
            f"{self.offset}+{len(self.data)}/{self.size})"
        )


class SnapshotOutcome(IntEnum):
    CONTINUE = 0
    INSTALLED = 1
    REFUSED = 2  # Verification or installation failed: the leader offers another snapshot.


class SnapshotReply(RaftMessage, frozen=True, tag=7):
    offer: Count
    outcome: SnapshotOutcome
    offset: Count = 0  # In CONTINUE: the snapshot is stored up to here.


class ReadIndexRequest(RaftMessage, frozen=True, tag=8):
    """A follower's request that the leader confirm a read. `read` is unique, even across restarts (reads.py)."""

    read: Count


class ReadIndexReply(RaftMessage, frozen=True, tag=9):
    read: Count
    index: Index | None  # None if the receiver of the request couldn't confirm that it leads.


Message = (
    AppendEntries
    | AppendReply
    | VoteRequest
    | VoteReply
    | TimeoutNow
    | InstallSnapshot
    | SnapshotReply
    | ReadIndexRequest
    | ReadIndexReply
)

_encoder = msgspec.msgpack.Encoder()
_membership_decoder = msgspec.msgpack.Decoder(MembershipEntry)
