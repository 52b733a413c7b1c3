"""A node's two snapshot files: the one that it sends to lagging members, and the one that it receives.

An old copy of the state still contains data that has since been deleted, so each file is erased as soon as it is no
longer needed (security.md, 3).
"""

from collections.abc import Callable
from typing import Final

import structlog

from keycluster.cluster.consensus.replica import Replica, ReplicaReady
from keycluster.cluster.environment import Clock, Disk
from keycluster.cluster.raft.messages import SnapshotMeta
from keycluster.cluster.raft.progress import ProgressState
from keycluster.cluster.raft.ready import IncomingChunk, SnapshotRead
from keycluster.cluster.store.errors import DiskFull
from keycluster.cluster.types import SECOND, Instant, LogIndex, NodeId
from keycluster.node.common.concurrency.actors import Mailbox
from keycluster.node.kms.upkeep.consensus.store_executor import StoreExecutor
from keycluster.node.kms.upkeep.data_directory import Stores

LOOK_AGAIN_S: Final = 600
"""Minimum interval between verifications of the whole state, and between warnings of a full disk. Without it, a faulty
member that can't use any snapshot would trigger one verification after another."""
FETCHED_S: Final = 60  # A member that hasn't read from the file for this long is no longer fetching it.
KEPT_S: Final = 60  # Time for which the file is kept for an unresponsive member that needs it.
JOBS_WAITING_MAX: Final = 10_000  # The Raft core bounds the jobs (raft/config.py), so a full queue is a bug.

log = structlog.get_logger(__name__)


class _Erase:
    """A job that erases the snapshot files that are no longer needed."""


