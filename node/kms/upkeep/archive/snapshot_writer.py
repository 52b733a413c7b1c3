"""Writes a snapshot to the archive: a backup file, split into objects that each fit into memory and one request."""

from contextlib import suppress
from hashlib import sha256
from typing import Final

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.environment import Entropy, ObjectStoreFailed
from keycluster.cluster.schema.region.archive import ArchivedSnapshot, ArchiveRecord, RecordArchivedSnapshot
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.types import LogIndex
from keycluster.node.kms.upkeep.archive import names
from keycluster.node.kms.upkeep.archive.destination import REQUEST_S, Destination
from keycluster.node.kms.upkeep.archive.names import PARTS_PER_OBJECT, SnapshotPart
from keycluster.node.kms.upkeep.archive.segment_writer import SegmentWriter
from keycluster.node.kms.upkeep.backup.format import read_head
from keycluster.node.kms.upkeep.backup.producer import Backup, BackupProducer
from keycluster.node.kms.upkeep.consensus.interface import Consensus

ATTEMPTS: Final = 5
"""The attempts to upload one object, or to record the snapshot, before the snapshot is given up."""
RETRY_S: Final = 0.25
RETRY_S_MAX: Final = 2.0
COPY_S_MAX: Final = 3_600.0

log = structlog.get_logger(__name__)


class SnapshotWriter:
    """Uploads snapshots of the replicated state to the archive, one at a time.

    Each snapshot is read from a temporary copy of the state, which is deleted after the upload.
    """

    def __init__(
        self,
        destination: Destination,
        segments: SegmentWriter,
        *,
        producer: BackupProducer,
        consensus: Consensus,
        entropy: Entropy,
    ) -> None:
        self._destination = destination
        self._segments = segments
        self._producer = producer
        self._consensus = consensus
        self._entropy = entropy

    async def take(self, archive: ArchiveRecord, *, begins_chain: bool) -> bool:
        """Uploads a snapshot of the state, and returns whether the upload was then recorded through Raft.

        Raises `ObjectStoreFailed` or KmsError.
        """
        try:
            backup = None
            with trio.move_on_after(COPY_S_MAX):
                backup = await self._producer.begin(with_region_id=True, with_fork=True)
            # After a new recovery key, the copy may have writes that the old shares must not open.
            if backup is None or not self._is_in_epoch(archive):
                return False
            index = read_head(backup.head).index
            follows = LogIndex(0) if begins_chain or archive.chain is None else archive.chain.end
            snapshot = ArchivedSnapshot(names.new_id(self._entropy), index, applied_time(self._consensus.view), follows)
            if not begins_chain:  # If the upload is interrupted, the segments still reach the snapshot's index.
                self._segments.want(index)
            await self._upload(archive, snapshot, backup)
        finally:
            with trio.CancelScope(shield=True):
                await self._producer.discard()
        for _ in range(ATTEMPTS):
            if await self._destination.record(RecordArchivedSnapshot(archive.epoch, snapshot)):
                log.info("snapshot archived", index=index, place=self._destination.place)
                return True
        return False

    def _is_in_epoch(self, archive: ArchiveRecord) -> bool:
        current = self._destination.archive()
        return current is not None and current.epoch == archive.epoch

    async def _upload(self, archive: ArchiveRecord, snapshot: ArchivedSnapshot, backup: Backup) -> None:
        total, checksum = -(-backup.parts // PARTS_PER_OBJECT), sha256(backup.head)
        for number in range(1, total + 1):
            pieces = [backup.head] if number == 1 else []
            for part in range((number - 1) * PARTS_PER_OBJECT, min(number * PARTS_PER_OBJECT, backup.parts)):
                pieces.append(await self._producer.read(backup.id, part))
                checksum.update(pieces[-1])
            if number == total:
                pieces.append(checksum.digest())
            try:
                await self._create(archive, names.part_name(SnapshotPart(snapshot, number, total)), b"".join(pieces))
            except ObjectStoreFailed:
                await self._remove(archive, [SnapshotPart(snapshot, one, total) for one in range(1, number)])
                raise

    async def _create(self, archive: ArchiveRecord, name: str, content: bytes) -> None:
        backoff = Backoff(first_s=RETRY_S, longest_s=RETRY_S_MAX)
        for _ in range(ATTEMPTS - 1):
            with suppress(ObjectStoreFailed):
                return await self._destination.create(archive, name, content)
            await trio.sleep(backoff.take())
        return await self._destination.create(archive, name, content)

    async def _remove(self, archive: ArchiveRecord, parts: list[SnapshotPart]) -> None:
        """Tries to delete the uploaded parts of a failed snapshot, because the object store may be full."""
        prefix = self._destination.timeline(archive).prefix
        with suppress(ObjectStoreFailed), trio.move_on_after(REQUEST_S + len(parts)):
            for part in parts:
                await self._destination.store.remove(prefix + names.part_name(part))
