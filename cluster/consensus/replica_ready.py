"""The replica's outputs: the work that its driver has to do after each input."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from keycluster.cluster.consensus.peer_messages import ReplicaMessage
from keycluster.cluster.consensus.witness import Acknowledged
from keycluster.cluster.raft.messages import Entry, HardState, SnapshotMeta
from keycluster.cluster.raft.ready import IncomingChunk, ReadAnswer, SnapshotRead
from keycluster.cluster.types import LogIndex, NodeId


class ReplicaPersist(msgspec.Struct, frozen=True):
    """Raft's `Persist` and the witness table (witness.py), which is stored only along with such writes."""

    ticket: int
    hard_state: HardState | None
    truncate_from: LogIndex | None
    entries: tuple[Entry, ...]
    witness: Mapping[NodeId, Acknowledged] | None  # The whole table; None if it hasn't changed.


class ReplicaReady(msgspec.Struct, frozen=True):
    """Raft's `Ready`, with the same ordering rules, extended by lease messages and the witness table."""

    persist: ReplicaPersist | None = None
    messages: Sequence[tuple[NodeId, ReplicaMessage]] = ()
    committed: Sequence[Entry] = ()
    reads: Sequence[ReadAnswer] = ()
    snapshots_wanted: Sequence[NodeId] = ()
    snapshot_reads: Sequence[SnapshotRead] = ()
    snapshot_chunk: IncomingChunk | None = None
    snapshot_install: SnapshotMeta | None = None


NOTHING_TO_DO: Final = ReplicaReady()
"""The empty result, which many inputs produce. A driver may test for it with `is` and skip the rest."""
