"""Finds the rejected calls that a search may be missing because nodes only counted them (`RefusedRequests`).

Their record has no operation or principal. It has a key or role only if it is the resource owner's.
"""

from datetime import timedelta
from typing import Final

from keycluster.node.kms.audit.record import REFUSALS
from keycluster.trail.reading.events import Event, SeenEvents
from keycluster.trail.reading.files import ALWAYS, Period, TrailFile
from keycluster.trail.reading.filters import CallerFilter, caller_named
from keycluster.trail.reading.query import Query, QueryFilter, matching_records

RECORDED_WITHIN: Final = timedelta(minutes=1)
"""A count is recorded up to this long after its calls."""
_NO_ACCOUNT: Final = ("", "000000000000")


class CountedCalls:
    """Adds up the counted calls that could match a query, and whose record the query doesn't return."""

    def __init__(self, query: Query) -> None:
        self.total = 0
        is_for_one_event = any(name == "EventId" for name, _ in query.attributes)
        self.are_possible = not (query.succeeded or query.custody or is_for_one_event)
        end = min(query.period.end, ALWAYS.end - RECORDED_WITHIN) + RECORDED_WITHIN
        self.query = Query(Period(query.period.begin, end), operation=REFUSALS, error=query.error)
        """Selects the records for `add_file`."""
        self._seen = SeenEvents()
        self._wanted = QueryFilter(query)
        self._target = QueryFilter(Query(key=query.key, keys=query.keys, resource=query.resource))
        self._caller = caller_named(query.caller) if query.caller else CallerFilter()

    @property
    def queries(self) -> tuple[Query, ...]:
        """`query`, if its records matter."""
        return (self.query,) if self.are_possible else ()

    def _add(self, event: Event, second: int) -> None:
        is_returned = second <= self._wanted.last and self._wanted.matches_at_any_time(event)
        if not is_returned and self._could_match(event):
            self.total += event.calls

    def add_file(self, file: TrailFile, content: bytes) -> None:
        """Raises `DamagedFile`."""
        for record in matching_records(self.query, file, content) if self.are_possible else ():
            self._seen.turn_to(file)
            if self._seen.is_first(record.event):
                self._add(record.event, int(record.time.timestamp()))

    def _could_match(self, event: Event) -> bool:
        if event.resources and not self._target.matches_at_any_time(event):
            return False
        caller, account = self._caller, event.user_identity.account_id
        if account in _NO_ACCOUNT:
            return True
        if caller.account:
            # Another account's sessions of this account's roles are counted as this account's.
            return caller.account == account or not (event.is_copy or caller.principals)
        return not (event.is_copy and caller.principals)  # A name stands for a principal of the searched accounts.

    @property
    def omissions(self) -> list[str]:
        text = (
            f"Rejected calls that were only counted may match too: up to {self.total:,}. Their operations and "
            f"principals weren't recorded. Search for the operation {REFUSALS}."
        )
        return [text] if self.total else []
