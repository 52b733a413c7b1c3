"""Applies a search's filters to summaries. Their rows name no session or key material, and no event but the last."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final

import msgspec

from keycluster.cluster.schema.audit.iam_fields import ROLE
from keycluster.cluster.schema.roles_anywhere.logins import CREATE_SESSION
from keycluster.node.kms.audit.record import CERTIFICATE_USER
from keycluster.node.kms.audit.summaries.content import EVENT_SECTIONS, RowPrefilter, Section, targets_with
from keycluster.trail.reading.attributes import RESOURCE_NAME, RESOURCE_TYPE
from keycluster.trail.reading.catalogue import MATERIAL_USES, WRITES, title_of
from keycluster.trail.reading.events import Event
from keycluster.trail.reading.filters import caller_named, short_name
from keycluster.trail.reading.query import CHOICES_MAX, Query, QueryFilter, fold
from keycluster.trail.reading.summaries import CountedRow, Summary

_JSON: Final = msgspec.json.Encoder()
_OF_OPERATION: Final = ("EventName", "EventSource", "ReadOnly")
"""The lookup attributes that depend only on a call's operation."""
_NOT_IN_ROWS: Final = ("AccessKeyId", "EventId", "Username")
"""The lookup attributes that a row may lack."""
_WITH_ROLE: Final = "ListRetirableGrants"
"""The KMS read with a role among its `resources`. A row has only keys, so a search for a role reads these records."""


def kind_query(query: Query) -> Query:
    """Returns the filters that depend only on a call's `Kind`, and the period."""
    return Query(
        query.period,
        operation=query.operation,
        error=query.error,
        refused=query.refused,
        succeeded=query.succeeded,
        writes=query.writes,
        custody=query.custody,
        hides_console_reads=query.hides_console_reads,
        attributes=tuple(one for one in query.attributes if one[0] in _OF_OPERATION),
    )


class SummaryFilter:
    def __init__(self, query: Query) -> None:
        self.query = query
        self.sections = _sections_for(query)
        """The sections that can have a match."""
        attributes = tuple(one for one in query.attributes if one[0] not in _NOT_IN_ROWS)
        self._names_session = _names_session(query.caller)
        self.names_role = any(
            (name, text) == (RESOURCE_TYPE, ROLE) or (name == RESOURCE_NAME and "role/" in text)
            for name, text in attributes
        )
        self.is_exact = attributes == query.attributes and not (
            query.sessions or self._names_session or self.names_role or query.material or query.unnamed_material
        )
        """Whether `rows` yields only matching calls, apart from their times."""
        self._kind = QueryFilter(kind_query(query))
        if query.material or query.unnamed_material:  # Any use of the key may match, so its files are read.
            operations = self._kind.operations
            self._kind.operations = MATERIAL_USES if operations is None else operations & MATERIAL_USES
        self._caller = QueryFilter(
            Query(
                caller=query.caller,
                caller_ids=query.caller_ids,
                own_calls_only=query.own_calls_only,
                untraced=query.untraced,
                guests_besides=query.guests_besides,
                total=query.total,
            )
        )
        self._target = QueryFilter(
            Query(key=query.key, keys=query.keys, billed_key_only=query.billed_key_only, attributes=attributes)
        )
        names = (query.key, *query.keys) if query.key else [text for name, text in attributes if name == RESOURCE_NAME]
        self.key_endings = [_JSON.encode(short_name(fold(name)))[1:] for name in names]
        """JSON strings without their opening quote, in lower case."""

    @staticmethod
    @lru_cache(maxsize=8)
    def of(query: Query) -> SummaryFilter:
        return SummaryFilter(query)

    def rows(self, summary: Summary) -> Iterator[CountedRow]:
        """Yields the rows that may have matching calls in the period."""
        if Section.READS not in self.sections:
            return
        reads = summary.reads
        rows: Sequence[int] = range(len(reads.calls))
        if self.key_endings and not self.names_role:
            named = targets_with(self.key_endings, reads.targets)
            rows = [row for row, target in enumerate(reads.target) if target in named]
        rows = _passing(summary, rows, reads.kind, self._kind.matches_at_any_time)
        if self.query.caller or self.query.untraced or self.query.guests_besides or self.query.total:
            rows = _passing(summary, rows, reads.caller, self._may_be_by_caller)
        for row in rows:
            is_in_period = self._kind.first <= reads.last[row] and reads.first[row] <= self._kind.last
            if is_in_period and self._may_be_on_target((found := summary.row(row)).event):
                yield found

    def _may_be_on_target(self, event: Event) -> bool:
        return self._target.matches_at_any_time(event) or (self.names_role and event.event_name == _WITH_ROLE)

    def _may_be_by_caller(self, event: Event) -> bool:
        if self._caller.matches_at_any_time(event):
            return True
        if event.user_identity.access_key_id:  # Only a long-term access key is in a row, and that is no session.
            return False
        # A chain that begins with a token or a certificate and stays in one account names all of its callers.
        origin = [one.type for one in event.chain.session_origin]
        is_named = origin[:1] in (["WebIdentityUser"], [CERTIFICATE_USER]) and set(origin[1:]) <= {"Role"}
        return self._names_session or (bool(self.query.sessions) and not is_named)


def prefilter_of(filters: Iterable[SummaryFilter]) -> RowPrefilter | None:
    """Returns a prefilter that passes the rows of all these filters, or None if one of them has no rare string."""
    in_targets, anywhere = list[bytes](), list[bytes]()
    for one in (one for one in filters if Section.READS in one.sections):
        operations = QueryFilter.of(one.query).operations
        if one.names_role:
            anywhere.append(_JSON.encode(_WITH_ROLE).lower())
        if one.key_endings:
            in_targets += one.key_endings
        elif operations is not None and len(operations) <= CHOICES_MAX:
            anywhere += (_JSON.encode(title_of(name)).lower() for name in operations)
        else:
            return None
    return RowPrefilter(in_targets, anywhere)


def _passing(summary: Summary, rows: Sequence[int], column: list[int], test: Callable[[Event], bool]) -> list[int]:
    """Filters rows by a test that depends only on one column. It runs once for each of that column's values."""
    examples = {column[row]: row for row in rows}
    passed = {value for value, row in examples.items() if test(summary.row(row).event)}
    return [row for row in rows if column[row] in passed]


def _names_session(text: str) -> bool:
    if not text:
        return False
    caller = caller_named(text)
    return caller.access_key_id.startswith("asia") or any(
        name.startswith("assumed-role/") and not name.endswith("/") for name in caller.principals
    )


def _sections_for(query: Query) -> frozenset[Section]:
    sections = set(Section) - {Section.MINUTES}
    if (operations := QueryFilter.of(query).operations) is not None:
        sections = {section for name in operations for section in _sections_of(name)}
    if query.key:
        sections -= {Section.SESSIONS, Section.INVENTORIES}
    if query.resource:
        sections -= {Section.READS}
    return frozenset(sections)


def _sections_of(operation: str) -> tuple[Section, ...]:
    if section := EVENT_SECTIONS.get(title_of(operation)):
        return (section,)
    is_session = operation == CREATE_SESSION or (operation.startswith("sts:") and operation in WRITES)
    return (Section.SESSIONS,) if is_session else (Section.READS, Section.OTHERS)
