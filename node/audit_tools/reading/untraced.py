"""Finds out whether a search for a caller may be missing calls, because their records lack their session's origin."""

from dataclasses import replace
from typing import Final

from keycluster.node.audit_tools.reading.events import Event
from keycluster.node.audit_tools.reading.files import TrailFile
from keycluster.node.audit_tools.reading.filters import caller_named
from keycluster.node.audit_tools.reading.links import follows_sessions
from keycluster.node.audit_tools.reading.query import Query, QueryFilter, matching_records

UNTRACED_TEXT: Final = (
    "Calls in this caller's role sessions may be missing: some records that match the other filters don't say who "
    "started their session. Search for the roles that the caller could assume."
)


class UntracedCalls:
    """Looks for one record without an origin that matches all of a query's filters except the caller."""

    def __init__(self, query: Query) -> None:
        self.is_found = False
        self.query = replace(query, caller="", untraced=True)
        """Selects the records for `add`."""
        self._wanted = QueryFilter(query)
        needs_origins = bool(query.caller) and not (query.own_calls_only or query.custody or follows_sessions(query))
        self._applies = needs_origins and caller_named(query.caller).principals != ("root",)  # It assumes no roles.

    @property
    def is_looking(self) -> bool:
        return self._applies and not self.is_found

    @property
    def queries(self) -> tuple[Query, ...]:
        """`query`, while its records matter."""
        return (self.query,) if self.is_looking else ()

    def add(self, event: Event) -> None:
        self.is_found |= not self._wanted.matches_at_any_time(event)

    def add_file(self, file: TrailFile, content: bytes) -> None:
        """Raises `DamagedFile`."""
        for record in matching_records(self.query, file, content) if self.is_looking else ():
            self.add(record.event)

    @property
    def omissions(self) -> list[str]:
        return [UNTRACED_TEXT] if self.is_found else []
