"""Stores the missing summaries of delivered log files, for a node's merges and for `audit summarise`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import date
from itertools import groupby
from typing import Final

from keycluster.cluster.environment import ObjectTaken
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.node.kms.audit.summaries import builder, layout
from keycluster.node.kms.audit.summaries.builder import DaySummaryBuilder, FileSummaryBuilder
from keycluster.node.kms.audit.summaries.content import Section, checksum, compressed, encode_summary
from keycluster.node.kms.audit.summaries.layout import base_name, folder_of
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.files import DATED, DamagedFile, Reporter, TrailFile, newest_in
from keycluster.trail.reading.sources import RECORDS, FileTooLarge, Source, Span, spans_of
from keycluster.trail.reading.summaries import (
    UNUSABLE,
    StoredSummary,
    Summary,
    SummaryReader,
    add_records,
    day_number,
    day_summaries,
)
from keycluster.trail.reading.trail_days import trails_in

APART_BYTES: Final = 32 << 10
"""A day summary's sections of at least this size are objects of their own."""
ATTEMPTS_MAX: Final = 10
"""A damaged day summary can't be overwritten, so its replacement gets the next name."""


@dataclass(slots=True)
class Written:
    """The numbers of summaries that were stored."""

    files: int = 0
    days: int = 0


class Silent:
    """A `Reporter` for work in the background. Searches and `audit verify` report damaged files."""

    def reads(self, file: TrailFile) -> None:
        pass

    def cannot_read(self, file: TrailFile, why: str) -> None:
        pass


def close_day(source: Source, region: str, day: date) -> None:
    """Has nodes mark the day's further files as late."""
    _create(source, layout.closure_name(AccountFiles(source, region, REGION_ACCOUNT).day_folder(day)), b"")


def close_past(source: Source, *, first: date | None, last: date | None) -> set[str]:
    """Closes the days before each region's last closed one, which proves its version. Returns all closures' names."""
    closed = set(source.names([Span(layout.CLOSURES)]))
    newest = {folder_of(name): name for name in sorted(closed)}
    for trail in trails_in([source]) if closed else ():
        for folder in trail.day_folders(first or DATED.date(), last or date.max):
            if (name := layout.closure_name(folder)) not in closed and name < newest.get(folder_of(name), ""):
                _create(source, name, b"")
                closed.add(name)
    return closed


def days_of(source: Source, *, first: date | None, last: date | None) -> Iterator[list[TrailFile]]:
    """Yields the log files of each account, region and day in turn. Raises OSError."""
    return days_in(source, spans_of(source, RECORDS, first=first, last=last))


def days_in(source: Source, spans: Sequence[Span]) -> Iterator[list[TrailFile]]:
    """Like `days_of`, for these spans of log files."""
    names = (name for name in source.names(spans) if layout.day_prefix(name) == layout.day_prefix_in(folder_of(name)))
    files = (TrailFile(source, name, newest) for name in names if (newest := newest_in(name)))
    return (list(day) for _, day in groupby(files, lambda file: folder_of(file.name)))


