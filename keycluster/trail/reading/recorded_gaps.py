"""Finds the gaps that a trail itself records: lost nodes, restores, removed files and absent nodes' directories."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime
from functools import partial
from typing import Final

import msgspec

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.node.kms.audit.gaps import RESTORE, Gap, absent_node, lost_node, removed_files, restore
from keycluster.node.kms.audit.node_lists import NODE_LISTS, ListedNode, decode_node_list
from keycluster.node.kms.audit.region_marks import REGION_MARKS
from keycluster.node.kms.audit.removals import FOR_AGE, MINUTE_FORMAT, NOTES_BYTES_MAX, REMOVED, Removal
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.events import Event
from keycluster.trail.reading.excerpts import UnreadableFiles
from keycluster.trail.reading.files import ALWAYS, DATED, FILE_SPAN, Period, Reporter
from keycluster.trail.reading.query import Query
from keycluster.trail.reading.restores import Restore, restore_of
from keycluster.trail.reading.search import TrailSearch
from keycluster.trail.reading.sources import Source, Span
from keycluster.trail.reading.trail_days import TrailDays, trails_in

_INCIDENTS: Final = Query(operation="AuditTrailGap RestoreRegion", succeeded=True)

GAPS_UNKNOWN_TEXT: Final = (
    f"Restores and lost nodes can't be seen: the trail of account {REGION_ACCOUNT} records them, and isn't among these "
    "files. Add it, or ask the region."
)


class Incidents:
    """The restores and lost nodes in the region's own trail. Many accounts' bills share it, and read each day once.

    All methods may raise OSError. Every call tells its `reporter` of the unreadable files of its days.
    """

    def __init__(self, sources: Sequence[Source], *, uses_summaries: bool) -> None:
        self.uses_summaries = uses_summaries
        self._sources = sources
        self._trails: dict[str, TrailDays] = {}
        self._events: dict[tuple[str, date], list[Event]] = {}
        self._restores: dict[tuple[str, datetime], Restore] = {}
        self._unreadable = UnreadableFiles()

    def days(self, region: str) -> set[date]:
        return self._trail(region).days

    def gaps(self, region: str, since: datetime, reporter: Reporter) -> list[Gap]:
        """A gap is recorded after it has ended, so this reads up to the present."""
        events = self._read(region, [day for day in sorted(self.days(region)) if day >= since.date()], reporter)
        return list(dict.fromkeys(filter(None, map(_gap_of, events))))

    def restores(self, region: str, days: Sequence[date], reporter: Reporter) -> Iterator[Restore]:
        for event in self._read(region, days, reporter):
            if event.event_name == "RestoreRegion":
                if (name := (region, event.write_time)) not in self._restores:
                    self._restores[name] = restore_of(event, self._sources, reporter)
                yield self._restores[name]

    def _trail(self, region: str) -> TrailDays:
        if region not in self._trails:
            own = partial(AccountFiles, region=region, account=REGION_ACCOUNT, uses_summaries=self.uses_summaries)
            self._trails[region] = TrailDays([own(source) for source in self._sources], Period(DATED, ALWAYS.end))
        return self._trails[region]

    def _read(self, region: str, days: Sequence[date], reporter: Reporter) -> list[Event]:
        found = {day: list[Event]() for day in days if (region, day) not in self._events}
        if found:
            search = TrailSearch(_INCIDENTS, self._unreadable, uses_summaries=self.uses_summaries)
            for file, parts in search.by_file(self._trail(region).each(list(found)), newest_first=False):
                of_day = found.get(file.newest.date(), next(iter(found.values())))  # A file may be misplaced.
                of_day += (record.event for records in parts for record in records)
            self._events.update(((region, day), events) for day, events in found.items())
        for file, why in self._unreadable.reasons.items():
            if file.region == region and file.newest.date() in days:
                reporter.cannot_read(file, why)
        return [event for day in days for event in self._events[region, day]]


def _gap_of(event: Event) -> Gap | None:
    if event.event_name != "AuditTrailGap":
        return restore(int(event.event_time.timestamp()))
    if (gap := event.response_elements) is None:
        return None
    since = int(gap.delivered_until.timestamp()) if gap.delivered_until else 0
    return lost_node(gap.node_id or "", since, int((gap.removed_at or event.event_time).timestamp()))


def regions_with_own_trail(sources: Sequence[Source]) -> set[str]:
    """Returns the regions whose own trail is among the files, even if it has no records. Raises OSError."""
    marked = {folder.split("/")[-2] for source in sources for folder in source.folders([REGION_MARKS])}
    return marked | {trail.region for trail in trails_in(sources, account=REGION_ACCOUNT)}


def unexpired(gaps: Iterable[Gap], files: AccountFiles) -> list[Gap]:
    """Drops the restores and lost nodes whose day has expired from the store. Raises OSError.

    The account's first file doesn't prove that, because the lost records may have been its first. The region's own
    trail does: it recorded the loss, in a file that is dated up to `FILE_SPAN` later.

    Other gaps stay, because they can be the reason why a trail starts late: files were removed early, or are elsewhere.
    """
    gaps = list(gaps)
    losses = {gap for gap in gaps if gap.cause.startswith((RESTORE, "lost "))}
    trails = files, AccountFiles(files.source, files.region, REGION_ACCOUNT)
    starts = [(start - FILE_SPAN).timestamp() for trail in trails if (start := trail.start())] if losses else []
    first = min(starts, default=0)
    return [gap for gap in gaps if gap not in losses or gap.last >= first]


def removal_gaps(
    sources: Sequence[Source], accounts: Collection[str], region: str = "", *, only_early: bool = False
) -> list[Gap]:
    """Returns the period from which retention has removed any of these accounts' files. Raises OSError.

    The notes aren't verified, because a forged one can only make a result fail. Old notes are dropped, so the period
    has no start.
    """
    minutes = set[str]()
    for _, _, content in _nodes_files(sources, f"{REMOVED}/", ".jsonl", region):
        for line in content.splitlines():
            with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                note = msgspec.json.decode(line, type=Removal)
                if (not note.account or note.account in accounts) and not (only_early and note.reason == FOR_AGE):
                    # A file that fast clocks have dated in the future says nothing about the calls until then.
                    minutes.add(min(note.last, note.time.replace("-", "").replace(":", "")[: len(note.last)]))
    for minute in sorted(minutes, reverse=True):
        with suppress(ValueError):
            return [removed_files(int(datetime.strptime(minute, MINUTE_FORMAT).replace(tzinfo=UTC).timestamp()) + 59)]
    return []


def absent_nodes(sources: Sequence[Source], region: str = "") -> list[Gap]:
    """Returns a gap for each node that a node list names, and whose own list is absent. Raises OSError."""
    present, named = set[tuple[str, str]](), dict[tuple[str, str], ListedNode]()
    for its_region, writer, content in _nodes_files(sources, NODE_LISTS, ".json", region):
        present.add((its_region, writer))
        for node, listed in decode_node_list(content).items():
            # A node that was removed earlier never learnt of this one's removal.
            if listed.removed is not None or (its_region, node) not in named:
                named[its_region, node] = listed
    absent = sorted(named.keys() - present)
    return [absent_node(name[1], named[name].admitted, named[name].removed) for name in absent]


def _nodes_files(sources: Sequence[Source], folder: str, suffix: str, region: str) -> Iterator[tuple[str, str, bytes]]:
    """Yields the region, node and content of each file `REGION_NODE` in this directory."""
    for source in sources:
        for name in list(source.names([Span(folder)])):
            its_region, _, node = name.removeprefix(folder).removesuffix(suffix).partition("_")
            if name.endswith(suffix) and region in ("", its_region):
                yield its_region, node, source.read(name, NOTES_BYTES_MAX)
