"""The input to a restore, read from either a backup file or a data directory."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from keycluster.cluster.crypto.hierarchy import Generations
from keycluster.cluster.raft.messages import SnapshotMeta


@dataclass(frozen=True, slots=True)
class OpenedBackup:
    """A region's state, opened with its recovery key."""

    region: str
    snapshot: SnapshotMeta
    snapshot_bytes: int
    generations: Generations
    content: Callable[[], Iterable[bytes]]
    """Yields the snapshot file in parts. Raises `BackupRefused` for a part that isn't authentic."""

    def __repr__(self) -> str:
        return f"OpenedBackup(region={self.region!r}, index={self.snapshot.index})"
