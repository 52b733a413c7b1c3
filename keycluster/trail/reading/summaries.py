"""Reads log files through their summaries (`node/kms/audit/summaries/`), with the result of a full scan.

A stored summary is used only if it is intact, all its log files are among those asked for, and none of its records has
been counted already. Every other file is scanned. So a late, missing or damaged summary costs only time.

A reader takes a day's last usable day summary in the order of names, and then file summaries. It doesn't use one if its
period begins or ends within the summary's `readTimes`.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from functools import cached_property
from itertools import batched, groupby
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import astuple

from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT
from keycluster.node.kms.audit.cloudtrail import event_at, uuid_text
from keycluster.node.kms.audit.summaries import layout
from keycluster.node.kms.audit.summaries.builder import DAY_S, FileSummaryBuilder
from keycluster.node.kms.audit.summaries.content import (
    COUNTED,
    EVENT_SECTIONS,
    KEPT,
    OBJECT_BYTES_MAX,
    DamagedSummary,
    Header,
    Minutes,
    Reads,
    RowPrefilter,
    Section,
    SectionContent,
    checksum,
    decode_minutes,
    decode_reads,
    decode_summary,
    records_lines,
)
from keycluster.node.kms.audit.summaries.layout import base_name, folder_of
from keycluster.node.kms.audit.summaries.positions import Positions
from keycluster.trail.reading.events import (
    Additional,
    Chain,
    Event,
    Identity,
    Parameters,
    Resource,
    is_plain,
    split_records,
)
from keycluster.trail.reading.files import (
    ALWAYS,
    DamagedFile,
    Period,
    Reporter,
    TrailFile,
    newest_in,
)
from keycluster.trail.reading.sources import Source, SourceFailed, Span

SCAN_MEMORY_MAX: Final = 2 << 20
"""A scan yields a summary whenever its builder takes this much, because the smallest helper has little to spare."""
DAYS_AHEAD: Final = 8
UNUSABLE: Final = (DamagedSummary, OSError, SourceFailed)
"""The errors of a summary that can't be read. Credentials may allow reading only `AWSLogs/`, so none is fatal."""
_TAILS: Final = re.compile(r"(?:/(?:[01]\d|2[0-3])[0-5]\dZ_[^_/]{9,}+(?<=\.json\.gz))++", re.ASCII)


class CountedRow(NamedTuple):
    """Calls with the same operation, outcome, keys, and caller apart from its session."""

    event: Event
    """Stands in for their records. `calls` is their number, and its id, time and position are the last one's."""
    first: int
    last: int
    """`first` and `last` are Unix seconds."""
    file: TrailFile
    """The log file with the last call's record."""


