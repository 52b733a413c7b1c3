"""Where the trail's files are read from: folders, and whatever else has names and contents (`buckets.py`).

Names are relative to the trail's root, with `/`. They lie by account, kind, region and day:

    AWSLogs/<account>/CloudTrail/<region>/<year>/<month>/<day>/…            files with records
    AWSLogs/<account>/CloudTrail-Digest/<region>/<year>/<month>/<day>/…     digests

So whoever wants some days lists only these (`spans_of`).
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from errno import EFBIG
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec

from keycluster.cluster.environment import NO_METADATA
from keycluster.node.audit.directory_store import METADATA_SUFFIX

ROOT: Final = "AWSLogs/"
RECORDS: Final = "CloudTrail"
DIGESTS: Final = "CloudTrail-Digest"

METADATA_BYTES_MAX: Final = 65_536
PLACES: Final = ("", "objects", "data/objects", "*/data/objects", "*/*/data/objects")
"""Where a trail is in the folder that a user names: in itself, or in that of a node or of `keycluster dev`."""

_METADATA: Final = msgspec.json.Decoder(dict[str, str])


class Span(NamedTuple):
    """Names that begin with `prefix`, which ends with `/` or is empty."""

    prefix: str
    after: str = ""
    """Only greater ones."""
    before: str = ""
    """Only smaller ones, if it isn't empty."""


class FileTooLarge(OSError):
    """The file has more bytes than the reader wants."""

    def __init__(self, place: str) -> None:
        super().__init__(EFBIG, os.strerror(EFBIG), place)


class SourceFailed(Exception):
    """The source gives no files any more, whichever is asked for. The text says why."""


class Source(Protocol):
    """One place that a trail was delivered to. All methods raise OSError, and `read` also `SourceFailed`."""

    def folders(self, prefixes: Iterable[str]) -> Iterator[str]:
        """The folders in these. All names of folders end with `/`."""
        ...

    def names(self, spans: Iterable[Span]) -> Iterator[str]:
        """Those of one span after the other, each in order."""
        ...

    def expect(self, names: Iterable[str]) -> None:
        """Tells which files will be read next. A source that is far away gets some of them ahead."""
        ...

    def read(self, name: str, bytes_max: int) -> bytes:
        """The content. Raises `FileTooLarge`, and FileNotFoundError if there is none."""
        ...

    def metadata(self, name: str) -> Mapping[str, str]:
        """What was stored with the file, such as a digest's signature. It is at hand for the one that was read last."""
        ...

    def place(self, name: str) -> str:
        """Where people find the file."""
        ...


def spans_of(
    source: Source, kind: str, *, account: str = "", first: date | None = None, last: date | None = None
) -> list[Span]:
    """Where files of this kind are, `RECORDS` or `DIGESTS`: those of one account or of all, of these days or of all."""
    accounts = [f"{ROOT}{account}/"] if account else source.folders([ROOT])
    return [
        Span(
            region,
            after="" if first is None else f"{region}{_folder_of(first)}",
            before="" if last is None else f"{region}{_folder_of(last)}0",  # "0" is what follows on "/".
        )
        for region in source.folders(f"{inner}{kind}/" for inner in accounts)
    ]


def _folder_of(day: date) -> str:
    return day.isoformat().replace("-", "/")


@dataclass(frozen=True, slots=True)
class DirectorySource:
    """A folder, with the trail's root in it or as it was copied from a bucket."""

    root: Path

    def folders(self, prefixes: Iterable[str]) -> Iterator[str]:
        for prefix in prefixes:
            yield from (name for name in self._entries(prefix) if name.endswith("/"))

    def names(self, spans: Iterable[Span]) -> Iterator[str]:
        for span in spans:
            yield from self._walk(span.prefix, span)

    def expect(self, names: Iterable[str]) -> None:
        """The system reads ahead."""

    def read(self, name: str, bytes_max: int) -> bytes:
        with (self.root / name).open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if size > bytes_max:
                raise FileTooLarge(self.place(name))
            return file.read(size)

    def metadata(self, name: str) -> Mapping[str, str]:
        return metadata_beside(self, name)

    def place(self, name: str) -> str:
        return str(self.root / name)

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
        """In order of the names that are in them. A folder that isn't there has none."""
        try:
            with os.scandir(self.root / folder) as entries:
                # An account's folder may be linked from elsewhere.
                return sorted(f"{folder}{entry.name}{'/' if entry.is_dir() else ''}" for entry in entries)
        except FileNotFoundError:
            return []


def metadata_beside(source: Source, name: str) -> Mapping[str, str]:
    """Where a store has no metadata, they are in a file of their own. Empty if there is none that can be read."""
    try:
        return _METADATA.decode(source.read(f"{name}{METADATA_SUFFIX}", METADATA_BYTES_MAX))
    except (FileNotFoundError, FileTooLarge, msgspec.DecodeError, UnicodeDecodeError):
        return NO_METADATA


def folders_in(place: Path) -> Sequence[DirectorySource]:
    """The folders with a trail that are meant by the one that a user names: several if each node has its own."""
    for pattern in PLACES:
        found = sorted(place.glob(pattern)) if pattern else [place]
        if roots := [folder for folder in found if (folder / ROOT).is_dir()]:
            return [DirectorySource(root.resolve()) for root in roots]
    return []
