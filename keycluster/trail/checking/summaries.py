"""Finds summaries that contradict the log files which a verification has read. Summaries aren't signed.

A section that is unreadable or has the wrong checksum is no finding, because readers don't use it. They may use any
other, whatever the state of the summary's other sections, so each is compared by itself.

Each summary that covers a file of the verified period is rebuilt. If the period has only part of a day, the file
summaries of the rest are trusted.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Final

import msgspec

from keycluster.node.kms.audit.summaries import layout
from keycluster.node.kms.audit.summaries.builder import FileSummaryBuilder
from keycluster.node.kms.audit.summaries.content import DamagedSummary, Header, Section, checksum, records_lines
from keycluster.node.kms.audit.summaries.layout import base_name, folder_of
from keycluster.trail.checking.report import Finding
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.events import split_records
from keycluster.trail.reading.files import DamagedFile, TrailFile, newest_in
from keycluster.trail.reading.finished_days import FinishedDays
from keycluster.trail.reading.sources import Source, Span
from keycluster.trail.reading.summaries import (
    UNUSABLE,
    StoredSummary,
    Summary,
    add_records,
    by_folder,
    day_number,
    day_summaries,
)
from keycluster.trail.summarising import Silent, merged

CONTRADICTS: Final = (
    "contradicts the records that it summarises, so the summary was forged, or an unsigned log file was changed: "
    "use --no-summaries until it is deleted"
)
MISLISTS: Final = (
    "doesn't list the log files that its day has, so files were added or deleted, or the summary was forged: "
    "use --no-summaries until it is deleted"
)


class SummaryCheck:
    """Checks the summaries of one account in one region."""

    def __init__(self) -> None:
        self._findings: list[Finding] = []
        self._confirmed: dict[TrailFile, bool] = {}
        """The log files that were read, each with whether it has a file summary that agrees with it."""

    def add_log(self, name: str, sources: Sequence[Source], parts: Iterable[bytes]) -> None:
        """Checks the file summaries of a log file, which is in each of `sources`."""
        if (newest := newest_in(name)) is not None:
            for file in (TrailFile(source, name, newest) for source in sources):
                self._confirmed[file] = self._check_file(file, parts)

    def _check_file(self, file: TrailFile, parts: Iterable[bytes]) -> bool:
        if layout.is_small(file.name):  # No reader asks for its summary.
            return False
        name, building = layout.file_summary_name(file.name), FileSummaryBuilder(day_number(file))
        try:
            stored = StoredSummary(file.source, name)
        except UNUSABLE:
            return False
        with suppress(DamagedFile):  # No node stores a summary of a file that it can't summarise.
            for part in parts:
                add_records(building, part)
            if _agrees(stored, *building.finish(base_name(file.name))):
                return True
        self._findings.append(Finding(name, CONTRADICTS))
        return False

    def finish(self) -> list[Finding]:
        """Checks the summaries of every day of which a log file was read, and returns all findings. Raises OSError.

        No reader uses a summary that names a missing file, as one does after the first files of its day have expired,
        unless it is a finished day's.
        """
        for read in by_folder(self._confirmed):
            source, folder = read[0].source, folder_of(read[0].name)
            self._check_finished(source, folder, {file.name for file in read})
            for name, stored in _day_summaries(source, folder):
                if stored.names.issubset(source.names([Span(folder)])):
                    self._check_day(source, name, stored)
        return self._findings

    def _check_finished(self, source: Source, folder: str, read: set[str]) -> None:
        """Checks the names that readers take instead of listing the day.

        A late file may arrive meanwhile. So the files were `read` before the marks, and are listed again after them.
        """
        _, account, _, region, *_ = folder.split("/")
        finished = FinishedDays(source, AccountFiles(source, region, account).oldest_folder)
        if (stored := finished.summary(folder)) and not read <= stored.names <= set(source.names([Span(folder)])):
            self._findings.append(Finding(finished.summary_name(folder) or folder, MISLISTS))

    def _check_day(self, source: Source, name: str, stored: StoredSummary) -> None:
        """Takes the day's files outside the verified period from their file summaries, which other periods verify.

        Skipping such a day instead would let a daily verification of the last 28 hours skip every day.
        """
        files = [TrailFile(source, one, newest) for one in sorted(stored.names) if (newest := newest_in(one))]
        expected = merged(files, Silent(), memory_bytes=math.inf, trusts=lambda file: self._confirmed.get(file, True))
        if not _agrees(stored, *expected.finish()):
            self._findings.append(Finding(name, CONTRADICTS))


def _day_summaries(source: Source, folder: str) -> Iterator[tuple[str, StoredSummary]]:
    with suppress(*UNUSABLE):
        for name in day_summaries(source, folder).get(folder, ()):
            with suppress(*UNUSABLE):
                yield name, StoredSummary(source, name)


def _agrees(stored: StoredSummary, header: Header, sections: Mapping[Section, bytes]) -> bool:
    if (
        msgspec.structs.replace(stored.header, sections={}) != header
        or stored.header.sections.keys() != sections.keys()
    ):
        return False
    for section, content in sections.items():
        if stored.header.sections[section].sha256 == checksum(content):
            continue
        try:
            found = stored.content(section)
        except UNUSABLE:
            continue
        try:
            if _fingerprint(stored.decode({section: found})) != _fingerprint(stored.decode({section: content})):
                return False
        except DamagedSummary, DamagedFile:
            # No node writes such a section, but a search may use it: one for a key decodes only that key's rows.
            return False
    return True


def _fingerprint(summary: Summary) -> object:
    """Returns a value that depends on the summary's content, but not on its compression or on the order of merging."""
    reads, encode = summary.reads, msgspec.json.Encoder(order="deterministic").encode
    columns = (reads.kind, reads.caller, reads.target, reads.place, reads.number, reads.calls, reads.first, reads.last)
    rows = (
        # Without the last call's file: a redelivered record is in two.
        (reads.kinds[kind], reads.callers[caller], reads.targets[target], reads.places[place][0], values)
        for kind, caller, target, place, *values in zip(*columns, strict=True)
    )
    minutes = ((kind, sorted(calls.items())) for kind, calls in summary.minutes)
    kept = defaultdict[str, bytes](bytes)
    for content in summary.kept.values():
        for file, line in records_lines(content):
            for record in split_records(line):
                kept[file] = sha256(kept[file] + bytes(record)).digest()
    return sorted(sha256(encode(row)).digest() for row in rows), sorted(map(encode, minutes)), kept
