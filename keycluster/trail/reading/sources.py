"""Sources of the trail's files: the `Source` interface, and its implementation for directories (see also `buckets.py`).

Names are relative to the trail's root, separated by `/`, and organised by account, kind, region and day:

    AWSLogs/<account>/CloudTrail/<region>/<year>/<month>/<day>/…            log files
    AWSLogs/<account>/CloudTrail-Digest/<region>/<year>/<month>/<day>/…     digests

So a reader can list only the days that it needs (`spans_of`).
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from errno import EFBIG
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec

from keycluster.cluster.environment import NO_METADATA, Disk, ObjectTaken
from keycluster.node.common.object_stores.directory_store import METADATA_SUFFIX
from keycluster.node.kms.audit.node_lists import NODE_LISTS
lazy from keycluster.node.common.system.environment import RealDisk

ROOT: Final = "AWSLogs/"
RECORDS: Final = "CloudTrail"
DIGESTS: Final = "CloudTrail-Digest"

METADATA_BYTES_MAX: Final = 65_536
PLACES: Final = ("", "objects", "data/objects", "*/data/objects", "*/*/data/objects")
"""Patterns for finding a trail in a user-given directory: the trail itself, a node's, or that of `keycluster dev`."""

_METADATA: Final = msgspec.json.Decoder(dict[str, str])
THROTTLED: Final = "the store is throttling requests"
"""Part of the message of such a failure."""


class Span(NamedTuple):
    """A range of names that begin with `prefix`, which is empty or ends in `/`."""

    prefix: str
    after: str = ""
    """Exclusive lower bound."""
    before: str = ""
    """Exclusive upper bound, or empty for none."""


class FileTooLarge(OSError):
    """The file exceeds the reader's size limit."""

    def __init__(self, place: str) -> None:
        super().__init__(EFBIG, os.strerror(EFBIG), place)


class SourceFailed(Exception):
    """The source as a whole has failed, so no more files can be read. The message says why."""


class Source(Protocol):
    """A location that a trail was delivered to. All methods may raise OSError, and `read` also `SourceFailed`."""

    def folders(self, prefixes: Iterable[str], *, with_files: bool = False) -> Iterator[str]:
        """Yields the subdirectories of these directories, and optionally their files. Directory names end in `/`."""
        ...

    def names(self, spans: Iterable[Span]) -> Iterator[str]:
        """Yields the file names in each span in turn, sorted within the span."""
        ...

    def expect(self, names: Iterable[str]) -> None:
        """Hints which files will be read next, so that a remote source can prefetch them."""
        ...

    def read(self, name: str, bytes_max: int) -> bytes:
        """Returns a file's content. Raises `FileTooLarge` or FileNotFoundError."""
        ...

    def metadata(self, name: str) -> Mapping[str, str]:
        """Returns a file's metadata, such as a digest's signature. It may be cached for the file that was read last."""
        ...

    def create(self, name: str, content: bytes) -> None:
        """Stores a summary atomically. If the name exists, it changes nothing, and may raise `ObjectTaken`."""
        ...

    def place(self, name: str) -> str:
        """Returns the file's path or URL, for messages."""
        ...


def spans_of(
    source: Source, kind: str, *, account: str = "", first: date | None = None, last: date | None = None
) -> list[Span]:
    """Returns the spans for files of one kind (`RECORDS` or `DIGESTS`), optionally limited by account and days."""
    accounts = [f"{ROOT}{account}/"] if account else source.folders([ROOT])
    return [
        Span(
            region,
            after="" if first is None else f"{region}{_folder_of(first)}",
            before="" if last is None else f"{region}{_folder_of(last)}0",  # "0" sorts right after "/".
        )
        for region in source.folders(f"{inner}{kind}/" for inner in accounts)
    ]


def _folder_of(day: date) -> str:
    return day.isoformat().replace("-", "/")


@dataclass(frozen=True, slots=True)
class DirectorySource:
    """A directory that contains a trail's root, as a node writes it or as copied from a bucket."""

    root: Path

    def folders(self, prefixes: Iterable[str], *, with_files: bool = False) -> Iterator[str]:
        for prefix in prefixes:
            yield from (name for name in self._entries(prefix) if with_files or name.endswith("/"))

    def names(self, spans: Iterable[Span]) -> Iterator[str]:
        for span in spans:
            yield from self._walk(span.prefix, span)

    def expect(self, names: Iterable[str]) -> None:
        """Does nothing: the operating system reads ahead."""

    def read(self, name: str, bytes_max: int) -> bytes:
        with open(self._path(name), "rb") as file:
            size = os.fstat(file.fileno()).st_size
            if size > bytes_max:
                raise FileTooLarge(self.place(name))
            return file.read(size)

    def metadata(self, name: str) -> Mapping[str, str]:
        return metadata_beside(self, name)

    def create(self, name: str, content: bytes) -> None:
        disk, path = _disk(), self.root / name
        disk.make_folder(path.parent)
        try:
            disk.create(path, content)
        except FileExistsError:
            raise ObjectTaken(name) from None

    def place(self, name: str) -> str:
        return str(self.root / name)

    def _path(self, name: str) -> str:
        return f"{self.root}/{name}"  # Building a `Path` takes longer than reading a small file.

    def _walk(self, folder: str, span: Span) -> Iterator[str]:
        for name in self._entries(folder):
            if span.before and name >= span.before:
                return
            if not name.endswith("/"):
                if name > span.after:
                    yield name
            elif name > span.after or span.after.startswith(name):
                yield from self._walk(name, span)

    def _entries(self, folder: str) -> list[str]:
        """Lists a directory, sorted as the full names of its files would be. A missing directory is empty."""
        try:
            with os.scandir(self._path(folder.removesuffix("/"))) as entries:
                # Follows symbolic links: an account's directory may be linked from elsewhere.
                return sorted(f"{folder}{entry.name}{'/' if entry.is_dir() else ''}" for entry in entries)
        except FileNotFoundError:
            return []


@cache
def _disk() -> Disk:
    return RealDisk()


def metadata_beside(source: Source, name: str) -> Mapping[str, str]:
    """Reads a file's metadata from its sidecar file. Empty if that is missing or invalid."""
    try:
        return _METADATA.decode(source.read(f"{name}{METADATA_SUFFIX}", METADATA_BYTES_MAX))
    except FileNotFoundError, FileTooLarge, msgspec.DecodeError, UnicodeDecodeError:
        return NO_METADATA


def folders_in(place: Path) -> Sequence[DirectorySource]:
    """Finds the trail directories within a user-given directory: several if each node has its own.

    That of a node without records has only its node list.
    """
    for pattern in PLACES:
        found = sorted(place.glob(pattern)) if pattern else [place]
        if roots := [folder for folder in found if (folder / ROOT).is_dir() or (folder / NODE_LISTS).is_dir()]:
            return [DirectorySource(root.resolve()) for root in roots]
    return []
