"""Runs a `LookupEvents` request for `keycluster audit query`: on the trail's files, or at a node."""

import argparse
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import chain, groupby, islice
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed, reason
from keycluster.cli.common.progress import file_progress
from keycluster.cli.common.trail_files import MISTAKEN, listing, open_sources, readings
from keycluster.client.trail_search import SearchResult, search_trail
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.wire.trail import CallerEvents, LookupEventsRequest, LookupEventsResponse, TrailEvent
from keycluster.node.audit.gaps import omissions_for
from keycluster.node.audit_tools.lookup.account_files import AccountFiles
from keycluster.node.audit_tools.lookup.link_index import LinkIndex
from keycluster.node.audit_tools.reading.callers import CallerGroup, add_to_group, add_to_role
from keycluster.node.audit_tools.reading.counted import CountedCalls
from keycluster.node.audit_tools.reading.excerpts import ExcerptFinder
from keycluster.node.audit_tools.reading.files import ALWAYS, Period, Reporter, TrailFile, list_files
from keycluster.node.audit_tools.reading.filters import NeverMatches, check_key_name, short_name
from keycluster.node.audit_tools.reading.links import ExtendedQuery, Links, follows_sessions, needs_links
from keycluster.node.audit_tools.reading.query import MatchedRecord, Query, search
from keycluster.node.audit_tools.reading.recorded_gaps import recorded_gaps
from keycluster.node.audit_tools.reading.requests import asks_for_custody, describe, query_of
from keycluster.node.audit_tools.reading.sources import RECORDS, ROOT, spans_of
from keycluster.node.audit_tools.reading.summaries import SummaryReader, by_folder
from keycluster.node.audit_tools.reading.totals import Totals, summaries_suffice
from keycluster.node.audit_tools.reading.untraced import UntracedCalls

if TYPE_CHECKING:
    from keycluster import KeyClient
    from keycluster.node.audit_tools.reading.sources import Source

PrintRecord = Callable[[bytes], object]


class Outcome(NamedTuple):
    result: SearchResult
    has_more: bool
    """Whether the limit has cut the events short."""
    unreadable: dict[str, str]
    """The reason for each unreadable file, by location."""
    completeness: str
    """Says up to when the search is complete."""


def search_files(
    options: argparse.Namespace, request: LookupEventsRequest, limit: int | None, print_record: PrintRecord | None
) -> Outcome:
    """With `print_record`, records are passed to it as they are found, and aren't returned."""
    result, has_more, unreadable = SearchResult(), False, dict[str, str]()
    uses_summaries = not request.no_summaries
    with open_sources(options.places) as sources:
        accounts = _accounts_in(sources)
        extended = _extended(sources, query_of(request), unreadable, accounts, uses_summaries=uses_summaries)
        query = extended.query
        with listing() as listed:
            days = list_files(sources, period=_whole_days(query.period), listed=listed)
            later = Period(query.period.begin, ALWAYS.end)
            regions_own = list_files(sources, account=REGION_ACCOUNT, period=later)
        files = [file for file in days if file.may_have(query.period)]
        with readings(len(regions_own)) as reading:
            gaps = omissions_for(request, recorded_gaps(regions_own, reading, uses_summaries=uses_summaries))
        unreadable |= reading.unreadable
        start = None if request.start_time is None else _later_start(sources, days, query.period.begin)
        counted, untraced = CountedCalls(query), UntracedCalls(query)

        def note_omissions(file: TrailFile, content: bytes) -> None:
            counted.add_file(file, content)
            untraced.add_file(file, content)

        finder = ExcerptFinder(lambda: (query, *counted.queries, *untraced.queries), uses_summaries=uses_summaries)
        with readings(len(days), prints=print_record is not None and not request.group_by_caller) as reading:
            found = search(
                days,
                query,
                newest_first=not options.oldest_first,
                reporter=reading,
                on_content=note_omissions,
                read=finder.read_parts,
            )
            first = [] if request.group_by_caller else list(islice(found, 1))
            if request.group_by_role and uses_summaries and summaries_suffice(query):
                result.callers = _from_summaries(days, query, Totals(query, counted, untraced), reading)
            elif request.group_by_caller:
                result.callers = _grouped(found, by_role=bool(request.group_by_role))
            elif print_record is not None:
                for record in islice(chain(first, found), limit):
                    print_record(record.text)
            else:
                result.events = [_described(record, query) for record in islice(chain(first, found), limit)]
                has_more = next(found, None) is not None
    has_matched = bool(first or result.callers)
    if not has_matched and query.key:  # Only now: a rejected call's record may have any string as its key.
        _check_key(query.key)
    if files:
        extended.is_caller_known |= has_matched
        extended.check_reach(accounts={file.account for file in files}, regions={file.region for file in files})
    if query.custody and REGION_ACCOUNT not in accounts:
        extended.omissions.append(f"The region's own trail, of account {REGION_ACCOUNT}, isn't among these files.")
    omissions = (*extended.omissions, *untraced.omissions, *counted.omissions, *gaps)
    result.last = LookupEventsResponse(events=(), notes=tuple(extended.notes), omissions=omissions, trail_start=start)
    return Outcome(result, has_more, unreadable | reading.unreadable, _completeness(files, accounts))


def _whole_days(period: Period) -> Period:
    """Widens a period, because a day summary is used only if all of its files are listed."""
    end = period.end.replace(hour=23, minute=59, second=59, microsecond=999_999)
    return Period(
        period.begin.replace(hour=0, minute=0, second=0, microsecond=0),
        min(end, ALWAYS.end - datetime.resolution) + datetime.resolution,
    )


