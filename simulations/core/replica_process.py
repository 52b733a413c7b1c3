"""One replica as its driver sees it, with a disk and a state machine that takes time to apply entries.

The disk keeps completed writes, and a crash loses those in flight. Applied entries become visible, durable and reported
in a single step. In a real node, one synced transaction followed by a refresh of the readers does the same.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from keycluster.cluster.consensus.group_commit import LogWrite
from keycluster.cluster.consensus.replica import Replica, ReplicaConfig, Stamp
from keycluster.cluster.consensus.witness import Acknowledged
from keycluster.cluster.invariant import require
from keycluster.cluster.raft.config import RaftConfig
from keycluster.cluster.raft.core import RaftCore
from keycluster.cluster.raft.messages import Entry, HardState, SnapshotMeta, entry_bytes
from keycluster.cluster.raft.ready import IncomingChunk, SnapshotRead
from keycluster.cluster.types import Instant, LogIndex, NodeId, Term
from keycluster.cluster.versions import FIRST
from keycluster.simulations.core.state import AppliedState

DIGESTS_KEPT: Final = 512  # More than the entries by which a leader's response can lag behind the applied index.


@dataclass(slots=True)
class DurableLog:
    """The durable log, implementing the Raft core's `LogReader`. It holds the entries above `base`."""

    base: LogIndex
    base_term: Term
    held: list[Entry] = field(default_factory=list)

    @property
    def first_index(self) -> LogIndex:
        return LogIndex(self.base + 1)

    @property
    def last_index(self) -> LogIndex:
        return LogIndex(self.base + len(self.held))

    def term(self, index: LogIndex) -> Term:
        return self.base_term if index == self.base else self.held[index - self.base - 1].term

    def has(self, index: LogIndex, term: Term) -> bool:
        """Whether the log or its base has this index with this term. Entries below the base aren't known."""
        return self.base <= index <= self.last_index and self.term(index) == term

    def entries(self, lo: LogIndex, hi: LogIndex, bytes_max: int) -> list[Entry]:
        if lo <= self.base:
            return []
        found: list[Entry] = []
        size = 0
        for entry in self.held[lo - self.base - 1 : hi - self.base - 1]:
            size += entry_bytes(entry)
            if found and size > bytes_max:
                break
            found.append(entry)
        return found

    def write(self, truncate_from: LogIndex | None, entries: Sequence[Entry]) -> None:
        if truncate_from is not None:
            del self.held[truncate_from - self.base - 1 :]
        if entries:
            first = entries[0].index
            require(first == self.last_index + 1, f"entry {first} written behind {self.last_index}")
            self.held += entries

    def compact(self, upto: LogIndex) -> None:
        if upto > self.base:
            term = self.term(upto)
            del self.held[: upto - self.base]
            self.base, self.base_term = upto, term

    def reset_to(self, meta: SnapshotMeta) -> None:
        """Resets the log to a snapshot. Later entries are kept only if the log contains the snapshot's last entry."""
        if self.has(meta.index, meta.term):
            self.compact(meta.index)
        else:
            self.held, self.base, self.base_term = [], meta.index, meta.term

    def copy(self) -> DurableLog:
        return DurableLog(self.base, self.base_term, list(self.held))


@dataclass(slots=True)
class Disk:
    """The state that survives a crash."""

    log: DurableLog
    state: AppliedState
    hard_state: HardState = field(default_factory=lambda: HardState(Term(0), None))
    witness: dict[NodeId, Acknowledged] = field(default_factory=dict)

    def write(self, write: LogWrite) -> None:
        self.log.write(write.truncate_from, write.entries)
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.witness is not None:
            self.witness = dict(write.witness)

    def copy(self) -> Disk:
        """Returns a copy, like a backup that is restored later."""
        return Disk(self.log.copy(), self.state, self.hard_state, dict(self.witness))


