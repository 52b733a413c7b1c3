"""Runs a `LookupEvents` request for `keycluster audit query` at a node, in one account or in each."""

import argparse
import heapq
import math
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import batched, islice
from typing import Any, Final

from msgspec import msgpack
from msgspec.structs import asdict, replace

from keycluster.cli.audit.re_encrypts import SeenReEncrypts, distinct_callers
from keycluster.cli.audit.searches import Outcome, PrintRecord, check_key
from keycluster.cli.common.audited_accounts import Account, Failures, all_in_region, check_auditor, one_in_region
from keycluster.cli.common.connection import with_client
from keycluster.cli.common.progress import file_progress
from keycluster.client import errors
from keycluster.client.trail_search import ACCOUNTS_NAMED, EVENTS_PER_CALL, SearchResult, fetch_page, search_trail
from keycluster.cluster.wire.trail import LookupEventsRequest, TrailEvent
from keycluster.trail.reading.search_warnings import note, omission, with_warnings
lazy from keycluster import KeyClient

EVENTS_WAITING_MAX: Final = 10_000
"""A search of all accounts holds a page of each, and these pages together have about this many events."""
PACKED_FACTOR: Final = 10
"""A long search takes pages this many times as large, and compresses their later events. For each page, the node
lists and opens the account's files again, which costs more than ten events do."""

Take = Callable[[TrailEvent], object]


def search_region(
    options: argparse.Namespace, request: LookupEventsRequest, limit: int | None, print_record: PrintRecord | None
) -> Outcome:
    """Like `search_files`. A node returns the newest events first, so --oldest-first has to fetch them all."""
    if request.key:
        check_key(request.key)
    kept = None if limit is None else limit + (print_record is None)  # One more shows that there are more.
    count = math.inf if kept is None or options.oldest_first else kept
    events = deque[TrailEvent](maxlen=kept)
    prints = print_record is not None and not (request.group_by_caller or options.by_key)

    def take(event: TrailEvent) -> None:
        if print_record is None or options.oldest_first:
            events.append(event)
        else:
            print_record(event.cloud_trail_event.encode())

    async def act(client: KeyClient) -> SearchResult:
        if request.in_all_accounts:
            return await _AllAccounts(client, request).search(take, count, prints=prints)
        account = await one_in_region(client, options.account) if options.account else Account("", is_own=True)
        try:
            return await _search_one(client, account, request, take, count=count, prints=prints)
        except errors.KmsError as error:
            check_auditor(error, account)
            raise

    result = with_client(options, act)
    result.events = list(islice(reversed(events) if options.oldest_first else events, limit))
    if print_record is not None:
        for event in result.events:
            print_record(event.cloud_trail_event.encode())
    return Outcome(result, len(events) > len(result.events), {}, result.completeness)


