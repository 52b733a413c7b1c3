"""Checks that bit rot is detectable. This runs as the bit is flipped, because the node may be replaced before it reads
the file.

A write-ahead log with a flipped bit must be reported as damaged, unless the bit is in its last commit, which then looks
torn by a crash (cluster/store/wal.py). Otherwise synced and acknowledged commits would be lost silently.
"""

from pathlib import Path
from typing import cast

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.wal import scan_wal

_PATH = Path("rotten-wal")


class _Image:
    """An in-memory file with just enough of the `Disk` interface to be read."""

    def __init__(self, content: bytes) -> None:
        self._content = content

    def size(self, path: Path) -> int:
        del path
        return len(self._content)

    def read_at(self, path: Path, offset: int, count: int) -> bytes:
        del path
        return self._content[offset : offset + count]


def commits_lost(before: bytes, after: bytes) -> int:
    """Returns the number of commits in a write-ahead log that a node would silently drop. Detected damage counts as
    none."""
    try:
        left = scan_wal(cast(Disk, _Image(after)), _PATH).commits
    except StoreDamaged:
        return 0
    return scan_wal(cast(Disk, _Image(before)), _PATH).commits - left
