"""Lists and decompresses the trail's log files.

    AWSLogs/<account>/CloudTrail/<region>/<year>/<month>/<day>/<account>_CloudTrail_<region>_<minute>_<mark>.json.gz

The minute is that of the file's newest record. So the name shows whether a file can contain records from a given time,
and most files needn't be opened.
"""

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from io import BytesIO
from typing import Final, Protocol

from keycluster.trail.reading.parts import FileParts
from keycluster.trail.reading.sources import RECORDS, Source, spans_of

FILE_BYTES_MAX: Final = 1 << 30
"""Maximum size of a file, compressed or not. A 16 MiB spool segment renders to about five times that size."""

FILE_SPAN: Final = timedelta(days=1)
"""Maximum time between a file's oldest and newest record. Nodes pack every few minutes; a day allows for a store that
hangs."""

DATED: Final = datetime(1971, 1, 1, tzinfo=UTC)
"""All real timestamps are later than this. A node that didn't know the time dates its records 1970."""

_NAME: Final = re.compile(r"\d{12}_CloudTrail_[a-z0-9-]+_(\d{8}T(?:[01]\d|2[0-3])\d\d)Z_[^_/]+\.json\.gz", re.ASCII)
_GZIP: Final = zlib.MAX_WBITS | 16  # zlib then also verifies the trailing checksum.
_INFLATE_BYTES: Final = 1 << 16
BLOCK_BYTES_MAX: Final = 1 << 18


class DamagedFile(Exception):
    """The file can't be parsed as a log file of the trail. The message says why."""


@dataclass(frozen=True, slots=True)
class Period:
    """A time interval that includes `begin` and excludes `end`."""

    begin: datetime
    end: datetime

    def __contains__(self, moment: datetime) -> bool:
        return self.begin <= moment < self.end


ALWAYS: Final = Period(datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC))


@dataclass(frozen=True, slots=True)
class TrailFile:
    """A delivered log file, known only by its name so far."""

    source: Source
    name: str
    newest: datetime
    """Upper bound for the times of its records."""
    named_by: tuple[str, bytes] | None = field(default=None, compare=False, repr=False)
    """The name and content of its day's summary, if the day is finished and so wasn't listed."""

    @property
    def oldest(self) -> datetime:
        """Lower bound for the times of its records."""
        return self.newest - FILE_SPAN

    @property
    def account(self) -> str:
        return self.name.rpartition("/")[2].split("_")[0]

    @property
    def region(self) -> str:
        return self.name.rpartition("/")[2].split("_")[2]

    def may_have(self, period: Period) -> bool:
        """Whether the file can contain records from this period."""
        return period.begin <= self.newest and self.oldest < period.end

    @property
    def place(self) -> str:
        """The file's path or URL, for messages."""
        return self.source.place(self.name)

    def time_of(self, event_time: datetime) -> datetime:
        """Returns a record's time, or the file's (accurate to minutes) if its node didn't know the time."""
        return event_time if event_time >= DATED else self.newest

    def read(self) -> bytes:
        """Returns the file's uncompressed JSON. Raises OSError and `DamagedFile`."""
        return unpack(self.source.read(self.name, FILE_BYTES_MAX))

    def parts(self, whole_bytes_max: int = 0) -> FileParts:
        """Like `read`, in bounded memory."""
        blocks = partial(_blocks, self.source.read(self.name, FILE_BYTES_MAX))
        return FileParts(blocks, damaged=DamagedFile, whole_bytes_max=whole_bytes_max)


class Reporter(Protocol):
    """Receives progress and errors while files are read."""

    def reads(self, file: TrailFile) -> None:
        """Called before each file is read."""
        ...

    def cannot_read(self, file: TrailFile, why: str) -> None:
        """Called for a file that is damaged or unreadable. Reading continues with the others."""
        ...


def read_each[T](
    files: Sequence[TrailFile], decode: Callable[[TrailFile, bytes], T], reporter: Reporter
) -> Iterator[tuple[TrailFile, T]]:
    """Yields each readable file with the result of calling `decode` on its JSON."""
    return read_parts(files, decode, reporter, whole_bytes_max=FILE_BYTES_MAX)


def read_parts[T](
    files: Sequence[TrailFile], decode: Callable[[TrailFile, bytes], T], reporter: Reporter, *, whole_bytes_max: int = 0
) -> Iterator[tuple[TrailFile, T]]:
    """Like `read_each`, but yields a large file once for each of its parts."""
    for source in {file.source for file in files}:
        source.expect([file.name for file in files if file.source is source])
    for file in files:
        reporter.reads(file)
        try:
            for part in file.parts(whole_bytes_max):
                yield file, decode(file, part)
        except DamagedFile as damage:
            reporter.cannot_read(file, str(damage))
        except OSError as error:
            reporter.cannot_read(file, error.strerror or str(error))


def list_files(
    sources: Iterable[Source],
    *,
    account: str = "",
    period: Period = ALWAYS,
    listed: Callable[[int], object] = lambda _count: None,
) -> Sequence[TrailFile]:
    """Lists the files that can contain records from `period`, oldest first. Raises OSError.

    With `account`, lists only that account's files. A file that is in two sources is listed twice. `listed` is a
    progress callback that receives the number of names scanned.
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
    """Returns the end of the minute in a log file's name, or None if it isn't a log file's name."""
    parts = _NAME.fullmatch(name, name.rfind("/") + 1)
    if parts is None:
        return None
    try:
        newest = datetime.fromisoformat(f"{parts[1]}59.999999Z")
    except ValueError:
        return None
    return newest if newest.year >= 1970 else None


def unpack(content: bytes) -> bytes:
    """Decompresses gzip data. Raises `DamagedFile`.

    Nodes write one gzip member per file, but tools that recompress files may write several.
    """
    return b"".join(_blocks(content))


def _blocks(content: bytes) -> Iterator[bytes]:
    room, source = FILE_BYTES_MAX, BytesIO(content)
    if len(content) > room:
        raise DamagedFile(f"it has more than {FILE_BYTES_MAX:,} bytes")
    try:
        while source.tell() < len(content):
            for block in inflate(source):
                room -= len(block)
                if room < 0:
                    raise DamagedFile(f"it has more than {FILE_BYTES_MAX:,} bytes when unpacked")
                yield block
    except zlib.error as error:
        raise DamagedFile(f"it can't be unpacked: {error}") from None
    except EOFError:
        raise DamagedFile("its end is missing") from None


def inflate(source: BytesIO) -> Iterator[bytes]:
    """Yields one gzip member's data in blocks, and leaves `source` at its end. Raises `zlib.error` and EOFError."""
    member = zlib.decompressobj(_GZIP)
    while not member.eof:
        if not (packed := member.unconsumed_tail or source.read(_INFLATE_BYTES)):
            raise EOFError
        yield member.decompress(packed, BLOCK_BYTES_MAX)
    source.seek(source.tell() - len(member.unused_data))
