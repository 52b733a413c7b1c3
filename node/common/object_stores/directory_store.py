"""An object store in a local directory, for the audit trail's files or the archive.

    AWSLogs/…/NAME.json.gz                  an object
    AWSLogs/…/NAME.json.gz.metadata.json    its metadata, if any: a JSON object of strings

Several nodes may share the directory. Objects are created atomically and never overwritten.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, override

import trio

from keycluster.cluster.environment import (
    NO_METADATA,
    Disk,
    ObjectStoreFailed,
    ObjectTaken,
    ObjectTooLarge,
    StoredObject,
)

REQUEST_S_MAX: Final = 50.0
METADATA_SUFFIX: Final = ".metadata.json"
_FOLDERS_MAX: Final = 10_000


class DirectoryStore:
    """Implements `ObjectStore` in a directory. Only files have a dot in their names, and `read` omits metadata."""

    warning = None

    def __init__(self, root: Path, disk: Disk) -> None:
        self._root = root
        self._disk = disk
        self._made: set[Path] = set()
        """Directories that are known to be durable."""

    @override
    def __str__(self) -> str:
        return str(self._root)

    async def create(self, name: str, content: bytes, *, metadata: Mapping[str, str] = NO_METADATA) -> None:
        described = encode_metadata(metadata) if metadata else None
        await self._run(partial(self._create, self._root / name, content, described))

    async def folders(self, prefix: str, *, with_objects: bool = False) -> Sequence[str]:
        names = await self._run(partial(self._list, prefix))
        objects = [prefix + name for name in names if with_objects and "." in name]
        return [f"{prefix}{name}/" for name in names if "." not in name] + objects

    async def names(self, prefix: str, *, after: str, count: int) -> Sequence[str]:
        return await self._run(lambda: list(islice(self._walk(prefix, after), count)))

    async def read(self, name: str, *, bytes_max: int) -> StoredObject | None:
        return await self._run(partial(self._read, name, bytes_max))

    async def encryption_key(self, name: str) -> str | None:
        return None

    async def remove(self, name: str) -> None:
        await self._run(partial(self._remove, self._root / name))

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

    async def _run[T](self, work: Callable[[], T]) -> T:
        try:
            with trio.move_on_after(REQUEST_S_MAX):
                return await self._disk.run(work)
        except OSError as error:
            raise ObjectStoreFailed(error.strerror or type(error).__name__) from None
        raise ObjectStoreFailed(f"no response within {REQUEST_S_MAX:.0f} s")

    def _create(self, path: Path, content: bytes, described: bytes | None) -> None:
        if self._holds(path, content, described):
            return
        if path.parent not in self._made:
            self._make_folder(path.parent)
        try:
            self._write(path, content, described)
        except FileNotFoundError:  # The directory was empty, and has been removed.
            self._make_folder(path.parent)
            self._write(path, content, described)
        except FileExistsError:
            if not self._holds(path, content, described):
                raise ObjectTaken(path.name) from None

    def _write(self, path: Path, content: bytes, described: bytes | None) -> None:
        """Writes the metadata first, so that any reader who finds the object also finds its metadata."""
        if described is not None:
            self._disk.replace(metadata_path(path), described)
        self._disk.create(path, content)

    def _holds(self, path: Path, content: bytes, described: bytes | None) -> bool:
        """Whether exactly this object already exists. Raises `ObjectTaken` if a different one has the name."""
        size = self._disk.size(path)
        if not size:
            return False
        if size != len(content) or self._disk.read(path) != content:
            raise ObjectTaken(path.name)
        if self._disk.read(metadata_path(path)) != described:
            raise ObjectTaken(f"{path.name} with other metadata")
        return True

    def _make_folder(self, folder: Path) -> None:
        if len(self._made) >= _FOLDERS_MAX:
            self._made.clear()
        self._disk.make_folder(folder)
        self._made.add(folder)


def metadata_path(path: Path) -> Path:
    """Returns the path of an object's metadata file."""
    return path.with_name(path.name + METADATA_SUFFIX)


def encode_metadata(metadata: Mapping[str, str]) -> bytes:
    """Returns the content of a metadata file."""
    return json.dumps(dict(sorted(metadata.items()))).encode()
