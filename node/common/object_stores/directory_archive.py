"""An archive of a region's snapshots and Raft log, in a directory that all nodes share."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final, override

from keycluster.cluster.environment import (
    NO_METADATA,
    Bucket,
    Environment,
    ObjectStore,
    ObjectStoreFailed,
)
from keycluster.node.common.object_stores.directory_store import DirectoryStore

RESERVE_BYTES_MAX: Final = 1 << 30
RESERVE_SHARE: Final = 10
"""The archive leaves a tenth of its file system free, or `RESERVE_BYTES_MAX` if that is less."""


def open_archive(place: Path | Bucket, environment: Environment) -> ObjectStore:
    """Opens a directory or a bucket, without accessing it yet. Raises `ObjectStoreUnfit` if it is misconfigured."""
    if isinstance(place, Bucket):
        return environment.open_bucket(place)
    return DirectoryArchive(place, environment.archive_disk or environment.disk)


class DirectoryArchive(DirectoryStore):
    """An archive in a directory, which refuses writes that would leave too little free space on the disk."""

    @override
    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        await self._run(partial(self._create_if_it_fits, self._root / name, content))

    def _create_if_it_fits(self, path: Path, content: bytes) -> None:
        disk = self._disk
        if self._root not in self._made:
            self._make_folder(self._root)
        try:
            free, capacity = disk.free(self._root), disk.capacity(self._root)
        except FileNotFoundError:
            self._made.clear()
            raise
        reserve = min(RESERVE_BYTES_MAX, capacity // RESERVE_SHARE)
        if free - len(content) < reserve:
            raise ObjectStoreFailed(f"its file system is nearly full: the archive leaves {reserve >> 20:,} MiB free")
        self._create(path, content, None)
