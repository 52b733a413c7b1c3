"""Matches records against the filters of a `LookupEvents` request, and converts them to its response type."""

import math
from collections.abc import Callable, Collection, Iterator
from datetime import UTC, datetime
from typing import Final

import msgspec

from keycluster.cluster.wire.trail import EventResource, LookupEventsRequest, TrailEvent
from keycluster.node.audit_tools.reading.catalogue import title_of
from keycluster.node.audit_tools.reading.events import KEY, Event, Identity
from keycluster.node.audit_tools.reading.files import DATED
from keycluster.node.audit_tools.reading.filters import (
    caller_named,
    check_key_name,
    error_codes_named,
    operations_named,
)
from keycluster.node.audit_tools.reading.query import Query, QueryFilter, short_name

SUCCESS: Final = "success"
ERROR: Final = "error"
NEVER: Final = 253_402_214_400
"""A time after all records, to which a day can still be added."""


class EventFilter:
    """The filters of one request. Times are whole Unix seconds, as in the records."""

    def __init__(self, request: LookupEventsRequest) -> None:
        """Raises `NeverMatches` for a key, principal, operation or result that no record can have."""
        self.first = math.ceil(request.start_time or 0)
        self.last = NEVER - 86_400 if request.end_time is None else math.floor(request.end_time)
        result = request.result or ""
        query = Query(
            key=request.key or "",
            caller=request.principal or "",
            operation=request.operation or "",
            refused=result.lower() == ERROR,
            succeeded=result.lower() == SUCCESS,
            error="" if result.lower() in (SUCCESS, ERROR) else result,
        )
        self._attributes = [(one.attribute_key, one.attribute_value) for one in request.lookup_attributes or ()]
        self.terms = list(self._terms(query))
        """A file with a matching record has one string of each tuple among its `terms_of`."""
        self._query = QueryFilter(query)
        self._words = [_word(name, value) for name, value in self._attributes]
        self.has_words = bool(self._words or self._query.words or self._query.folded_words)
        """Whether `may_match` can exclude anything."""
        self.matches_all = not (self.has_words or self.terms or query.succeeded)
        """Whether only the time is restricted."""

    def _terms(self, query: Query) -> Iterator[tuple[str, ...]]:
        if query.key:
            check_key_name(query.key)
            yield (short_name(query.key.lower()),)
        if query.caller:
            caller = caller_named(query.caller)
            yield tuple(filter(None, (*caller.principals, caller.identifier))) or (caller.account,)
        if query.operation:
            yield tuple(title_of(name).lower() for name in operations_named(query.operation))
        if query.error:
            yield tuple(code.lower() for code in error_codes_named(query.error))
        if query.refused:
            yield (ERROR,)
        for name, value in self._attributes:
            yield (short_name(value.lower()) if name == "ResourceName" else value.lower(),)

    def may_match(self, text: bytes) -> bool:
        """Whether a file or record with this raw JSON can match. Valid only if the JSON `is_plain`."""
        return all(word in text for word in self._words) and self._query.may_match(text)

    def matches(self, event: Event) -> bool:
        """Whether the record matches, apart from its time."""
        return self._query.matches(event, DATED) and all(
            value in _ATTRIBUTES[name](event) for name, value in self._attributes
        )


def _word(name: str, value: str) -> bytes:
    """Returns a string that the JSON of every record with this attribute contains."""
    if name == "ResourceType" and value == KEY:  # A resource without a type is a key.
        return b""
    return msgspec.json.encode(value)[1:-1]


def _resource_names(event: Event) -> set[str]:
    names = {*event.key_names(), *(resource.arn for resource in event.resources or ())}
    return {*names, *map(short_name, names)}


_ATTRIBUTES: Final[dict[str, Callable[[Event], Collection[str]]]] = {
    "AccessKeyId": lambda event: (event.user_identity.access_key_id,),
    "EventId": lambda event: (event.event_id,),
    "EventName": lambda event: (event.event_name,),
    "EventSource": lambda event: (event.event_source,),
    "ReadOnly": lambda event: (_flag(event.read_only),),
    "ResourceName": _resource_names,
    "ResourceType": lambda event: [resource.type for resource in event.resources or ()],
    "Username": lambda event: (_username(event.user_identity),),
}
"""A record's values for each of CloudTrail's lookup attributes."""


def terms_of(events: list[Event]) -> set[str]:
    """Returns the lower-cased values of these records that `EventFilter.terms` can name."""
    resources = {resource for event in events for resource in event.resources or ()}
    names = {name for event in events for name in event.key_names()} | {resource.arn for resource in resources}
    terms = {short_name(name.lower()) for name in names} | {resource.type for resource in resources}
    terms.update(event.event_id for event in events)
    for name, source, code, read_only in {
        (event.event_name, event.event_source, event.error_code, event.read_only) for event in events
    }:
        terms.update((name, source, code, ERROR if code else "", _flag(read_only)))
    for who in {event.user_identity for event in events}:
        role = who.name[: who.name.rfind("/") + 1]
        terms.update((who.name, role, _username(who), who.access_key_id, who.unique_id, who.account_id))
    return {term.lower() for term in terms}


def _flag(value: bool) -> str:
    return "true" if value else "false"


def _username(who: Identity) -> str:
    """Returns CloudTrail's `Username`: for a role session, the session's name."""
    return who.user_name or who.name.rpartition("/")[2]


def describe(event: Event, second: int, text: bytes) -> TrailEvent:
    who = event.user_identity
    return TrailEvent(
        event_id=event.event_id,
        event_name=event.event_name,
        read_only=_flag(event.read_only),
        access_key_id=who.access_key_id or None,
        event_time=float(second),
        event_source=event.event_source,
        username=_username(who) or None,
        resources=tuple(EventResource(resource_type=one.type, resource_name=one.arn) for one in event.resources or ()),
        cloud_trail_event=text.decode(errors="replace"),
        principal=who.arn or who.name or (who.account_id if event.is_copy else None),
        operation=event.operation,
        key=event.key or None,
        error_code=event.error_code or None,
        source_address=event.source_address or None,
    )


def moment_of(second: int) -> datetime:
    return datetime.fromtimestamp(second, UTC)
