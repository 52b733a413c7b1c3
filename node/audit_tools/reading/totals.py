"""Adds up a search's matches from summaries, by role or by interval."""

from collections import Counter
from collections.abc import Iterator

from keycluster.cluster.wire.trail import CONSOLE_USER_AGENT, EventCount
from keycluster.node.audit.summaries.builder import DAY_S
from keycluster.node.audit.summaries.content import Kind, Section
from keycluster.node.audit_tools.reading.callers import CallerGroup, add_to_role
from keycluster.node.audit_tools.reading.counted import CountedCalls
from keycluster.node.audit_tools.reading.events import Event, Identity, SeenEvents
from keycluster.node.audit_tools.reading.files import DATED, Reporter, TrailFile
from keycluster.node.audit_tools.reading.query import MatchedRecord, Query, QueryFilter, matching_records
from keycluster.node.audit_tools.reading.summaries import CountedRow, Summary
from keycluster.node.audit_tools.reading.summary_filter import SummaryFilter, kind_query, prefilter_of
from keycluster.node.audit_tools.reading.untraced import UntracedCalls


class Histogram:
    def __init__(self, interval: int) -> None:
        self.interval = interval
        self.calls, self.errors = Counter[int](), Counter[int]()

    def add(self, second: int, calls: int, *, is_error: bool) -> None:
        start = second - second % self.interval
        self.calls[start] += calls
        self.errors[start] += calls * is_error

    def described(self) -> tuple[EventCount, ...]:
        return tuple(
            EventCount(start_time=float(start), events=self.calls[start], errors=self.errors[start])
            for start in sorted(self.calls, reverse=True)
        )


def summaries_suffice(query: Query, interval: int = 0) -> bool:
    """Whether summaries have the query's totals for intervals of this length or, without one, by role."""
    return _uses_minutes(query, interval) or (interval % DAY_S == 0 and SummaryFilter(query).is_exact)


def _uses_minutes(query: Query, interval: int) -> bool:
    return interval > 0 and interval % 60 == 0 and query == kind_query(query)


def is_shown(account: str, file: TrailFile, event: Event) -> bool:
    """An operator's search takes from the region's trail only the custody changes that their own trail lacks."""
    return file.account == account or (event.is_custody_change and event.user_identity.account_id != account)


class Totals:
    """Fills `histogram` if there is an interval, and otherwise `groups`. It needs `summaries_suffice`."""

    def __init__(
        self, query: Query, counted: CountedCalls, untraced: UntracedCalls, *, interval: int = 0, account: str = ""
    ) -> None:
        """`account` is that of a search through the API."""
        self.groups: dict[str, CallerGroup] = {}
        self.histogram = Histogram(interval)
        self._query = query
        self._filter = SummaryFilter(query)
        self._counted = counted
        self._untraced = untraced
        self._account = account
        self._seen = SeenEvents()
        self.rows = prefilter_of(map(SummaryFilter, (query, *untraced.queries)))
        self.sections = self._filter.sections | {Section.OTHERS}
        """The rows and sections that `add` needs. `OTHERS` has the records of `CountedCalls`."""
        if _uses_minutes(query, interval):
            self.sections = (self.sections - {Section.READS}) | {Section.MINUTES}

    def add(self, summary: Summary, reporter: Reporter) -> None:
        """`summary` must come from a reader for the query's period."""
        is_own = self._account in ("", summary.file(summary.header.files[0].name).account)
        if is_own:
            self._add_minutes(summary)
            for row in self._filter.rows(summary):
                self._add(row.event, row.first, row.last)
            for row in self._untraced_rows(summary):
                self._untraced.add(row.event)

        def matches(file: TrailFile, content: bytes) -> list[MatchedRecord]:
            if not file.may_have(self._query.period):
                return []
            if is_own:
                self._counted.add_file(file, content)
                self._untraced.add_file(file, content)
            return matching_records(self._query, file, content)

        for file, records in summary.records(matches, reporter):
            self._seen.turn_to(file)
            for time, event, _ in records:
                if (is_own or is_shown(self._account, file, event)) and self._seen.is_first(event):
                    self._add(event, int(time.timestamp()), int(time.timestamp()))

    def _untraced_rows(self, summary: Summary) -> Iterator[CountedRow]:
        return SummaryFilter(self._untraced.query).rows(summary) if self._untraced.is_looking else iter(())

    def _add_minutes(self, summary: Summary) -> None:
        for kind, by_minute in summary.minutes:
            if QueryFilter.of(self._query).matches_at_any_time(_example_of(kind)):
                for minute, calls in by_minute.items():
                    self.histogram.add(minute, calls, is_error=bool(kind.error_code))

    def _add(self, event: Event, first: int, last: int) -> None:
        if self.histogram.interval:
            self.histogram.add(last, event.calls, is_error=bool(event.error_code))
        else:
            add_to_role(self.groups, event, first, last)


def _example_of(kind: Kind) -> Event:
    """Returns an event with the fields that a `kind_query` tests."""
    return Event(
        event_id="",
        event_time=DATED,
        event_name=kind.event_name,
        event_source=kind.event_source,
        recipient_account_id=kind.recipient_account_id,
        user_agent=CONSOLE_USER_AGENT if kind.is_console else None,
        error_code=kind.error_code,
        user_identity=Identity(kind.caller_account_id),
        read_only=True,
    )
