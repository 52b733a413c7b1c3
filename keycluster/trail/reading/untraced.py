"""Finds out whether a search for a caller may be missing calls whose records don't name all earlier callers."""

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from keycluster.trail.reading.events import Event
from keycluster.trail.reading.files import TrailFile
from keycluster.trail.reading.filters import caller_named
from keycluster.trail.reading.links import is_found_by_origins, may_begin_elsewhere
from keycluster.trail.reading.query import Query, QueryFilter, matching_records

UNTRACED_TEXT: Final = (
    "Calls in this caller's role sessions may be missing: some records that match the other filters don't say who "
    "started their session. Search for the roles that the caller could assume."
)
GUESTS_TEXT: Final = (
    "This caller may have come through another account: some records that match the other filters name only an account "
    "that wasn't searched. Search the files of all accounts, or first the account in which the caller began."
)


class UntracedCalls:
    """Looks for records that match all of a query's filters except the caller, and may still be the caller's.

    One without an origin is enough, and one of a *guest*: a session of, or started from, an unsearched account.
    """

    def __init__(self, query: Query, accounts: Collection[str]) -> None:
        """`accounts` are the searched ones. If it is empty, all are searched."""
        self.is_found = False
        """Whether a record lacks its origin."""
        self.has_guests = False
        self._wanted = QueryFilter(query)
        self._untraced: Query | None = None
        self._guests: Query | None = None
        if not query.caller or query.own_calls_only or query.custody:
            return
        caller = caller_named(query.caller)
        if is_found_by_origins(query) and caller.principals != ("root",):  # It assumes no roles.
            self._untraced = replace(query, caller="", untraced=True)
        if accounts and may_begin_elsewhere(query, accounts):
            self._guests = replace(query, caller="", guests_besides=frozenset({*accounts, caller.account}))

    @property
    def queries(self) -> tuple[Query, ...]:
        """Select the records for `add`, while those matter."""
        open_ones = (None if self.is_found else self._untraced, None if self.has_guests else self._guests)
        return tuple(filter(None, open_ones))

    def add(self, query: Query, event: Event) -> None:
        """Takes a match of one of `queries`."""
        if not self._wanted.matches_at_any_time(event):
            self.is_found |= query is self._untraced
            self.has_guests |= query is self._guests

    def add_file(self, file: TrailFile, content: bytes) -> None:
        """Raises `DamagedFile`."""
        for query in self.queries:
            for record in matching_records(query, file, content):
                self.add(query, record.event)

    @property
    def omissions(self) -> list[str]:
        return [UNTRACED_TEXT] * self.is_found + [GUESTS_TEXT] * self.has_guests