@dataclass(frozen=True, slots=True)
class Summary:
    """The sections that were asked for of one summary. Its log files are in one directory."""

    source: Source
    folder: str
    header: Header
    reads: Reads
    minutes: Minutes
    kept: Mapping[Section, SectionContent]

    @classmethod
    def of(
        cls,
        source: Source,
        folder: str,
        header: Header,
        sections: Mapping[Section, SectionContent],
        rows: RowPrefilter | None = None,
    ) -> Summary:
        """Raises `DamagedSummary`."""
        reads = decode_reads(sections[Section.READS], rows) if Section.READS in sections else Reads()
        minutes = decode_minutes(sections[Section.MINUTES]) if Section.MINUTES in sections else []
        if reads.places and not {file for _, file in reads.places} <= {file.name for file in header.files}:
            raise DamagedSummary("it counts calls of a file that it doesn't cover")
        return cls(source, folder, header, reads, minutes, {one: sections[one] for one in sections if one in KEPT})

    @property
    def names(self) -> list[str]:
        """The full names of its log files."""
        return [self.folder + file.name for file in self.header.files]

    @property
    def day(self) -> date:
        """The day of its log files, and of all its counted calls."""
        return self.file(self.header.files[0].name).newest.date()

    def file(self, name: str) -> TrailFile:
        """Returns the log file with this base name. Raises `DamagedSummary`."""
        if "/" in name or (newest := newest_in(name)) is None:
            raise DamagedSummary("it names something other than a log file")
        return TrailFile(self.source, self.folder + name, newest)

    def records[T](
        self, decode: Callable[[TrailFile, bytes], T], reporter: Reporter, sections: Collection[Section] = KEPT
    ) -> Iterator[tuple[TrailFile, T]]:
        """Like `files.read_parts`, for the kept records. They may be duplicates, or outside the reader's period."""
        for content in (content for section, content in self.kept.items() if section in sections):
            try:
                for name, line in records_lines(content):
                    file = self.file(name)
                    try:
                        yield file, decode(file, line)
                    except DamagedFile as damage:
                        reporter.cannot_read(file, str(damage))
            except DamagedSummary as damage:  # Its checksum was right, so it was written like this.
                reporter.cannot_read(self.file(self.header.files[0].name), f"its summary is invalid: {damage}")

    def row(self, row: int) -> CountedRow:
        reads = self.reads
        kind, caller = reads.kinds[reads.kind[row]], reads.callers[reads.caller[row]]
        keys, *key_names = astuple(reads.targets[reads.target[row]])
        (incarnation, file), number = reads.places[reads.place[row]], reads.number[row]
        origin = tuple(Identity(*astuple(one)) for one in caller.session_origin)
        event = Event(
            event_id=uuid_text(event_at(incarnation, kind.recipient_account_id, number)),
            event_time=datetime.fromtimestamp(reads.last[row], UTC),
            event_name=kind.event_name,
            event_source=kind.event_source,
            aws_region=kind.aws_region,
            recipient_account_id=kind.recipient_account_id,
            user_agent=CONSOLE_USER_AGENT if kind.is_console else None,
            error_code=kind.error_code,
            user_identity=Identity(*astuple(caller.user_identity)),
            request_parameters=Parameters(*key_names),
            resources=[Resource(arn, account_of(arn)) for arn in keys] or None,
            additional_event_data=Additional(Chain(incarnation, number, session_origin=origin), reads.calls[row]),
            read_only=True,
        )
        return CountedRow(event, reads.first[row], reads.last[row], self.file(file))


class StoredSummary:
    """A summary's object, of which only the header is decoded. The constructor and the methods raise `UNUSABLE`."""

    def __init__(self, source: Source, name: str, content: bytes | None = None) -> None:
        """`content` is the object's, if it has been read already."""
        self._source = source
        self.name = name
        self._folder = layout.log_folder_of(name)
        self._content = source.read(name, OBJECT_BYTES_MAX) if content is None else content
        self.header, self._sections = decode_summary(self._content)
        # `audit verify` reads only the day's log files. A forgery that named any other object would escape it.
        start, count = f"/{layout.day_prefix_in(self._folder)}", len(self.header.files)
        names = "/" + "/".join([file.name for file in self.header.files])  # One match for all is much faster.
        is_of_day = names.count("/") == names.count(start) == count and _TAILS.fullmatch(names.replace(start, "/"))
        if not (is_of_day and newest_in(self.header.files[0].name)):
            raise DamagedSummary("it isn't about its day's log files")

    @cached_property
    def names(self) -> set[str]:
        """The full names of its log files."""
        return {self._folder + file.name for file in self.header.files}

    def files(self) -> list[TrailFile]:
        """Returns its log files, oldest first. A `SummaryReader` that is given them doesn't read this object again."""
        source, named_by = self._source, (self.name, self._content)
        return [TrailFile(source, name, newest, named_by) for name in sorted(self.names) if (newest := newest_in(name))]

    def load(self, sections: Collection[Section] = frozenset(Section), rows: RowPrefilter | None = None) -> Summary:
        loaded = {section: self.content(section) for section in self.header.sections if section in sections}
        return self.decode(loaded, rows)

    def content(self, section: Section) -> bytes:
        """Returns one of the header's sections, still compressed, if its checksum is right."""
        stored = self.header.sections[section]
        apart = layout.section_name(self.name, section, stored.sha256)
        content = self._source.read(apart, OBJECT_BYTES_MAX) if stored.is_apart else self._sections[section]
        if checksum(content) != stored.sha256:
            raise DamagedSummary(f"its section {section} has the wrong checksum")
        return content

    def decode(self, sections: Mapping[Section, bytes], rows: RowPrefilter | None = None) -> Summary:
        return Summary.of(self._source, self._folder, self.header, sections, rows)


