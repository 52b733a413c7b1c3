"""Messages between replicas about leases, cluster time, and applied and acknowledged indexes.

A `LeaseAnswer` doesn't say when the lease begins or expires, because a monotonic clock value means nothing on another
node. The holder counts from its own t0, which it keeps in memory under the nonce (L1).
"""

from typing import Annotated

import msgspec

from keycluster.cluster.types import ClusterTime, LogIndex, NodeId, Term, WallTime
from keycluster.cluster.versions import Since

NONCE_BYTES = 16
DIGEST_BYTES_MAX = 64
DIGEST_MAC_BYTES = 32
MEMBERS_MAX = 256  # Bounds the witness table on the wire. Far more members than a Raft cluster has.
NODE_ID_CHARACTERS_MAX = 128

Nonce = Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Digest = Annotated[bytes, msgspec.Meta(max_length=DIGEST_BYTES_MAX)]
INTEGER_MAX = 2**63 - 1  # SQLite's largest integer. Nothing counted here can reach it.
_Count = msgspec.Meta(ge=0, le=INTEGER_MAX)
Count = Annotated[int, _Count]
TermField = Annotated[Term, _Count]
IndexField = Annotated[LogIndex, _Count]
WallField = Annotated[WallTime, _Count]
ClusterTimeField = Annotated[ClusterTime, _Count]
Rollback = tuple[IndexField, ClusterTimeField]
"""The index and time at which a region recorded a rollback. Two rollbacks to the same disks have the same index."""


class LeaseAsk(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag=16):
    """A member's request for a lease from the leader of `term` (L1)."""

    term: TermField
    nonce: Nonce
    applied: IndexField  # The member's applied index, as visible to all its readers.
    wall: WallField  # The member's own clock, from which the leader computes cluster time.


class LeaseAnswer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag=17):
    """The leader's grant of a lease (L2). There is no denial: a request waits until it is granted or too old."""

    term: TermField
    nonce: Nonce
    commit: IndexField  # The holder serves only once it has applied this (L3).
    settled: IndexField
    time: ClusterTimeField | None  # None until the leader has clock readings from a majority.
    median: WallField | None  # The median of the majority's clocks. `time` may be ahead of it after a wrong clock.
    running_ns: Count
    # The index of `digest`, the leader's state digest, which the holder compares with its own.
    digest_index: IndexField
    digest: Digest
    rollback: Annotated[Rollback | None, Since(5)] = None  # The latest in the leader's state.


class AppliedReport(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag=18):
    """A member has applied the log up to `applied`: visible to every reader, caches invalidated (L5)."""

    term: TermField
    applied: IndexField
    settled: IndexField  # The sender's newest known settled index, so the leader can detect a lost notice.


class SettledNotice(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag=19):
    """Every member that may serve has applied the log up to `settled` (L10)."""

    term: TermField
    settled: IndexField


WitnessRow = tuple[
    Annotated[NodeId, msgspec.Meta(min_length=1, max_length=NODE_ID_CHARACTERS_MAX)], TermField, IndexField
]


class Witness(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag=20):
    """The leader's table of the last entry that each member, itself included, has acknowledged (witness.py)."""

    term: TermField
    table: Annotated[tuple[WitnessRow, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


LeaseMessage = LeaseAsk | LeaseAnswer | AppliedReport | SettledNotice


def digests_differ(one: bytes, other: bytes) -> bool:
    """Whether two digests at the same index prove that the states differ.

    Digests are comparable only under the same domain key generation, which a digest names before its MAC. A state that
    is migrating to another generation has an empty digest.
    """
    return bool(one) and bool(other) and one != other and one[:-DIGEST_MAC_BYTES] == other[:-DIGEST_MAC_BYTES]