class ReplicaProcess:
    """One incarnation of a node, from a start to a crash."""

    def __init__(
        self,
        node: NodeId,
        disk: Disk,
        *,
        raft: RaftConfig,
        config: ReplicaConfig,
        rng: random.Random,
        stamp: Stamp,
        now: Instant,
    ) -> None:
        self.node = node
        self.disk = disk
        self.digests: dict[LogIndex, bytes] = {disk.state.index: disk.state.digest}
        self.snapshots: dict[SnapshotMeta, AppliedState] = {}
        state = disk.state
        core = RaftCore(
            node=node,
            config=raft,
            hard_state=disk.hard_state,
            log=disk.log,
            membership=state.membership,
            last_leader=state.last_leader,
            version=FIRST,
            applied=state.index,
            jitter=rng,
            now=now,
        )
        self.core = core
        self.replica = Replica(
            core=core,
            config=config,
            nonces=lambda: rng.randbytes(16),
            stamp=stamp,
            digest_at=self.digests.get,
            witness=disk.witness,
            applied=state.index,
            digest=state.digest,
            time_floor=state.time,
            running_floor=state.running_ns,
            now=now,
        )
        self.unapplied: list[Entry] = []
        self._incoming: AppliedState | None = None
        self._stored_of: SnapshotMeta | None = None
        self._stored_bytes = 0  # The contiguous bytes of the incoming snapshot that are stored.
        self.is_incoming_whole = False

    # Completions of the work that `ready` requested

    def apply_some(self, count: int, now: Instant) -> list[Entry]:
        """Applies up to `count` of the committed entries in one transaction. Returns them."""
        if len(self.digests) > 2 * DIGESTS_KEPT:
            for index in list(self.digests)[:DIGESTS_KEPT]:
                del self.digests[index]
        batch, self.unapplied = self.unapplied[:count], self.unapplied[count:]
        state = self.disk.state
        for entry in batch:
            state = state.apply(entry)
            self.digests[entry.index] = state.digest
        self.disk.state = state
        self.replica.applied(
            state.index, now, digest=state.digest, time_floor=state.time, running_floor=state.running_ns
        )
        return batch

    def store_chunk(
        self, chunk: IncomingChunk, now: Instant, find: Callable[[SnapshotMeta], AppliedState | None]
    ) -> None:
        """Stores a snapshot chunk. Its bytes aren't used; the whole state is looked up by the snapshot's metadata."""
        self._incoming = find(chunk.meta)
        follows = chunk.offset == 0 or (chunk.meta, chunk.offset) == (self._stored_of, self._stored_bytes)
        self._stored_of, self._stored_bytes = chunk.meta, chunk.offset + len(chunk.data) if follows else 0
        self.is_incoming_whole = self._stored_bytes == chunk.size
        self.replica.snapshot_chunk_stored(chunk.meta, offset_next=chunk.offset + len(chunk.data), now=now)

    def install_snapshot(self, meta: SnapshotMeta, now: Instant) -> bool:
        """Installs the incoming snapshot. Returns False if it was rejected because it is corrupt or no longer
        exists."""
        state = self._incoming
        if state is None or state.meta != meta:
            self.replica.snapshot_refused(meta, now)
            return False
        self.disk.log.reset_to(meta)
        if meta.index > self.disk.state.index:
            self.disk.state = state
        self.digests[self.disk.state.index] = self.disk.state.digest
        state = self.disk.state
        self.replica.snapshot_installed(
            meta,
            now,
            digest=state.digest,
            time_floor=state.time,
            running_floor=state.running_ns,
            version=FIRST,
        )
        return True

    def offer_snapshot(self, peer: NodeId, now: Instant, *, size: int) -> None:
        meta = self.disk.state.meta
        self.snapshots[meta] = self.disk.state
        self.replica.offer_snapshot(peer, meta, size=size, now=now)

    def read_snapshot(self, read: SnapshotRead, now: Instant, *, size: int) -> None:
        data = bytes(min(read.count, size - read.offset))
        self.replica.snapshot_chunk_read(read.peer, read.meta, offset=read.offset, data=data, now=now)
