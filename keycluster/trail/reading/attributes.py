"""CloudTrail's lookup attributes. They keep AWS's meaning, so none is extended to sessions or to an alias's keys."""

from collections.abc import Callable
from typing import Final

from keycluster.trail.reading.events import Event
from keycluster.trail.reading.filters import short_name
from keycluster.trail.reading.iam_resources import iam_resources, parse_resource

RESOURCE_NAME: Final = "ResourceName"
RESOURCE_TYPE: Final = "ResourceType"


def flag(value: bool) -> str:
    return "true" if value else "false"


def last_part(name: str) -> str:
    """Returns the part that all spellings of a resource's name end with."""
    return name.rpartition("/")[2]


def _has_resource_name(event: Event, value: str) -> bool:
    names = {*event.key_names(), *(resource.arn for resource in event.resources or ())}
    if value in names or value in map(short_name, names):
        return True
    resources = iam_resources(event)
    if resources and (wanted := parse_resource(value)) is not None:
        return any(map(wanted.includes, resources))
    return any(value.lower() == one.name.lower() or value == one.unique_id for one in resources)


def _has_resource_type(event: Event, value: str) -> bool:
    return any(one.type == value for one in event.resources or ()) or any(
        one.type == value for one in iam_resources(event)
    )


ATTRIBUTES: Final[dict[str, Callable[[Event, str], bool]]] = {
    "AccessKeyId": lambda event, value: event.user_identity.access_key_id == value,
    "EventId": lambda event, value: event.event_id == value,
    "EventName": lambda event, value: event.event_name == value,
    "EventSource": lambda event, value: event.event_source == value,
    "ReadOnly": lambda event, value: flag(event.read_only) == value,
    RESOURCE_NAME: _has_resource_name,
    RESOURCE_TYPE: _has_resource_type,
    "Username": lambda event, value: event.user_identity.username == value,
}
"""Tests whether a record has a value of each attribute."""
