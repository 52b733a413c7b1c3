"""A trail's restores. Each one undoes the writes that were made after its backup."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from keycluster.trail.reading.events import Event
from keycluster.trail.reading.files import DATED, Period, Reporter, list_files
from keycluster.trail.reading.query import Query, search
from keycluster.trail.reading.sources import Source

RESPONSE_DELAY: Final = timedelta(milliseconds=100)
"""Assumed delay between a write and its response, for records that have only the time of the response."""


@dataclass(frozen=True, slots=True)
class Restore:
    """One restore of a region."""

    region: str
    time: datetime
    backup_time: datetime
    """The backup contains all writes up to this time."""
    is_assumed: bool = False
    """Whether the record lacked `backup_time`, so that the time of the last backup before the restore is used."""


def restore_of(event: Event, sources: Sequence[Source], reporter: Reporter) -> Restore:
    """Returns the restore that a RestoreRegion record describes. Raises OSError."""
    stated = None if event.response_elements is None else event.response_elements.backup_time
    backup_time = stated or _last_backup(sources, event, reporter)
    return Restore(event.aws_region, event.write_time, backup_time, is_assumed=stated is None)


def _last_backup(sources: Sequence[Source], restore: Event, reporter: Reporter) -> datetime:
    """Returns the time of the last backup before the restore.

    If there is none, the restore was from a node's disk and lost nothing, so its own time is returned.
    """
    question = Query(period=Period(DATED, restore.event_time + timedelta(seconds=1)), operation="CreateBackup")
    for record in search(list_files(sources, period=question.period), question, newest_first=True, reporter=reporter):
        if record.event.aws_region == restore.aws_region and not record.event.error_code:
            return record.time
    return restore.write_time


def known_after(restores: Sequence[Restore], count: int, events: Sequence[Event]) -> list[Event]:
    """Returns the writes among `events` that were in force after the first `count` restores, and before the next."""
    if count < len(restores):
        events = [event for event in events if not is_after(event, restores[count])]
    return history_after(restores[:count], events)


def history_after(restores: Sequence[Restore], events: Sequence[Event]) -> list[Event]:
    """Returns the writes among `events` that none of `restores` undid."""
    if not restores:
        return list(events)
    last = restores[-1]
    earlier = [restore for restore in restores[:-1] if restore.time <= last.backup_time]
    kept = history_after(earlier, [event for event in events if _is_in_backup(event, last)])
    return kept + [event for event in events if is_after(event, last) and not _is_in_backup(event, last)]


def is_after(event: Event, restore: Restore) -> bool:
    """Whether the write happened after the restore. A record without `appliedAt` is accurate only to the second."""
    return event.write_time >= (restore.time if event.chain.applied_at else restore.time.replace(microsecond=0))


def _is_in_backup(event: Event, restore: Restore) -> bool:
    slack = timedelta(0) if event.chain.applied_at and not restore.is_assumed else RESPONSE_DELAY
    time = event.event_time if restore.is_assumed else event.write_time
    return time <= restore.backup_time + slack
