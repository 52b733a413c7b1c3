"""Converts between `LookupEvents` and the search. A node and `keycluster audit query` both search by this request."""

import math
from datetime import UTC, datetime
from typing import Final

from keycluster.cluster.schema.operations import CUSTODY_EVENTS
from keycluster.cluster.wire.trail import EventResource, LookupEventsRequest, TrailEvent
from keycluster.trail.reading.attributes import flag
from keycluster.trail.reading.catalogue import WRITES
from keycluster.trail.reading.events import Event
from keycluster.trail.reading.files import ALWAYS, Period
from keycluster.trail.reading.filters import (
    NeverMatches,
    caller_named,
    check_material_id,
    error_codes_named,
    operations_named,
    short_name,
)
from keycluster.trail.reading.iam_resources import iam_resources, resource_named
from keycluster.trail.reading.query import Query

SUCCESS: Final = "success"
ERROR: Final = "error"
NAME_CHARS_MAX: Final = 700
"""A longer name is invalid. A rejected call's record may have one, which isn't repeated outside the record."""


def query_of(request: LookupEventsRequest) -> Query:
    """Raises `NeverMatches` for a principal, resource, material, operation or result that no record can have."""
    result = (request.result or "").lower()
    begin = ALWAYS.begin if request.start_time is None else moment_of(math.ceil(request.start_time))
    end = ALWAYS.end if request.end_time is None else moment_of(math.floor(request.end_time) + 1)
    query = Query(
        period=Period(begin, end),
        key=request.key or "",
        billed_key_only=bool(request.key and request.billed_key_only),
        material=(request.key_material_id or "").lower(),
        caller=request.principal or "",
        own_calls_only=bool(request.own_calls_only),
        total=tuple(filter(None, (request.total_of, request.started_by))),
        resource=request.resource or "",
        operation=request.operation or "",
        refused=result == ERROR,
        succeeded=result == SUCCESS,
        error="" if result in (SUCCESS, ERROR) else request.result or "",
        writes=bool(request.writes_only),
        custody=bool(request.custody_only),
        hides_console_reads=bool(request.hide_console_reads),
        attributes=tuple((one.attribute_key, one.attribute_value) for one in request.lookup_attributes or ()),
    )
    if request.started_by and not request.total_of:
        raise NeverMatches("the caller that started a total's sessions needs that total's principal too")
    for text, parse in (
        (query.caller, caller_named),
        (query.resource, resource_named),
        (query.error, error_codes_named),
        (query.material, check_material_id),
    ):
        if text:
            parse(text)
    if query.operation and operations_named(query.operation).isdisjoint(WRITES) and query.writes:
        raise NeverMatches(f"{query.operation} is not a write")
    return query


def asks_for_custody(request: LookupEventsRequest) -> bool:
    """Whether the request selects events by their operation, and some of those may be custody changes.

    A search for a key, its material or an IAM resource doesn't count: it is about one account.
    """
    if request.custody_only:
        return True
    if request.key or request.key_material_id or request.resource:
        return False
    if request.operation:
        return not operations_named(request.operation).isdisjoint(CUSTODY_EVENTS)
    return bool(request.writes_only)


def describe(event: Event, second: int, text: bytes) -> TrailEvent:
    who = event.user_identity
    names = [(one.type, one.arn) for one in event.resources or ()]
    names += [(one.type, name) for one in iam_resources(event) for name in (one.name, one.arn) if name]
    return TrailEvent(
        event_id=event.event_id,
        event_name=event.event_name,
        read_only=flag(event.read_only),
        access_key_id=who.access_key_id or None,
        event_time=float(second),
        event_source=event.event_source,
        username=who.username or None,
        resources=tuple(
            EventResource(resource_type=kind, resource_name=name)
            for kind, name in dict.fromkeys(names)
            if len(name) <= NAME_CHARS_MAX
        ),
        cloud_trail_event=text.decode(errors="replace"),
        principal=event.principal or None,
        operation=event.operation,
        key=event.key or None,
        error_code=event.error_code or None,
        source_address=event.source_address or None,
        alias=_named_alias(event),
        session_origin=event.origin_names,
    )


def _named_alias(event: Event) -> str | None:
    """Returns the alias by which the call named `Event.key`. That is a ReEncrypt's destination, unless it failed."""
    asked = event.request_parameters
    if asked is None or (asked.destination_key_id and event.error_code):
        return None
    name = short_name(asked.key_id or asked.destination_key_id or asked.alias_name or "")
    return name if name.startswith("alias/") and len(name) <= NAME_CHARS_MAX else None


def moment_of(second: int) -> datetime:
    return datetime.fromtimestamp(second, UTC)