class Summariser:
    """Its methods take the log files of one directory, and raise OSError and `SourceFailed`."""

    def __init__(self, reporter: Reporter, *, memory_bytes: int = builder.DAY_MEMORY_MAX) -> None:
        """A day summary covers no more files once its builder takes `memory_bytes`. The others keep their own."""
        self.written = Written()
        self._reporter = reporter
        self._memory_bytes = memory_bytes

    def summarise_files(self, files: Sequence[TrailFile]) -> None:
        """Stores the file summaries that don't exist, except for small files."""
        source, folder = files[0].source, layout.summary_folder(folder_of(files[0].name), layout.OF_FILES)
        files = [file for file in files if not layout.is_small(file.name)]
        present = set(source.names([Span(folder)] if files else []))
        missing = [file for file in files if layout.file_summary_name(file.name) not in present]
        source.expect(file.name for file in missing)
        for file in missing:
            self._reporter.reads(file)
            if (content := self._file_summary(file)) is not None:
                self.written.files += _create(source, layout.file_summary_name(file.name), content)

    def _file_summary(self, file: TrailFile) -> bytes | None:
        building = FileSummaryBuilder(day_number(file))
        try:
            for part in file.parts():
                add_records(building, part)
                if building.memory > builder.FILE_MEMORY_MAX:
                    return None
        except DamagedFile as damage:
            self._reporter.cannot_read(file, str(damage))
        except OSError as error:
            self._reporter.cannot_read(file, error.strerror or str(error))
        else:
            return encode_summary(*building.finish(base_name(file.name)))
        return None

    def is_merged(self, files: Sequence[TrailFile]) -> bool:
        """Whether a day summary was stored for exactly these files. It isn't read."""
        return bool(_attempts(files))

    def merge_day(self, files: Sequence[TrailFile]) -> None:
        """Stores a day summary, unless an intact one covers as many files."""
        source, attempts = files[0].source, _attempts(files)
        covered = _covered_by(source, attempts[0]) if attempts else 0
        attempt = int(attempts[0].removesuffix(layout.SUFFIX)[-1]) + 1 if attempts else 0
        if covered >= len(files) or attempt >= ATTEMPTS_MAX:
            return
        header, sections = merged(files, self._reporter, memory_bytes=self._memory_bytes, extends=True).finish()
        if len(header.files) > covered:
            name = f"{layout.day_summary_prefix([file.name for file in files])}{attempt}{layout.SUFFIX}"
            for section, content in sections.items():  # First, so that a reader who finds the summary finds these.
                if len(content) >= APART_BYTES:
                    _create(source, layout.section_name(name, section, checksum(content)), content)
            self.written.days += _create(source, name, encode_summary(header, sections, apart_from=APART_BYTES))

    def finish_day(self, files: Sequence[TrailFile]) -> None:
        """Marks the day's summary as finished, if it covers all the files, listed after the day was closed."""
        source = files[0].source
        for name in _attempts(files)[:1]:
            mark = layout.finished_mark_name(name)
            if mark not in source.names([Span(folder_of(mark))]) and _covered_by(source, name) == len(files):
                _create(source, mark, b"")


def merged(
    files: Sequence[TrailFile],
    reporter: Reporter,
    *,
    memory_bytes: float,
    trusts: Callable[[TrailFile], bool] = lambda _file: True,
    extends: bool = False,
) -> DaySummaryBuilder:
    """Merges the file summaries that the caller `trusts`, and scans the other files. Unreadable files are left out.

    With `extends`, it starts from the day's fullest summary, so that a day's merges together read each file once.
    """
    reader, building, covered = SummaryReader(set(Section), reporter), DaySummaryBuilder(), set[str]()

    def stored() -> Iterator[Summary]:
        yield from reader.of_day(files if extends else ())
        yield from reader.of_files([file for file in files if file.name not in covered and trusts(file)])

    for summary in stored():
        building.add(summary.header, summary.reads, summary.minutes, summary.kept)
        covered.update(summary.names)
        if building.memory > memory_bytes:
            return building
    files[0].source.expect([file.name for file in files if file.name not in covered])
    for file in files:
        if file.name not in covered and building.memory <= memory_bytes:
            reporter.reads(file)
            counted = deepcopy(reader.counted)
            try:
                # A large file's records fit into memory only if they are compressed.
                pieces = [replace(one, kept=compressed(one.kept)) for one in reader.summarise(file, file.parts())]
            except (DamagedFile, FileNotFoundError, FileTooLarge) as error:
                # A summary that covered half of the file would hide the damage from readers.
                reader.counted, pieces = counted, []
                reporter.cannot_read(file, str(error))
            for summary in pieces:
                building.add(summary.header, summary.reads, summary.minutes, summary.kept)
    return building


def _attempts(files: Sequence[TrailFile]) -> list[str]:
    """Returns the names of the day summaries for exactly these files, newest first."""
    folder, prefix = folder_of(files[0].name), layout.day_summary_prefix([file.name for file in files])
    return [name for name in day_summaries(files[0].source, folder).get(folder, ()) if name.startswith(prefix)]


def _covered_by(source: Source, name: str) -> int:
    try:
        return len(StoredSummary(source, name).load().header.files)
    except UNUSABLE:
        return 0


def _create(source: Source, name: str, content: bytes) -> bool:
    with suppress(ObjectTaken):  # Another node was first.
        source.create(name, content)
        return True
    return False
