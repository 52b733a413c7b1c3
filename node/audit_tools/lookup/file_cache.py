"""Groups a file's records by second, and caches the large files: consecutive pages mostly need the same ones."""

from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime
from typing import Final

import msgspec
from msgspec import Raw, Struct

from keycluster.node.audit_tools.reading.events import Time, is_plain, split_records
from keycluster.node.audit_tools.reading.files import DamagedFile, TrailFile

CACHE_BYTES_MAX: Final = 256 << 20
"""Enough for the files of four full spool segments."""
FILE_BYTES_MIN: Final = 1 << 20
"""A smaller file is read again in a few milliseconds."""


class _Dated(Struct, frozen=True, gc=False):
    time: Time = msgspec.field(name="eventTime")


class _DatedFile(Struct, frozen=True, gc=False):
    records: list[_Dated] = msgspec.field(name="Records")


_DATED_FILE: Final = msgspec.json.Decoder(_DatedFile)


@dataclass(frozen=True, slots=True)
class SplitFile:
    by_second: dict[int, list[Raw]]
    """The records' JSON, by Unix second."""
    is_plain: bool
    size: int


class FileCache:
    """Split files by name, least recently used first."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX, *, file_bytes_max: int = 0) -> None:
        self.file_bytes_max = file_bytes_max
        """A larger file is searched in parts, and isn't cached."""
        self._files: dict[str, SplitFile] = {}
        self._bytes_max = bytes_max

    def get(self, file: TrailFile) -> SplitFile | None:
        found = self._files.pop(file.name, None)
        if found is not None:
            self._files[file.name] = found
        return found

    def split(self, file: TrailFile, content: bytes) -> SplitFile:
        """Splits a file's uncompressed JSON, and caches the result. Raises `DamagedFile`."""
        split = split_by_second(file, content)
        if split.size >= FILE_BYTES_MIN:
            self._files[file.name] = split
            while sum(one.size for one in self._files.values()) > self._bytes_max:
                del self._files[next(iter(self._files))]
        return split

    def clear(self) -> None:
        self._files.clear()


def split_by_second(file: TrailFile, content: bytes) -> SplitFile:
    """Splits the JSON of a file, or of one of its parts. Raises `DamagedFile`."""
    try:
        dated = _DATED_FILE.decode(content).records
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None
    by_time, by_second = defaultdict[datetime, list[Raw]](list), defaultdict[int, list[Raw]](list)
    for record, text in zip(dated, split_records(content), strict=True):
        by_time[record.time].append(text)
    for moment, texts in by_time.items():
        # Pages rely on no record being later than its file's name says.
        by_second[int(min(file.time_of(moment), file.newest).timestamp())] += texts
    return SplitFile(by_second, is_plain(content), len(content))
