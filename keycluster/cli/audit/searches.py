"""Runs a `LookupEvents` request for `keycluster audit query`: on the trail's files, or at a node."""

import argparse
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from keycluster.cli.common.connection import with_client
from keycluster.cli.common.output import CommandFailed
from keycluster.cli.common.progress import file_progress
from keycluster.cli.common.trail_files import MISTAKEN, listing, open_sources, readings
from keycluster.client.trail_search import SearchResult, search_trail
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.cluster.wire.trail import LookupEventsRequest, LookupEventsResponse, TrailEvent
from keycluster.node.audit.gaps import omissions_for
from keycluster.node.audit_tools.reading.callers import CallerGroup, add_to_group
from keycluster.node.audit_tools.reading.counted import CountedCalls
from keycluster.node.audit_tools.reading.files import ALWAYS, DATED, Period, TrailFile, list_files
from keycluster.node.audit_tools.reading.filters import NeverMatches, check_key_name, short_name
from keycluster.node.audit_tools.reading.links import ExtendedQuery, Links, needs_links
from keycluster.node.audit_tools.reading.query import MatchedRecord, Query, search
from keycluster.node.audit_tools.reading.recorded_gaps import recorded_gaps
from keycluster.node.audit_tools.reading.requests import asks_for_custody, describe, query_of
from keycluster.node.audit_tools.reading.sources import ROOT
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
    with open_sources(options.places) as sources:
        accounts = _accounts_in(sources)
        extended = _extended(sources, query_of(request), unreadable, accounts)
        query = extended.query
        with listing() as listed:
            files = list_files(sources, period=query.period, listed=listed)
            regions_own = list_files(sources, account=REGION_ACCOUNT, period=Period(query.period.begin, ALWAYS.end))
        with readings(len(regions_own)) as reading:
            gaps = omissions_for(request, recorded_gaps(regions_own, reading))
        unreadable |= reading.unreadable
        start = None if request.start_time is None else _later_start(sources, files, query.period.begin)
        counted, untraced = CountedCalls(query), UntracedCalls(query)

        def note_omissions(file: TrailFile, content: bytes) -> None:
            counted.add_file(file, content)
            untraced.add_file(file, content)

        with readings(len(files), prints=print_record is not None) as reading:
            found = search(
                files, query, newest_first=not options.oldest_first, reporter=reading, on_content=note_omissions
            )
            first = list(islice(found, 1))
            if not first and query.key:  # Only now: a rejected call's record may have any string as its key.
                _check_key(query.key)
            if request.group_by_caller:
                result.callers = [group.described() for group in _grouped(chain(first, found))]
            elif print_record is not None:
                for record in islice(chain(first, found), limit):
                    print_record(record.text)
            else:
                result.events = [_described(record, query) for record in islice(chain(first, found), limit)]
                has_more = next(found, None) is not None
    if files:
        extended.is_caller_known |= bool(first)
        extended.check_reach(accounts={file.account for file in files}, regions={file.region for file in files})
    if query.custody and REGION_ACCOUNT not in accounts:
        extended.omissions.append(f"The region's own trail, of account {REGION_ACCOUNT}, isn't among these files.")
    omissions = (*extended.omissions, *untraced.omissions, *counted.omissions, *gaps)
    result.last = LookupEventsResponse(events=(), notes=tuple(extended.notes), omissions=omissions, trail_start=start)
    return Outcome(result, has_more, unreadable | reading.unreadable, _completeness(files, accounts))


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
    with listing() as listed:
        oldest = min(
            (file.newest for file in list_files(sources, listed=listed) if file.newest >= DATED), default=begin
        )
    start = oldest.replace(hour=0, minute=0, second=0, microsecond=0)
    return start.timestamp() if begin < start else None


def _extended(
    sources: "Sequence[Source]", query: Query, unreadable: dict[str, str], accounts: set[str]
) -> ExtendedQuery:
    # A session's origin doesn't name another account's role, but that account's trail has the link.
    may_cross = "role/" in query.caller.lower() and not query.own_calls_only and len(accounts - {REGION_ACCOUNT}) > 1
    if not needs_links(query) and not may_cross:
        return ExtendedQuery(query)
    with listing() as listed:
        files = list_files(sources, listed=listed)
    links = Links()
    with readings(len(files)) as reading:
        links.read(files, reading)
    unreadable |= reading.unreadable
    return links.extend(query, accounts={file.account for file in files})


def _grouped(records: Iterable[MatchedRecord]) -> Iterable[CallerGroup]:
    groups: dict[str, CallerGroup] = {}
    for record in records:
        add_to_group(groups, record.event, int(record.time.timestamp()), record.text)
    return groups.values()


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

    async def act(client: "KeyClient") -> SearchResult:
        with file_progress("searching", None, prints=print_record is not None) as show:

            def take(result: SearchResult) -> None:
                for event in result.events:
                    if print_record is None or options.oldest_first:
                        events.append(event)
                    else:
                        print_record(event.cloud_trail_event.encode())
                result.events.clear()
                show(len(events))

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