class SummaryReader:
    """Serves one search or bill. It counts each call once, over all the files that it is given."""

    def __init__(
        self,
        sections: Collection[Section],
        reporter: Reporter,
        *,
        period: Period = ALWAYS,
        uses_stored: bool = True,
        rows: RowPrefilter | None = None,
    ) -> None:
        """Only calls in `period` are counted. A summary may lack the rows that don't pass `rows`."""
        self.counted = defaultdict[str, Positions](Positions)
        """The positions that have been counted, by `layout.day_prefix`: a redelivered record is in a file of the same
        day. With one set for all, a forged summary of an unverified day could claim a verified day's records."""
        self._sections = frozenset(sections)
        self._rows = rows
        self._reporter = reporter
        self._seconds = range(math.ceil(period.begin.timestamp()), math.ceil(period.end.timestamp()))
        self._uses_stored = uses_stored
        self._listed: dict[tuple[Source, str], list[str]] = {}
        """The day summaries that `look_ahead` found last, by directory of log files."""
        names = "|".join(name for name, section in EVENT_SECTIONS.items() if section in self._sections)
        is_by_name = self._sections <= set(EVENT_SECTIONS.values())
        self._prefilter = re.compile(f'"eventName"\\s*:\\s*"(?:{names})"'.encode()) if is_by_name else None

    def read(self, files: Iterable[TrailFile]) -> Iterator[Summary]:
        """Yields summaries that together cover the files, which must be sorted by day, forwards or backwards."""
        for found in self.cover(files):
            yield from [found] if isinstance(found, Summary) else self.scan(found)

    def cover(self, files: Iterable[TrailFile]) -> Iterator[Summary | TrailFile]:
        """Yields, for each day in turn, its stored summaries and then the files that they don't cover."""
        for day in self.look_ahead(list(day) for _, day in groupby(files, lambda file: file.newest.date())):
            covered = set[str]()
            folders = by_folder(day)
            for find in (self.of_day, self.of_files):
                for folder in folders:
                    for summary in find([file for file in folder if file.name not in covered]):
                        covered.update(summary.names)
                        yield summary
            left = [file for file in day if file.name not in covered]
            for source in {file.source for file in left}:
                source.expect([file.name for file in left if file.source == source])
            yield from left

    def look_ahead(self, days: Iterable[list[TrailFile]]) -> Iterator[list[TrailFile]]:
        """Yields the same days, and prefetches their day summaries for `of_day`. Years take thousands of requests."""
        for some in batched(days, DAYS_AHEAD):
            # One directory a day is all that an account has in one source. `of_day` lists any other by itself.
            firsts = [day[0] for day in some if day and self._uses_stored and day[0].named_by is None]
            self._listed.clear()
            for source in {file.source for file in firsts}:
                folders = dict.fromkeys(folder_of(file.name) for file in firsts if file.source == source)
                with suppress(OSError):
                    found = day_summaries(source, *folders)
                    self._listed.update(((source, folder), found.get(folder, [])) for folder in folders)
                    source.expect([names[0] for names in found.values()])
            yield from some

    def of_day(self, files: Sequence[TrailFile]) -> Iterator[Summary]:
        """Yields the usable day summary that covers most of these files, if any. They must be in one directory."""
        if files and self._uses_stored:
            source, by_name = files[0].source, {file.name: file for file in files}
            folder, named_by = folder_of(files[0].name), files[0].named_by
            if named_by is not None and (summary := self._claim(source, named_by[0], by_name, named_by[1])):
                yield summary
                return
            if (names := self._listed.get((source, folder))) is None:
                with suppress(OSError):
                    names = day_summaries(source, folder).get(folder)
            for name in names or ():
                if (summary := self._claim(source, name, by_name)) is not None:
                    yield summary
                    return

    def of_files(self, files: Sequence[TrailFile]) -> Iterator[Summary]:
        """Yields the usable file summaries of these files, in their order. They must be in one source."""
        if self._uses_stored and (files := [file for file in files if not layout.is_small(file.name)]):
            source, names = files[0].source, [layout.file_summary_name(file.name) for file in files]
            source.expect(names)
            for file, name in zip(files, names, strict=True):
                if (summary := self._claim(source, name, {file.name: file})) is not None:
                    yield summary

    def _claim(
        self, source: Source, name: str, files: Mapping[str, TrailFile], content: bytes | None = None
    ) -> Summary | None:
        if not self._uses_stored:
            return None
        try:
            stored = StoredSummary(source, name, content)
        except UNUSABLE as error:
            self._note_failure(error)
            return None
        summary = self.of_finished(stored) if stored.names <= files.keys() else None
        for covered in summary.names if summary else ():
            self._reporter.reads(files[covered])
        return summary

    def of_finished(self, stored: StoredSummary) -> Summary | None:
        """Loads a summary whose log files are all wanted, if it is usable. The reporter isn't told of those files."""
        header, sections = stored.header, self._sections
        counted = self.counted[layout.day_prefix(header.files[0].name)]
        if not self._uses_stored or counted.overlaps(header.chains):
            return None
        if header.read_times is not None and sections & COUNTED:
            first, last = header.read_times
            if last < self._seconds.start or first >= self._seconds.stop:
                sections -= COUNTED
            elif first not in self._seconds or last not in self._seconds:
                return None
        try:
            summary = stored.load(sections, self._rows)
        except UNUSABLE as error:
            self._note_failure(error)
            return None
        counted.update(header.chains)
        return summary

    def _note_failure(self, error: Exception) -> None:
        # Each further summary could take a timeout. The log files show whether the store is down.
        self._uses_stored &= not isinstance(error, SourceFailed)

    def scan(self, file: TrailFile) -> Iterator[Summary]:
        """Summarises a log file from its records, and reports it if it can't be read."""
        self._reporter.reads(file)
        try:
            yield from self.summarise(file, file.parts())
        except DamagedFile as damage:
            self._reporter.cannot_read(file, str(damage))
        except OSError as error:
            self._reporter.cannot_read(file, error.strerror or str(error))

    def summarise(self, file: TrailFile, parts: Iterable[bytes]) -> Iterator[Summary]:
        """Yields one summary of a file's parts, or several if one would be too large. Raises `DamagedFile`."""
        building = self._begin(file)
        for part in parts:
            if building.memory > SCAN_MEMORY_MAX:
                yield self._finish(file, building)
                building = self._begin(file)
            if self._prefilter is None or self._prefilter.search(part) or not is_plain(part):
                add_records(building, part)
        yield self._finish(file, building)

    def _begin(self, file: TrailFile) -> FileSummaryBuilder:
        seconds = self._seconds if self._sections & COUNTED else range(0)
        return FileSummaryBuilder(day_number(file), skipped=self.counted[layout.day_prefix(file.name)], seconds=seconds)

    def _finish(self, file: TrailFile, building: FileSummaryBuilder) -> Summary:
        header, sections = building.lines(base_name(file.name))
        wanted = {section: list(lines) for section, lines in sections.items() if section in self._sections}
        try:
            summary = Summary.of(file.source, folder_of(file.name), header, wanted)
        except DamagedSummary as damage:
            raise DamagedFile(f"it can't be summarised: {damage}") from None
        self.counted[layout.day_prefix(file.name)].update(header.chains)
        return summary


def day_number(file: TrailFile) -> int:
    return int(file.newest.timestamp()) // DAY_S


def add_records(building: FileSummaryBuilder, part: bytes) -> None:
    """Adds the records of a log file, or of one of its parts. Raises `DamagedFile`."""
    try:
        for text in split_records(part):
            building.add(text)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None


def by_folder(files: Iterable[TrailFile]) -> Iterable[list[TrailFile]]:
    """Groups files by source and directory, and so by account, region and day."""
    folders = defaultdict[tuple[Source, str], list[TrailFile]](list)
    for file in files:
        folders[file.source, folder_of(file.name)].append(file)
    return folders.values()


def day_summaries(source: Source, *log_folders: str) -> dict[str, list[str]]:
    """Lists the day summaries for directories of log files, fullest first. Raises OSError."""
    found = defaultdict[str, list[str]](list)
    for name in source.names([Span(layout.summary_folder(folder, layout.OF_DAYS)) for folder in log_folders]):
        if layout.DAY_SUMMARY.fullmatch(base_name(name)):
            found[layout.log_folder_of(name)].insert(0, name)
    return found
