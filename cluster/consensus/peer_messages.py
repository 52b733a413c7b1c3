"""All messages that members send each other once a stream is open, with their codec.

A message is a msgpack array that begins with its tag. Several messages travel as one array. The tags:

    1 to 15        Raft (`raft/messages.py`)
    16 to 63       leases and the witness table (`leases/messages.py`), votes on commands, and disputed digests
    64 and above   commands forwarded to the leader, introductions of members, free disk space, domain keys, counts

Decoding is strict. Unknown tags, wrong types, missing and surplus fields, values out of range and trailing bytes all
raise `PeerMessageMalformed`. A length is never trusted for an allocation before its bytes have arrived. The frame size
limits each decoding step (`node/kms/upkeep/consensus/peer_link.py`). Nodes and simulated replicas decode with the same
function.
"""

from collections.abc import Sequence
from typing import Annotated, ClassVar

import msgspec

from keycluster.cluster import features
from keycluster.cluster.leases.messages import MEMBERS_MAX, Digest, LeaseMessage, Witness
from keycluster.cluster.raft.decisions import decode_decision
from keycluster.cluster.raft.messages import (
    AppendEntries,
    EntryKind,
    Index,
    MembershipMalformed,
    Message,
    TermNumber,
    decode_membership_entry,
    decode_version,
)
from keycluster.cluster.schema.commands import Outcome
from keycluster.cluster.types import LogIndex, NodeId
from keycluster.cluster.versions import Since, encode


class ApplyVote(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=21):
    """Tells the leader that the sender has paused before the command at `index`, and whether it failed there."""

    since: ClassVar[int] = features.VOID_COMMANDS.since

    term: TermNumber
    index: Index
    failed: bool
    is_quarantined: bool


class DigestQuery(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=22):
    """Requests a voter's state digest at `index`, and lists those that the sender knows (`divergence.py`)."""

    since: ClassVar[int] = features.DIGEST_MAJORITY.since

    index: Index
    digests: Annotated[tuple[tuple[NodeId, Digest], ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class DigestReply(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=23):
    """A voter's state digest at `index`, which is empty if it doesn't know it."""

    since: ClassVar[int] = features.DIGEST_MAJORITY.since

    index: Index
    digest: Digest
    is_verified: bool  # Whether its stores have passed a verification since it applied that index.


ReplicaMessage = Message | LeaseMessage | Witness | ApplyVote | DigestQuery | DigestReply
"""The messages that replicas exchange: Raft's, the lease protocol's, the witness table, votes and digests."""


class Forward(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=64):
    """A command that a node forwards to the leader. `number` lets the sender match the reply."""

    number: int
    command: bytes


class ForwardReply(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=65):
    """The leader's reply to a `Forward`. Without an `outcome`, it is unknown whether the command was executed.

    In that case the replying node is no longer the leader, has too many commands in flight (`throttled`), or is
    rejecting writes that need more disk space (`no_room`).
    """

    number: int
    outcome: Outcome | None
    throttled: bool = False
    no_room: Annotated[bool, Since(2)] = False


class Introduced(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member that may connect to the receiver, with its key (SubjectPublicKeyInfo, DER) and peer address."""

    node: NodeId
    identity_key: bytes
    address: str


class Introduction(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=66):
    """Lists all members in the sender's state at index `applied`.

    A lagging member's own state may not include a newer leader, yet it has to accept that leader's messages.
    """

    applied: LogIndex
    members: tuple[Introduced, ...]


class RoomLeft(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=67):
    """Reports the sender's free disk space. While a majority lacks space, the leader rejects writes that add data."""

    since: ClassVar[int] = features.DISK_SPACE_REPORTS.since

    free_bytes: Annotated[int, msgspec.Meta(ge=0)]
    has_spool_space: Annotated[bool, Since(features.SPOOL_SPACE_REPORTS.since)] = False
    """Whether the sender serves, and has space for audit records."""


class DomainKeysAsk(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=68):
    """Requests the domain key generations that the sender lacks. `public_key` is an ephemeral hybrid key."""

    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    held: tuple[int, ...]
    public_key: bytes


class DomainKeysAnswer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=69):
    """The requested domain key generations by number, each wrapped to the request's public key."""

    since: ClassVar[int] = features.DOMAIN_KEY_ROTATION.since

    wraps: tuple[tuple[Annotated[int, msgspec.Meta(ge=1, lt=2**32)], bytes], ...]


_Count = Annotated[int, msgspec.Meta(ge=0, le=2**32)]


class CallCounts(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=70):
    """The uses of keys in one of the sender's processes, since that process's last report."""

    since: ClassVar[int] = features.RATE_LIMITS.since

    process: _Count
    milliseconds: Annotated[int, msgspec.Meta(ge=1)]
    owners: dict[str, tuple[_Count, _Count]]  # The served and the throttled calls, by the key's account.
    callers: dict[str, _Count]  # The busiest principals' calls.


PeerMessage = (
    ReplicaMessage | Forward | ForwardReply | Introduction | RoomLeft | DomainKeysAsk | DomainKeysAnswer | CallCounts
)


class PeerMessageMalformed(ValueError):
    """A peer sent bytes that aren't valid messages. The error message never quotes them."""


_decoder: msgspec.msgpack.Decoder[list[PeerMessage]] = msgspec.msgpack.Decoder(list[PeerMessage])


def encode_peer_message(message: PeerMessage) -> bytes:
    return encode(message)


def array_of(messages: Sequence[bytes]) -> bytes:
    """Joins encoded messages into one msgpack array, always with a 32-bit count (array 32)."""
    return b"\xdd" + len(messages).to_bytes(4, "big") + b"".join(messages)


def decode_peer_messages(encoded: bytes | bytearray | memoryview) -> list[PeerMessage]:
    """Decodes the messages of one array. Raises `PeerMessageMalformed`.

    It also validates the entries that the Raft core decodes itself. There, a malformed one would stop the node half-way
    through an append; here it only closes the stream.
    """
    try:
        messages = _decoder.decode(encoded)
        for message in messages:
            if isinstance(message, AppendEntries):
                _check_entries(message)
    except MembershipMalformed:
        raise PeerMessageMalformed("an entry's membership is malformed") from None  # The original error names nodes.
    except (msgspec.MsgspecError, ValueError, RecursionError) as malformed:
        # msgspec's message names the position and the expected type, never a value.
        raise PeerMessageMalformed(str(malformed)) from None
    return messages


def _check_entries(message: AppendEntries) -> None:
    """Checks that the payloads which consensus itself reads can be decoded."""
    for entry in message.entries:
        if entry.kind is EntryKind.MEMBERSHIP:
            decode_membership_entry(entry.payload)
        elif entry.kind is EntryKind.LEADER:
            entry.payload.decode()
        elif entry.kind is EntryKind.VERSION:
            decode_version(entry.payload)
        elif entry.kind is EntryKind.DECISION:
            decode_decision(entry)