class SnapshotFiles:
    """Creates, reads, writes and erases a node's snapshot files. `run` executes the queued jobs in order."""

    def __init__(
        self,
        *,
        replica: Replica,
        stores: Stores,
        clock: Clock,
        disk: Disk,
        work: StoreExecutor,
        pump: Callable[[], None],
    ) -> None:
        """`pump` is called after each input to the replica, to carry out the I/O that the replica requests."""
        self.begun: LogIndex | None = None
        """A lower bound on the index of the snapshot being created, or None if there is none.

        The log must keep the entries above it, or it might not continue from the snapshot.
        """
        self._replica = replica
        self._stores = stores
        self._clock = clock
        self._disk = disk
        self._work = work
        self._pump = pump
        self._jobs: Mailbox[NodeId | SnapshotRead | IncomingChunk | _Erase] = Mailbox(capacity=JOBS_WAITING_MAX)
        self._outgoing: SnapshotMeta | None = None  # The snapshot in the outgoing file.
        self._fetched_at: dict[NodeId, Instant] = {}  # Time of the last read by each member that was offered it.
        self._wanted: set[NodeId] = set()  # Members waiting for an offer. The core repeats their requests.
        self._look_again_at = 0  # The state isn't verified again before this instant.
        self._warn_again_at = 0
        self._incoming: SnapshotMeta | None = None  # The snapshot that is being received or installed.

    def take(self, ready: ReplicaReady) -> None:
        """Queues the replica's snapshot requests, except installation, which `RaftDriver` does."""
        for peer in ready.snapshots_wanted:
            if peer not in self._wanted:
                self._wanted.add(peer)
                self._jobs.tell(peer)
        for read in ready.snapshot_reads:
            self._jobs.tell(read)
        if ready.snapshot_chunk is not None:
            self._jobs.tell(ready.snapshot_chunk)

    def erase_incoming(self) -> None:
        """Schedules erasure of the received snapshot, once it is installed, rejected or no longer needed."""
        self._incoming = None
        self._jobs.tell(_Erase())

    def tidy(self) -> None:
        """Schedules erasure of snapshots that are no longer needed. Call it after applying entries."""
        if self._incoming is not None and self._incoming.index <= self._stores.state.view.applied_index:
            self.erase_incoming()  # Entries from another leader have overtaken it, so its transfer won't continue.
        elif self._outgoing is not None and not self._is_wanted():
            self._jobs.tell(_Erase())

    async def run(self) -> None:
        while True:
            for job in await self._jobs.take_all():
                match job:
                    case IncomingChunk():
                        await self._store_chunk(job)
                    case SnapshotRead():
                        await self._read_chunk(job)
                    case _Erase():
                        await self._erase()
                    case peer:
                        with self._stores.keyring.pinned():
                            await self._offer(peer)
                        self._wanted.discard(peer)  # Only now: requests repeated in the meantime need no second offer.
                self._pump()

    # Snapshots for other members

    async def _offer(self, peer: NodeId) -> None:
        """Offers the peer the existing snapshot if the log continues from it, and otherwise a new one.

        If a peer needs a snapshot again after being offered this one, it couldn't use it. It gets a new one as soon as
        no other member is fetching this one. First this node verifies its own state and stops if that is damaged, since
        members would otherwise keep rejecting all its snapshots.

        If no snapshot is offered, the Raft core repeats its request.
        """
        was_of_no_use = peer in self._fetched_at
        if was_of_no_use:
            await self._look_at_state()
            if self._is_fetched(besides=peer):
                return
        snapshot = self._outgoing
        if snapshot is None or was_of_no_use or snapshot.index + 1 < self._stores.log.first_index:
            await self._erase_outgoing()  # First, because the new one may need its space.
            snapshot = await self._make()
        if snapshot is not None:
            self._fetched_at[peer] = self._clock.now()
            size = self._disk.size(self._stores.outgoing)
            self._replica.offer_snapshot(peer, snapshot, size=size, now=self._clock.now())
        self.begun = None

    async def _look_at_state(self) -> None:
        if self._clock.now() >= self._look_again_at:
            await self._disk.run(self._stores.state.verify)
            self._look_again_at = self._clock.now() + LOOK_AGAIN_S * SECOND

    async def _make(self) -> SnapshotMeta | None:
        """Creates a snapshot of the latest state. Returns None if that would fill the disk and so stall this node."""
        stores = self._stores
        if not await self._disk.run(lambda: stores.state.fits_copy(stores.folder)):
            self._warn_of_lack_of_room()
            return None
        self.begun = stores.state.view.applied_index
        try:
            self._outgoing = await self._disk.run(lambda: stores.state.write_snapshot(stores.outgoing))
        except DiskFull:  # Something else has used up the space in the meantime.
            self._warn_of_lack_of_room()
            await self._disk.run(lambda: self._disk.remove(stores.outgoing))
            return None
        log.info("snapshot created", index=self._outgoing.index)
        return self._outgoing

    def _warn_of_lack_of_room(self) -> None:
        if self._clock.now() >= self._warn_again_at:
            log.warning(
                "can't create snapshots for lagging members: the disk is too full", folder=str(self._stores.folder)
            )
            self._warn_again_at = self._clock.now() + LOOK_AGAIN_S * SECOND

    def _is_fetched(self, *, besides: NodeId) -> bool:
        since, progress = self._clock.now() - FETCHED_S * SECOND, self._replica.core.progress
        return any(
            at >= since and peer != besides and peer in progress and progress[peer].state is ProgressState.SNAPSHOT
            for peer, at in self._fetched_at.items()
        )

    def _is_wanted(self) -> bool:
        """Whether a member that was heard from within `KEPT_S` needs a snapshot."""
        since = self._clock.now() - KEPT_S * SECOND
        return any(
            progress.state is ProgressState.SNAPSHOT and progress.heard_at is not None and progress.heard_at >= since
            for progress in self._replica.core.progress.values()
        )

    async def _read_chunk(self, read: SnapshotRead) -> None:
        if read.meta != self._outgoing:  # A newer snapshot has replaced it. The peer starts over with that one.
            self._replica.snapshot_read_failed(read.peer, self._clock.now())
            return
        self._fetched_at[read.peer] = self._clock.now()
        path = self._stores.outgoing
        data = await self._disk.run(lambda: self._disk.read_at(path, read.offset, read.count))
        self._replica.snapshot_chunk_read(read.peer, read.meta, offset=read.offset, data=data, now=self._clock.now())

    async def _erase_outgoing(self) -> None:
        if self._outgoing is not None:
            self._outgoing = None
            self._fetched_at.clear()
            await self._disk.run(lambda: self._disk.remove(self._stores.outgoing))

    # Snapshots from the leader

    async def _store_chunk(self, chunk: IncomingChunk) -> None:
        path = self._stores.incoming
        self._incoming = chunk.meta
        await self._work.run(lambda: self._disk.write_at(path, chunk.offset, chunk.data))
        self._replica.snapshot_chunk_stored(
            chunk.meta, offset_next=chunk.offset + len(chunk.data), now=self._clock.now()
        )

    async def _erase(self) -> None:
        if not self._is_wanted():
            await self._erase_outgoing()
        if self._incoming is None:
            await self._disk.run(lambda: self._disk.remove(self._stores.incoming))
