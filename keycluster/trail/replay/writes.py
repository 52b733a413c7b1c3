"""Reads a period's successful writes from the audit trail, and marks those whose log file has a verified signature."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.schema.region.clock import follows_restore
from keycluster.trail.checking.coverage import Coverage
from keycluster.trail.reading.catalogue import EVENT_NAMES, WRITES
from keycluster.trail.reading.events import Event, decode_events, split_records
from keycluster.trail.reading.files import (
    ALWAYS,
    DATED,
    DamagedFile,
    Period,
    Reporter,
    TrailFile,
    list_files,
    read_each,
)
from keycluster.trail.reading.query import Query, search
from keycluster.trail.reading.sources import Source


class _Details(Struct, rename="camel", frozen=True):
    request_parameters: dict[str, Any] | None = None
    response_elements: dict[str, Any] | None = None
    user_agent: str = ""
    tls_details: dict[str, Any] | None = None


_DETAILS = msgspec.json.Decoder(_Details)

OWN_ERA: Final = 2**62
"""The value of `Moment.era` for the restored region's own writes, which sorts them last whatever their dates."""
ERA_ROUNDING_S: Final = 2


class Moment(NamedTuple):
    """The position of an audited write in time.

    Audit records don't always prove which of two writes came first. Sorting gives the probable order, whereas
    `is_after` is true only if the order is certain.
    """

    era: int
    """The period of the region's clock in which the write was made, counted from the backup's.

    A new era begins when cluster time is set back, so writes are ordered by era first.
    """
    time: datetime
    writer: str
    """Identifies the series of audit records, from one process, in which `number` is this record's position.

    Empty if `number` doesn't reflect the order of writes.
    """
    number: int
    is_exact: bool
    """Whether `time` comes from the Raft log. Otherwise it is the response's time, to the second."""
    is_foreign: bool = False
    """Whether the audit record proves, by its era number, that the restored region didn't make this write."""
    timeline: int = 0
    """The number of other restores that happened between the backup and this write."""
    is_era_ahead: bool = False
    """Whether the write's clock period (era) claims to have begun after the present restore."""

    def may_precede(self, earlier: Moment) -> bool:
        """Whether this audited write may really have happened before the write `earlier`, despite sorting after it.

        That is possible if a region kept running after a copy of it was restored from a backup. All of the copy's
        writes sort after the original's, even though the two ran at the same time.
        """
        return self.timeline != earlier.timeline and (self.time <= earlier.time or self.is_era_ahead)

    def is_after(self, other: Moment) -> bool:
        if self.era != other.era:
            return self.era > other.era
        mine, theirs = self.time, other.time
        if not (self.is_exact and other.is_exact):
            mine, theirs = mine.replace(microsecond=0), theirs.replace(microsecond=0)
        if mine != theirs:
            return mine > theirs
        return bool(self.writer) and self.writer == other.writer and self.number > other.number

    def is_from(self, restore_time: datetime) -> bool:
        """Whether this audited write may come from the restored region, rather than from the original one.

        Both regions can write to the same audit trail. If the record doesn't show which of them wrote it, the result is
        true if its timestamp is `restore_time` or later.
        """
        # Records in the format of release 0.3.0 or earlier have no era, so only their time can be used.
        return self.era == OWN_ERA or (self.era == 0 and not self.is_foreign and self.time >= restore_time)


@dataclass(frozen=True, slots=True)
class WriteRecord:
    """The audit record of a successful write."""

    event: Event
    parameters: dict[str, Any]
    response: dict[str, Any]
    moment: Moment
    is_signed: bool