def _completeness(files: Sequence[TrailFile], accounts: set[str]) -> str:
    """An idle node leaves no files, just like one that can't deliver, so files can't prove that they are complete."""
    end = f"The searched files end at {files[-1].newest:%Y-%m-%d %H:%M} UTC" if files else "No file covers this period"
    gaps = "" if REGION_ACCOUNT in accounts else f", and gaps, which the trail of account {REGION_ACCOUNT} records"
    return f"{end}. Not checked: whether every node's records are here{gaps}. A search without files checks that."


def _accounts_in(sources: "Sequence[Source]") -> set[str]:
    with listing():
        return {folder.split("/")[-2] for source in sources for folder in source.folders([ROOT])}


def _later_start(sources: "Sequence[Source]", in_period: Sequence[TrailFile], begin: datetime) -> float | None:
    """Returns the start of the trail's first day, if that is after `begin`."""
    if any(file.newest.date() <= begin.date() for file in in_period):
        return None
    with listing():
        start = min(filter(None, (trail.start() for trail in _trails_in(sources))), default=begin)
    return start.timestamp() if begin < start else None


def _trails_in(sources: "Sequence[Source]") -> Iterator[AccountFiles]:
    """Yields the files of each source, account and region. Raises OSError."""
    for source in sources:
        for span in spans_of(source, RECORDS):
            _, account, _, region, _ = span.prefix.split("/")
            yield AccountFiles(source, region, account)


def _extended(
    sources: "Sequence[Source]", query: Query, unreadable: dict[str, str], accounts: set[str], *, uses_summaries: bool
) -> ExtendedQuery:
    # A session's origin doesn't name another account's role, but that account's trail has the link.
    may_cross = "role/" in query.caller.lower() and not query.own_calls_only and len(accounts - {REGION_ACCOUNT}) > 1
    if not needs_links(query) and not may_cross:
        return ExtendedQuery(query)
    links, steps = Links(with_sessions=may_cross or follows_sessions(query)), 0
    try:
        trails = list(_trails_in(sources))
        with file_progress("finding aliases, sessions and renames", None, prints=False) as show:
            for trail in trails:
                index = LinkIndex(links, uses_summaries=uses_summaries, skips_failures=True)
                for _ in index.refresh(trail, asked_at=0, now=0):
                    show(steps := steps + 1)
                unreadable.update((file.place, why) for file, why in index.unreadable.reasons.items())
    except OSError as error:
        raise CommandFailed(reason(error), status=MISTAKEN) from None
    return links.extend(query, accounts={trail.account for trail in trails})


def _from_summaries(days: Sequence[TrailFile], query: Query, totals: Totals, reporter: Reporter) -> list[CallerEvents]:
    reader = SummaryReader(totals.sections, reporter, period=query.period)
    for _, day in groupby(days, lambda file: file.newest.date()):
        left: list[TrailFile] = []
        for folder in by_folder(day):
            covered = set[str]()
            for summary in reader.of_day(folder):
                totals.add(summary, reporter)
                covered.update(summary.names)
            left += (file for file in folder if file.name not in covered and file.may_have(query.period))
        for summary in reader.read(left):
            totals.add(summary, reporter)
    return [group.described() for group in totals.groups.values()]


def _grouped(records: Iterable[MatchedRecord], *, by_role: bool) -> list[CallerEvents]:
    groups: dict[str, CallerGroup] = {}
    for time, event, text in records:
        second = int(time.timestamp())
        if by_role:
            add_to_role(groups, event, second, second)
        else:
            add_to_group(groups, event, second, text)
    return [group.described() for group in groups.values()]


def _described(record: MatchedRecord, query: Query) -> TrailEvent:
    event = describe(record.event, int(record.time.timestamp()), record.text)
    return replace(event, alias=short_name(query.key)) if event.key in query.keys and not event.alias else event


def _check_key(name: str) -> None:
    try:
        check_key_name(name)
    except NeverMatches as error:
        raise CommandFailed(f"--key: {error}", status=MISTAKEN) from None


def search_region(
    options: argparse.Namespace, request: LookupEventsRequest, limit: int | None, print_record: PrintRecord | None
) -> Outcome:
    """Like `search_files`. A node returns the newest events first, so --oldest-first has to fetch them all."""
    if request.key:
        _check_key(request.key)
    kept = None if limit is None else limit + (print_record is None)  # One more shows that there are more.
    events = deque[TrailEvent](maxlen=kept)
    end = min(request.end_time or math.inf, datetime.now(UTC).timestamp())
    hours = None if request.start_time is None else max(1, int(end - request.start_time) // 3_600)
    prints = print_record is not None and not request.group_by_caller

    async def act(client: "KeyClient") -> SearchResult:
        with file_progress("hours searched", hours, prints=prints) as show:

            def take(result: SearchResult) -> None:
                for event in result.events:
                    if print_record is None or options.oldest_first:
                        events.append(event)
                    else:
                        print_record(event.cloud_trail_event.encode())
                result.events.clear()
                if result.last.searched_until is not None:
                    show(max(0, int(end - result.last.searched_until) // 3_600))

            count = math.inf if kept is None or options.oldest_first else kept
            return await search_trail(lambda _node: client, request, count=count, on_page=take)

    result = with_client(options, act)
    if (node := result.node_without_custody) and asks_for_custody(request):
        text = f"Node {node} runs an older release. Custody changes by the region or by other accounts are missing."
        result.last = replace(result.last, omissions=(*result.last.omissions, text))
    result.events = list(islice(reversed(events) if options.oldest_first else events, limit))
    if print_record is not None:
        for event in result.events:
            print_record(event.cloud_trail_event.encode())
    return Outcome(result, len(events) > len(result.events), {}, result.completeness)