async def _search_one(
    client: KeyClient, account: Account, request: LookupEventsRequest, take: Take, *, count: float, prints: bool
) -> SearchResult:
    end = min(request.end_time or math.inf, datetime.now(UTC).timestamp())
    hours = None if request.start_time is None else max(1, int(end - request.start_time) // 3_600)
    with file_progress("hours searched", hours, prints=prints) as show:

        def on_page(result: SearchResult) -> None:
            for event in result.events:
                take(event)
            result.events.clear()
            if result.last.searched_until is not None:
                show(max(0, int(end - result.last.searched_until) // 3_600))

        reader = account.reader(client)
        return await search_trail(lambda _node: reader, request, count=count, on_page=on_page)


@dataclass(slots=True)
class _AccountSearch:
    account: Account
    result: SearchResult = field(default_factory=SearchResult)
    events: deque[TrailEvent] = field(default_factory=deque)
    """The next events, which wait for their turn."""
    packed: deque[bytes] = field(default_factory=deque)
    """The other fetched events, in compressed batches."""
    bound: float | None = math.inf
    """The latest time that an unfetched event can have. None once the search has ended."""

    def add(self, events: Sequence[TrailEvent], unpacked_max: int) -> None:
        self.events += events[:unpacked_max]
        batches = batched(events[unpacked_max:], unpacked_max, strict=False)
        self.packed += (zlib.compress(msgpack.encode(batch), 1) for batch in batches)

    def pop(self) -> TrailEvent:
        event = self.events.popleft()
        if self.packed and not self.events:
            self.events += msgpack.decode(zlib.decompress(self.packed.popleft()), type=list[TrailEvent])
        return event


class _AllAccounts:
    """Merges the accounts' searches. A node searches one page at a time, so this asks for one at a time."""

    def __init__(self, client: KeyClient, request: LookupEventsRequest) -> None:
        self._client = client
        self._request = request
        self._failed: list[str] = []
        """An omission for each account that couldn't be read."""
        self._failures = Failures()

    async def search(self, take: Take, count: float, *, prints: bool) -> SearchResult:
        searches = [_AccountSearch(account) for account in await all_in_region(self._client)]
        share = max(1, EVENTS_WAITING_MAX // max(1, len(searches)))
        with file_progress("accounts", len(searches), prints=prints) as show:
            for done, one in enumerate(searches):
                show(done)
                while not one.events and one.bound is not None:  # Totals have no events, so they end here.
                    await self._fetch(one, share, count)
                    if count < math.inf and not self._request.group_by_caller:
                        break  # The newest events may all be another account's.
            turns = [(-time, number) for number, one in enumerate(searches) if (time := _next_time(one)) is not None]
            heapq.heapify(turns)
            seen = SeenReEncrypts()
            while turns and count > 0:
                show(len(searches) - len(turns))
                one = searches[number := heapq.heappop(turns)[1]]
                if one.events:
                    if not seen.is_repeat(event := one.pop()):
                        take(event)
                        count -= 1
                else:
                    await self._fetch(one, max(share, EVENTS_WAITING_MAX // (len(turns) + 1)), count)
                if (time := _next_time(one)) is not None:
                    heapq.heappush(turns, (-time, number))
        return self._merged(searches)

    async def _fetch(self, one: _AccountSearch, share: int, count: float) -> None:
        """`share` is the account's part of `EVENTS_WAITING_MAX`. The whole search still needs `count` events."""
        size = share * PACKED_FACTOR if count > EVENTS_WAITING_MAX else share
        paging: dict[str, Any] = {
            "max_results": int(min(EVENTS_PER_CALL, size, count)),
            "next_token": one.result.last.next_token,
        }
        failure = None
        try:
            if not self._failures.are_too_many:
                page = await fetch_page(one.account.reader(self._client), asdict(self._request) | paging)
                one.add(page.events, share)
                one.result.add(replace(page, events=()))
                one.bound = page.searched_until if page.next_token else None
                self._failures.reset()
                return
        except errors.InvalidLookupAttributesException, errors.InvalidTimeRangeException:
            raise  # The request is wrong for all accounts.
        except (errors.KmsError, errors.KeyClientError) as error:
            failure = error
        one.bound = None
        self._failed.append(self._failures.add(one.account, failure))

    def _merged(self, searches: list[_AccountSearch]) -> SearchResult:
        result = SearchResult(end_time=self._request.end_time)
        result.callers = list(distinct_callers([one.result for one in searches]))
        result.unreadable_files = sum(one.result.unreadable_files for one in searches)
        lasts = [one.result.last for one in searches if one.result.last.accounts]
        doubts = [text for last in lasts[:1] for text in last.doubts if all(text in other.doubts for other in lasts)]
        notes = (note(text) for last in lasts for text in last.notes)
        warnings = dict.fromkeys((*notes, *map(omission, (*self._failed, *doubts, *_omissions(searches)))))
        unfinished = next((last.next_token for last in lasts if last.next_token), None)
        starts, ends = [last.trail_start for last in lasts], [last.complete_until for last in lasts]
        result.last = replace(
            with_warnings(next((last for last in lasts if last.own_files_only), result.last), warnings),
            accounts=tuple(dict.fromkeys(account for last in lasts for account in last.accounts)),
            next_token=unfinished,
            trail_start=None if None in starts else min(filter(None, starts), default=None),
            complete_until=None if None in ends else min(filter(None, ends), default=None),
        )
        return result


def _next_time(one: _AccountSearch) -> float | None:
    return one.events[0].event_time if one.events else one.bound


def _omissions(searches: Sequence[_AccountSearch]) -> Iterator[str]:
    """Yields each omission once, with its accounts unless all have it."""
    accounts = defaultdict[str, list[str]](list)
    searched = [one for one in searches if one.result.last.accounts]
    for one in searched:
        for text in one.result.last.omissions:
            accounts[text].append(str(one.account))
    for text, names in accounts.items():
        more = f", and {len(names) - ACCOUNTS_NAMED:,} more" * (len(names) > ACCOUNTS_NAMED)
        yield text if len(names) == len(searched) else f"{', '.join(names[:ACCOUNTS_NAMED])}{more}: {text}"