def read_writes(
    files: Sequence[TrailFile],
    coverage: Coverage,
    *,
    since: datetime,
    reporter: Reporter,
    era: int = 0,
    restored_era: int = 0,
) -> Iterator[WriteRecord]:
    """Yields the audit records of successful writes from the time `since` on. One write may have several records.

    `coverage` is the result of checking the audit trail's signatures. A file is read only if it is in
    `coverage.verified` or `coverage.unsigned`.

    Timestamps alone can't order the records, because a restore or a clock correction can set the region's time back.
    Each of those events therefore gives the region a new *era* number. Pass the backup's number as `era`, and the
    restored region's as `restored_era`.
    """
    unsigned = set(coverage.unsigned)

    def decode(file: TrailFile, content: bytes) -> list[WriteRecord]:
        is_signed = file.name in coverage.verified
        if is_signed and sha256(content).hexdigest() != coverage.verified[file.name]:
            raise DamagedFile("it isn't the file that was signed")
        events = zip(decode_events(content), split_records(content), strict=True)
        return [_record(event, bytes(text), is_signed=is_signed) for event, text in events if _is_write(event, since)]

    wanted = [file for file in files if file.name in coverage.verified or file.name in unsigned]
    records = [record for _, records in read_each(wanted, decode, reporter) for record in records]
    return _in_eras(records, era, restored_era)


def _in_eras(records: Sequence[WriteRecord], backup_era: int, restored_era: int) -> Iterator[WriteRecord]:
    """Yields the audit records with their sort key, `moment`, adjusted for restores and clock corrections.

    Either event can set the region's time back, and so begins a new numbered period, an *era*. Records sort by era
    first, and then by timestamp. The records that the restored region wrote itself, in `restored_era`, sort last.
    """
    eras = {record.event.chain.era for record in records} - {restored_era}
    restores = sorted(era for era in eras if era > backup_era and follows_restore(era))
    has_own_era = restored_era > backup_era
    for record in records:
        event, moment = record.event, record.moment
        if has_own_era and event.chain.era == restored_era:
            moment = moment._replace(era=OWN_ERA)
        elif moment.is_exact:
            era = event.chain.era
            is_late = moment.time.timestamp() > restored_era + ERA_ROUNDING_S and event.operation != "RestoreRegion"
            moment = moment._replace(
                era=era - backup_era,
                is_foreign=has_own_era and is_late,
                timeline=bisect_right(restores, era),
                is_era_ahead=has_own_era and era > restored_era,
            )
        yield replace(record, moment=moment)


def earliest_date(sources: Sequence[Source], *, region: str, era: int, time: datetime, reporter: Reporter) -> datetime:
    """Returns the timestamp from which to read the audit trail, to find all writes that were made after `time`.

    Normally the result is `time` itself. But if the region's clock was later set back, say from 12:00 to 9:00, a write
    made after 11:00 can be stamped 9:30. So for a `time` of 11:00 the result is 9:00.

    Each clock correction starts a new numbered period. `era` is the period that contains `time`, and corrections from
    earlier periods are ignored.
    """
    while True:
        query = Query(period=Period(time.replace(microsecond=0), ALWAYS.end), operation="CorrectTime")
        files = list_files(sources, account=REGION_ACCOUNT, period=query.period)
        events = (found.event for found in search(files, query, newest_first=False, reporter=reporter))
        later = (event.response_elements for event in events if event.aws_region == region and event.chain.era >= era)
        earliest = min((one.corrected_time for one in later if one and one.corrected_time), default=time)
        if not DATED < earliest < time:
            return time
        time = earliest


def _is_write(event: Event, since: datetime) -> bool:
    """Whether the event is a write that took effect at or after `since`. Unknown operations count as writes."""
    operation, asked = event.operation, event.request_parameters
    if event.error_code or (operation not in WRITES and operation in EVENT_NAMES):
        return False
    is_dry_run = asked is not None and bool(asked.dry_run)
    is_copy = event.is_copy or event.is_regions_copy
    return event.write_time >= since and not (is_copy or event.chain.repeat_of or is_dry_run)


def _record(event: Event, text: bytes, *, is_signed: bool) -> WriteRecord:
    try:
        details = _DETAILS.decode(text)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise DamagedFile(f"it isn't a file of the trail: {error}") from None
    chain = event.chain
    # If the node that responded is lost, the leader records the write later, without connection details.
    is_in_order = bool(details.user_agent or details.tls_details)
    writer = f"{chain.incarnation}/{event.recipient_account_id}" if is_in_order else ""
    is_exact = chain.applied_at is not None
    moment = Moment(0, event.write_time, writer, chain.number, is_exact)
    return WriteRecord(event, details.request_parameters or {}, details.response_elements or {}, moment, is_signed)
