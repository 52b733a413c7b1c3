"""An archive in a directory that all nodes share."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, TypeVar

import trio

from keycluster.cluster.environment import (
    NO_METADATA,
    ArchiveStore,
    Bucket,
    Environment,
    ObjectStoreFailed,
    ObjectTooLarge,
    StoredObject,
)
from keycluster.node.audit.directory_store import DirectoryStore

T = TypeVar("T")

REQUEST_S_MAX: Final = 50.0
RESERVE_BYTES_MAX: Final = 1 << 30
RESERVE_SHARE: Final = 10
"""The archive leaves a tenth of its file system free, or `RESERVE_BYTES_MAX` if that is less."""


def open_archive(place: Path | Bucket, environment: Environment) -> ArchiveStore:
    """Opens a directory or a bucket, without accessing it yet. Raises `ObjectStoreUnfit`."""
    if isinstance(place, Bucket):
        return environment.open_archive(place)
    return DirectoryArchive(place, environment.archive_disk or environment.disk)


class DirectoryArchive(DirectoryStore):
    """Implements `ArchiveStore` in a directory. Only files have a dot in their names."""

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        await self._run(partial(self._create_if_it_fits, self._root / name, content))

    async def folders(self, prefix: str) -> Sequence[str]:
        names = await self._run(partial(self._list, prefix))
        return [f"{prefix}{name}/" for name in names if "." not in name]

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        return await self._run(lambda: list(islice(self._walk(prefix, after), count)))

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        return await self._run(partial(self._read, name, bytes_max))

    async def remove(self, name: str) -> None:
        await self._run(partial(self._remove, self._root / name))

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

    def _list(self, prefix: str) -> list[str]:
        try:
            return self._disk.list(self._root / prefix)
        except NotADirectoryError:
            return []

    def _walk(self, prefix: str, after: str) -> Iterator[str]:
        for name in self._list(prefix):
            path = f"{prefix}{name}" if "." in name else f"{prefix}{name}/"
            if path.endswith("/") and (path > after or after.startswith(path)):
                yield from self._walk(path, after)
            elif path > after:
                yield path

    def _read(self, name: str, bytes_max: int) -> StoredObject | None:
        if self._disk.size(self._root / name) > bytes_max:
            raise ObjectTooLarge(name)
        content = self._disk.read(self._root / name)
        return None if content is None else StoredObject(content, NO_METADATA)

    def _remove(self, path: Path) -> None:
        self._disk.remove(path)
        self._disk.remove_folder(path.parent)

    async def _run(self, work: Callable[[], T]) -> T:
        try:
            with trio.move_on_after(REQUEST_S_MAX):
                return await self._disk.run(work)
        except OSError as error:
            raise ObjectStoreFailed(error.strerror or type(error).__name__) from None
        raise ObjectStoreFailed(f"no response within {REQUEST_S_MAX:.0f} s")
