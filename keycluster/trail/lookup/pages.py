"""Answers `LookupEvents` with a slice of the search's stream (`reading/search.py`), newest first, with bounded work.

A page ends when it is full or its time is up. The process keeps the streams of the last few searches, so the next page
usually just continues one. Otherwise it starts a stream at the `Cursor`.
If the filters need links (`reading/links.py`), the first pages are empty until the node has found them.
"""

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from keycluster.cluster.schema.operations import CUSTODY_EVENTS
from keycluster.cluster.wire.trail import LookupEventsResponse
from keycluster.node.kms.audit.gaps import Gap, omissions_for
from keycluster.node.kms.audit.lookup_messages import Search, SearchPage
from keycluster.trail.lookup.link_index import LinkIndexes
from keycluster.trail.lookup.paging import Cursor, Effort
from keycluster.trail.lookup.streams import EventPages, Pages, Remainder
from keycluster.trail.lookup.total_pages import TotalPages
from keycluster.trail.reading.account_files import AccountFiles
from keycluster.trail.reading.excerpts import UnreadableFiles
from keycluster.trail.reading.filters import CallerFilter, caller_named, check_key_name, operations_named
from keycluster.trail.reading.links import ExtendedQuery, SessionLinks, follows_names, session_links
from keycluster.trail.reading.query import Query, QueryFilter
from keycluster.trail.reading.reach import Reach
from keycluster.trail.reading.recorded_gaps import absent_nodes, removal_gaps, unexpired
from keycluster.trail.reading.requests import asks_for_custody, moment_of, query_of
from keycluster.trail.reading.search import TrailSearch
from keycluster.trail.reading.search_warnings import Kind, omission, with_warnings
from keycluster.trail.reading.shared_calls import AllTenants, SharedCalls
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.totals import Totals

STREAMS_MAX: Final = 4
STREAM_BYTES_MAX: Final = 96 << 20
"""The memory for a stream's sorted records. If files have more, the stream reads them again for the rest."""
MATCH_BYTES: Final = 200
"""The memory that a stream may take to recognise a record's duplicates."""
ALIAS_KEYS_MAX: Final = 1_000
"""More keys wouldn't fit into a frame beside a page's records."""
LINK_PAGES_MAX: Final = 300
"""The pages that a search spends on finding links, about two minutes. Then it continues with the links that it has."""
LINKS_UNFINISHED_TEXT: Final = (
    "Older sessions, alias changes and renames may be missing: the node hasn't read the whole trail yet. Search again."
)
SCOPED_TEXT: Final = (
    "Only successful custody changes were searched: this access key's scope doesn't allow reading an account's trail."
)


class _Stream(NamedTuple):
    extended: ExtendedQuery
    search: TrailSearch
    unreadable: UnreadableFiles
    pages: Pages


@dataclass(frozen=True, slots=True)
class Caches:
    links: LinkIndexes = field(default_factory=LinkIndexes)
    streams_max: int = STREAMS_MAX
    stream_bytes_max: int = STREAM_BYTES_MAX
    streams: dict[object, _Stream] = field(default_factory=dict)
    """The unfinished searches' streams by `_name_of`, least recently used first."""


def search_page(files: AccountFiles, caches: Caches, search: Search, *, seconds: float) -> SearchPage:
    """Returns the page after the search's cursor. Raises `NeverMatches`, `TrailChanged`, OSError and `SourceFailed`."""
    request, effort = search.request, Effort(time.monotonic() + seconds)
    first = Cursor(asked_at=search.now, slowest=search.completeness.slowest)
    cursor = msgspec.json.decode(search.cursor, type=Cursor) if search.cursor else first
    query = query_of(request)
    if query.key:
        check_key_name(query.key)
    try:
        stream = caches.streams.pop(_name_of(search), None)
        if stream is None and (stream := _start(files, caches, search, cursor, effort)) is None:
            until = min(search.now, cursor.returned[0], QueryFilter(query).last)
            waiting = msgspec.json.encode(replace(cursor, link_pages=cursor.link_pages + 1))
            return SearchPage(LookupEventsResponse(events=(), searched_until=float(until)), waiting.decode())
        response, advanced = stream.pages.next_page(request.max_results or 1, effort)
        cursor = replace(advanced, has_matched=cursor.has_matched or _has_matches(response))
        position = "" if response.searched_until is None else msgspec.json.encode(cursor).decode()
        page = SearchPage(_described(response, files, search, stream, cursor), position)
        stream.unreadable.reasons.clear()
        stream.search.work = 0
        if position and not stream.pages.is_cut and stream.search.matched * MATCH_BYTES < caches.stream_bytes_max:
            caches.streams[_name_of(replace(search, cursor=position))] = stream
        return page
    finally:
        if not caches.streams:
            files.source.expect(())


def _name_of(search: Search) -> object:
    request = replace(search.request, max_results=None)
    return search.account, search.adds_custody, search.needs_all_files, request, search.cursor


