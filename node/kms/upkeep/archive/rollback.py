"""Keeps a region from serving after all its nodes' disks were rolled back to an earlier state.

The evidence comes from the archive, which has only committed Raft log entries.

1. Before a starting node joins Raft, it looks for archived entries beyond the end of its own log. A MAC shows that this
   region wrote them.
2. If there are any, the node doesn't serve yet. It may merely have been down while the other nodes went on.
3. Raft guarantees that a leader has all committed entries. So if the node is elected and still lacks the archived
   entries, the region has lost writes. The node records that with the command `NoteRollback`.
4. If another node leads, the node waits to receive those entries or `NoteRollback`, for at most `FOLLOWER_S_MAX`.

If the store is late, the node serves unchecked (safety rule 1), and its log grows past the lost entries. The archiver
then finds segments that the region didn't write, and `find_late_rollback` examines them (safety rule 6).

Only segments from before the node's start count. Otherwise a test copy of the region that writes to the same bucket
could stop the running region.
"""

from contextlib import suppress
from typing import Final

import structlog
import trio

from keycluster.cluster import features
from keycluster.cluster.consensus.replica import Replica
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import ObjectStoreFailed
from keycluster.cluster.schema.region.archive import ArchiveRecord
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.schema.region.records import region_version
from keycluster.cluster.schema.region.restore import NoteRollback
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.types import LogIndex, WallTime
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.common.identity.recovery_key import RecoveryKey
from keycluster.node.kms.upkeep.archive.destination import Destination
from keycluster.node.kms.upkeep.archive.reading import checked_head, read_segment
from keycluster.node.kms.upkeep.archive.segment import is_written_by_region
from keycluster.node.kms.upkeep.backup.format import BackupRefused
from keycluster.node.kms.upkeep.backup.producer import current_recovery_key
from keycluster.node.kms.upkeep.consensus.interface import Consensus

LOOK_S_MAX: Final = 3.0
"""The longest time that a starting node waits for the object store, to check whether its disk was rolled back."""
FOLLOWER_S_MAX: Final = 3.0
POLL_S: Final = 0.02
LATE_SEGMENTS_READ: Final = 8
ROLLED_BACK: Final = (
    "The region isn't ready for applications: it was rolled back, and lacks writes that its archive has. To keep them, "
    "restore the archive, or run `keycluster region recover` on a member that wasn't rolled back. `keycluster region "
    'confirm-restore --trail PLACE --replay` repeats only their revocations. See "After a rollback" in the manual'
)

log = structlog.get_logger(__name__)


async def find_late_rollback(
    destination: Destination, archive: ArchiveRecord, *, key: RecoveryKey, started: WallTime
) -> NoteRollback | None:
    """Looks for writes that the region archived before `started`, and now lacks. Raises `ObjectStoreFailed`.

    No segment is added while the archive diverges. So the chain still ends where it did on the old disks, however often
    the nodes have restarted since. A rollback ends the term of that entry, so a segment that this term has outlasted is
    a clone's.
    """
    timeline, chain = destination.timeline(archive), archive.chain
    if chain is None:
        return None
    later = await timeline.segments(beyond=chain.end, count=LATE_SEGMENTS_READ)
    for segment in later[:LATE_SEGMENTS_READ]:
        with suppress(BackupRefused):
            head = checked_head(await read_segment(timeline, segment), segment, destination.origin(archive))
            if (
                is_written_by_region(head, key)
                and destination.term_lasted_until(chain.end) < head.time < started
                and head.time != destination.own_stamp(segment)
                and await destination.is_foreign(timeline, segment, chain)
            ):
                return NoteRollback(archive.timeline, chain.end, archive.time, later[-1].last)
    return None


class RollbackGuard:
    """Detects at start-up whether the region's disks were rolled back, by comparing the Raft log with the archive.

    The node doesn't serve while the archive has writes that the node's log lacks. Call `look` before the node joins
    Raft, and `run` afterwards.
    """

    def __init__(
        self, destination: Destination, *, replica: Replica, consensus: Consensus, stored: LogStore, keyring: Keyring
    ) -> None:
        self._destination = destination
        self._replica = replica
        self._consensus = consensus
        self._stored = stored
        self._keyring = keyring
        self._suspected: NoteRollback | None = None

    async def look(self) -> None:
        view, archive = self._consensus.view, self._destination.archive()
        if archive is None or region_version(view) < features.ROLLBACK_DETECTION.since:
            return
        try:
            with trio.fail_after(LOOK_S_MAX):
                archived = await self._proven_end(archive)
        except (ObjectStoreFailed, KmsError, trio.TooSlowError) as error:
            log.warning("not checked yet: whether the archive is ahead of this node", reason=str(error) or "timed out")
            return
        if archived is not None:
            self._suspected = NoteRollback(archive.timeline, self._stored.last_index, applied_time(view), archived)
            self._replica.is_withheld = True

    async def _proven_end(self, archive: ArchiveRecord) -> LogIndex | None:
        timeline, origin = self._destination.timeline(archive), self._destination.origin(archive)
        later = await timeline.segments(beyond=self._stored.last_index, count=1)
        for segment in (*later[-1:], *reversed(later[:3])):  # The last may be damaged, or under a newer recovery key.
            with suppress(BackupRefused):
                head = checked_head(await read_segment(timeline, segment), segment, origin)
                if is_written_by_region(head, current_recovery_key(self._consensus.view, self._keyring)):
                    return segment.last
        return None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps a starting node from serving while it suspects that the region's disks were rolled back.

        If this node becomes the leader and confirms the rollback, it records that in the Raft log, which makes the
        whole region wait for an operator. A follower waits at most `FOLLOWER_S_MAX` seconds for the leader's decision.
        """
        task_status.started()
        suspected, followed_s = self._suspected, 0.0
        while suspected is not None and self._is_open(suspected) and followed_s < FOLLOWER_S_MAX:
            term_start = self._replica.core.term_start
            if not self._destination.is_leader or term_start is None:
                followed_s += POLL_S if self._consensus.leader is not None else 0
            elif suspected.archived < term_start:
                break
            elif await self._destination.record(suspected):
                log.error(ROLLED_BACK, log_ends=suspected.after, archive_reaches=suspected.archived)
            await trio.sleep(POLL_S)
        self._replica.is_withheld = False
        await trio.sleep_forever()

    def _is_open(self, suspected: NoteRollback) -> bool:
        archive = self._destination.archive()
        if archive is None or archive.timeline != suspected.timeline:  # NoteRollback and a recovery both leave it.
            return False
        return archive.chain is None or archive.chain.end < suspected.archived
