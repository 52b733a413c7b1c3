"""The trail's files: which there are, and what is in one.

    AWSLogs/<account>/CloudTrail/<region>/<year>/<month>/<day>/<account>_CloudTrail_<region>_<minute>_<mark>.json.gz

The minute is that of the file's newest record. So a file's name tells whether it can have records of a given time, and
most files need not be opened.
"""

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Protocol, TypeVar

from keycluster.node.audit_tools.reading.sources import RECORDS, Source, spans_of

T = TypeVar("T")

FILE_BYTES_MAX: Final = 1 << 30
"""Of a file, both compressed and unpacked. A node's segments have 16 MiB, and become about five times as long."""

FILE_SPAN: Final = timedelta(days=1)
"""No file's oldest and newest record lie further apart. A node packs what it has every few minutes. A day leaves
room for a store that hangs."""

DATED: Final = datetime(1971, 1, 1, tzinfo=UTC)
"""All times that a node knew are later. Records of one that didn't know the time are of 1970."""

_NAME: Final = re.compile(r"\d{12}_CloudTrail_[a-z0-9-]+_(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)Z_[^_/]+", re.ASCII)
_SUFFIX: Final = ".json.gz"
_GZIP: Final = zlib.MAX_WBITS | 16  # zlib then checks the sum at the end, too.


class DamagedFile(Exception):
    """The file can't be read as what a node delivered. The text says why."""


@dataclass(frozen=True, slots=True)
class Period:
    """From `begin` on, and before `end`."""

    begin: datetime
    end: datetime

    def __contains__(self, moment: datetime) -> bool:
        return self.begin <= moment < self.end


ALWAYS: Final = Period(datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC))


@dataclass(frozen=True, slots=True)
class TrailFile:
    """A delivered file that wasn't opened yet."""

    source: Source
    name: str
    newest: datetime
    """No record in it is newer."""

    @property
    def oldest(self) -> datetime:
        """No record in it is older."""
        return self.newest - FILE_SPAN

    def may_have(self, period: Period) -> bool:
        """Whether it can have records of this time."""
        return period.begin <= self.newest and self.oldest < period.end

    @property
    def place(self) -> str:
        """Where people find it."""
        return self.source.place(self.name)

    def time_of(self, event_time: datetime) -> datetime:
        """A record's time. If its node didn't know the time, the file's, which is minutes off."""
        return event_time if event_time >= DATED else self.newest

    def read(self) -> bytes:
        """The file's JSON text. Raises OSError and `DamagedFile`."""
        return unpack(self.source.read(self.name, FILE_BYTES_MAX))


class Reporter(Protocol):
    """Hears how the reading of many files goes on."""

    def reads(self, file: TrailFile) -> None:
        """This file comes next."""
        ...

    def cannot_read(self, file: TrailFile, why: str) -> None:
        """This file is damaged, or the system refuses it. The others are read."""
        ...


def read_each(
    files: Sequence[TrailFile], decode: Callable[[TrailFile, bytes], T], reporter: Reporter
) -> Iterator[tuple[TrailFile, T]]:
    """Yields all files that can be read, with what `decode` makes of their JSON text."""
    for source in {file.source for file in files}:
        source.expect([file.name for file in files if file.source is source])
    for file in files:
        reporter.reads(file)
        try:
            decoded = decode(file, file.read())
        except DamagedFile as damage:
            reporter.cannot_read(file, str(damage))
        except OSError as error:
            reporter.cannot_read(file, error.strerror or str(error))
        else:
            yield file, decoded


def list_files(
    sources: Iterable[Source],
    *,
    account: str = "",
    period: Period = ALWAYS,
    listed: Callable[[int], object] = lambda _count: None,
) -> Sequence[TrailFile]:
    """The files that can have records of `period`, those with the newest records last. Raises OSError.

    With `account`, only that account's files. The same file in two sources is there twice. `listed` is told how many
    names were looked at.
    """
    first = None if period.begin == ALWAYS.begin else period.begin.date()
    last = None if period.end > ALWAYS.end - FILE_SPAN else (period.end + FILE_SPAN).date()
    names = (
        (source, name)
        for source in sources
        for name in source.names(spans_of(source, RECORDS, account=account, first=first, last=last))
    )
    files: list[TrailFile] = []
    for count, (source, name) in enumerate(names, 1):
        listed(count)
        newest = newest_in(name)
        if newest is not None and (file := TrailFile(source, name, newest)).may_have(period):
            files.append(file)
    return sorted(files, key=lambda file: (file.newest, file.name))


def newest_in(name: str) -> datetime | None:
    """The last second of the minute in a file's name, or None if it isn't the name of a file with records."""
    if not name.endswith(_SUFFIX):
        return None
    parts = _NAME.fullmatch(name.removesuffix(_SUFFIX).rpartition("/")[2])
    if parts is None:
        return None
    year, month, day, hour, minute = map(int, parts.groups())
    try:
        newest = datetime(year, month, day, hour, minute, 59, 999_999, tzinfo=UTC)
    except ValueError:
        return None
    return newest if year >= 1970 else None


def unpack(content: bytes) -> bytes:
    """What was compressed by gzip. Raises `DamagedFile`.

    Nodes write one member a file. Tools that copy or compress files anew may write several.
    """
    parts: list[bytes] = []
    room = FILE_BYTES_MAX
    if len(content) > room:
        raise DamagedFile(f"it has more than {FILE_BYTES_MAX:,} bytes")
    while content:
        member = zlib.decompressobj(_GZIP)
        try:
            part = member.decompress(content, room + 1)
        except zlib.error as error:
            raise DamagedFile(f"it can't be unpacked: {error}") from None
        room -= len(part)
        if room < 0:
            raise DamagedFile(f"it has more than {FILE_BYTES_MAX:,} bytes when unpacked")
        if not member.eof:
            raise DamagedFile("its end is missing")
        parts.append(part)
        content = member.unused_data
    return b"".join(parts)