def _start(files: AccountFiles, caches: Caches, search: Search, cursor: Cursor, effort: Effort) -> _Stream | None:
    """Returns None if the page's time is up before the links are complete."""
    while len(caches.streams) >= caches.streams_max:
        del caches.streams[next(iter(caches.streams))]
    request, query, unreadable = search.request, query_of(search.request), UnreadableFiles()
    if (extended := _extend(files, caches, search, query, cursor, effort=effort)) is None:
        return None
    # The other accounts' searches don't have this one's links.
    shared = SharedCalls(query, AllTenants()) if request.in_all_accounts else None
    engine = TrailSearch(
        extended.query,
        unreadable,
        uses_summaries=not request.no_summaries,
        account=files.account,
        shared=shared,
        searched=() if request.in_all_accounts else (files.account,),
    )
    engine.counted.total, engine.untraced.is_found = cursor.counted, cursor.has_untraced
    engine.untraced.has_guests = cursor.has_guests
    engine.material_gaps.has_unnamed = cursor.has_unnamed_material
    engine.material_gaps.has_foreign_key = cursor.has_foreign_key
    engine.counted.are_possible &= not search.needs_all_files  # The AWS API can't report them.
    remainder = Remainder(files, engine)
    if request.interval_seconds or request.group_by_caller:
        return _Stream(extended, engine, unreadable, TotalPages(remainder, Totals(engine, request), cursor))
    return _Stream(extended, engine, unreadable, EventPages(remainder, cursor, caches.stream_bytes_max))


def _described(
    response: LookupEventsResponse, files: AccountFiles, search: Search, stream: _Stream, cursor: Cursor
) -> LookupEventsResponse:
    """Adds the search's warnings, and the accounts and period that it covers."""
    request, query, is_last = search.request, stream.search.query, response.searched_until is None
    in_all = bool(request.in_all_accounts)
    reach = Reach(
        query,
        (files.account,),
        (files.region,),
        is_caller_known=stream.extended.is_caller_known or search.is_caller_known or cursor.has_matched,
        is_key_own=search.is_key_own,
        was_always_valid=search.was_always_valid,
        is_one_of_all=in_all,
        has_matched=cursor.has_matched,
    )
    start = files.start() if is_last else None
    gaps = (*unexpired(search.completeness.gaps, files), *(_stored_gaps(files, search) if is_last else ()))
    warnings = (
        *stream.extended.warnings,
        *(() if query.custody else reach.warnings()),  # Custody changes aren't limited to an account.
        *map(omission, (*stream.search.omissions, *_custody_omissions(search, query), *omissions_for(request, gaps))),
    )
    complete_until, slowest_node = cursor.slowest or (None, None)
    return replace(
        with_warnings(response, warnings, is_one_of_all=in_all),
        unreadable_files=len(stream.unreadable.reasons),
        alias_keys=tuple(sorted(query.keys)[:ALIAS_KEYS_MAX]) if in_all else (),
        accounts=(files.account,),
        complete_until=None if complete_until is None else float(complete_until),
        slowest_node=slowest_node,
        trail_start=start.timestamp() if start is not None and query.period.begin < start else None,
    )


def _stored_gaps(files: AccountFiles, search: Search) -> list[Gap]:
    """Only a directory has removal notes and node lists. The expiry of old files shows in `trail_start`."""
    if not isinstance(files.source, DirectorySource):
        return []
    early = removal_gaps([files.source], [files.account], files.region, only_early=True)
    return early if search.own_files_only else early + absent_nodes([files.source], files.region)


def _custody_omissions(search: Search, query: Query) -> Iterator[str]:
    names_only_custody = bool(query.operation) and operations_named(query.operation) <= CUSTODY_EVENTS
    if search.is_scoped and (not names_only_custody or query.refused or query.error):
        yield SCOPED_TEXT
    since = search.custody_since
    if (search.request.start_time or 0) < since and asks_for_custody(search.request):
        when = f"before the region's upgrade at {moment_of(math.ceil(since)):%Y-%m-%d %H:%M:%S} UTC"
        yield (
            f"Custody changes may be missing {when}. Search the files of all accounts, with "
            "`keycluster audit query PLACE --custody`."
        )


def _has_matches(response: LookupEventsResponse) -> bool:
    return bool(response.events or response.counts or response.callers)


def _extend(
    files: AccountFiles, caches: Caches, search: Search, query: Query, cursor: Cursor, *, effort: Effort
) -> ExtendedQuery | None:
    """Returns None if the page's time is up before the links are complete."""
    in_all = search.request.in_all_accounts
    # `Reach` reports a key of another account.
    sessions = session_links(query, reads_several=False, has_all_of_key=bool(query.key) and not in_all)
    caller = caller_named(query.caller) if query.caller else CallerFilter()
    if caller.principals and caller.account not in ("", files.account):  # No record here has its name.
        sessions = SessionLinks.NONE
    if sessions is SessionLinks.NONE and not follows_names(query):
        return ExtendedQuery(query)
    index = caches.links.of(files.account, sessions=sessions, uses_summaries=not search.request.no_summaries)
    is_unfinished = cursor.link_pages >= LINK_PAGES_MAX
    delivered_until, _ = search.completeness.slowest or (0, "")
    steps = index.refresh(files, asked_at=cursor.asked_at, now=search.now, delivered_until=delivered_until)
    for work in () if is_unfinished else steps:
        effort.work += work
        if effort.is_over():
            return None
    others = AllTenants() if in_all else ()
    extended = index.links.extend(query, accounts=(files.account,), alias_key=search.alias_key, others=others)
    if is_unfinished:
        extended.warn(Kind.OMISSION, LINKS_UNFINISHED_TEXT)
    if damaged := len(index.unreadable.reasons):
        extended.warn(
            Kind.OMISSION, f"Sessions, alias changes and renames in damaged files are missing: {damaged:,} files."
        )
    return extended
