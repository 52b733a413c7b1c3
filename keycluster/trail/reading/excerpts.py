"""Uses summaries to spare a search for records most of its log files.

A file's *excerpt* is JSON that has all of its matching records, and is read in its place. A summary yields one unless
it has only counted a call that may match. The day summary is tried first, and then the file's own.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from keycluster.node.kms.audit.summaries.layout import base_name
from keycluster.trail.reading.days import Day
from keycluster.trail.reading.files import TrailFile
from keycluster.trail.reading.query import Query, matching_records
from keycluster.trail.reading.summaries import Summary, SummaryReader, by_folder
from keycluster.trail.reading.summary_filter import SummaryFilter, prefilter_of

FILES_PER_BATCH: Final = 16
"""The number of file summaries that are fetched together."""
ROWS_MAX: Final = 1_000
EXCERPT_BYTES_MAX: Final = 512 << 10
"""A summary with more matching rows, or more bytes of matching records, yields no excerpts. Most of its files have a
match then, and a search for the newest few mustn't wait for the whole day's."""

Excerpts = dict[TrailFile, bytes | None]
"""A file without a match has empty bytes. A file that must be read has None."""


class UnreadableFiles:
    """A `Reporter` that only collects the reason for each unreadable file."""

    def __init__(self) -> None:
        self.reasons: dict[TrailFile, str] = {}

    def reads(self, file: TrailFile) -> None:
        pass

    def cannot_read(self, file: TrailFile, why: str) -> None:
        self.reasons[file] = why


class ExcerptFinder:
    def __init__(self, queries: Callable[[], Sequence[Query]], *, uses_summaries: bool) -> None:
        """An excerpt has the records that match any of `queries()`. Those may become fewer during a search."""
        self._queries = queries
        self._uses_summaries = uses_summaries

    def of_day(self, day: Day) -> Excerpts:
        """Uses the day's summary. Leaves out the files without a match."""
        filters = self._filters()
        if day.finished is not None and (whole := _reader(filters).of_finished(day.finished)):
            by_name = _excerpts(whole, filters)
            return {whole.file(base_name(name)): by_name.get(name) for name in whole.names if by_name.get(name) != b""}
        found = self._find(day.files, SummaryReader.of_day)
        return {file: found.get(file) for file in day.files if found.get(file) != b""}

    def of_files(self, files: Sequence[TrailFile]) -> Excerpts:
        """Uses their own summaries. Leaves out the files that must be read."""
        return self._find(files, SummaryReader.of_files)

    def _filters(self) -> list[SummaryFilter]:
        return [SummaryFilter.of(query) for query in self._queries()]

    def _find(
        self, files: Sequence[TrailFile], summaries: Callable[[SummaryReader, list[TrailFile]], Iterator[Summary]]
    ) -> Excerpts:
        found: Excerpts = {}
        if files and self._uses_summaries:
            filters = self._filters()
            for folder in by_folder(files):
                for summary in summaries(_reader(filters), folder):
                    by_name = _excerpts(summary, filters)
                    found.update((file, by_name[file.name]) for file in folder if file.name in by_name)
        return found


def _reader(filters: Sequence[SummaryFilter]) -> SummaryReader:
    sections = {section for one in filters for section in one.sections}
    return SummaryReader(sections, UnreadableFiles(), rows=prefilter_of(filters))


def _excerpts(summary: Summary, filters: Sequence[SummaryFilter]) -> dict[str, bytes]:
    """Returns excerpts by their log files' names."""
    covered = summary.header.files
    for one in filters:
        rows_max = ROWS_MAX if len(summary.header.files) > 1 else 1
        begin, end = one.query.period.begin.timestamp(), one.query.period.end.timestamp()
        spans = [(max(row.first, begin), min(row.last, end)) for row in islice(one.rows(summary), rows_max)]
        for first, last in spans if len(spans) < rows_max else [(begin, end)]:
            covered = [file for file in covered if file.newest < first or last < file.oldest]
    names = {summary.folder + file.name for file in covered}
    if not names:
        return {}

    def matches(file: TrailFile, content: bytes) -> list[bytes]:
        found = (record for one in filters for record in matching_records(one.query, file, content))
        return list(dict.fromkeys(record.text for record in found)) if file.name in names else []

    records, size, damaged = defaultdict[str, list[bytes]](list), 0, UnreadableFiles()
    for file, texts in summary.records(matches, damaged):
        size += sum(map(len, texts))
        if size > EXCERPT_BYTES_MAX:
            return {}
        records[file.name] += texts
    if damaged.reasons:
        return {}
    return {name: b'{"Records":[%b]}' % b",".join(records[name]) if records[name] else b"" for name in names}
