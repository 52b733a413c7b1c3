"""Groups matching records by caller and operation. A caller is a session, or all of a role's with the same origin."""

from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from keycluster.cluster.wire.trail import CallerEvents
from keycluster.trail.reading.events import Event, Identity
from keycluster.trail.reading.requests import describe


@dataclass(slots=True)
class CallerGroup:
    events: int
    errors: int
    first: int
    last: int
    """`first` and `last` are Unix seconds."""
    latest: Event
    text: bytes | None
    """The JSON of `latest`. None in a group by role, because a summary doesn't have it."""

    @property
    def record(self) -> bytes:
        return self.text or _abridged(self.latest)

    @property
    def size(self) -> int:
        """An estimate of its bytes in a response, which repeats parts of the record."""
        return (2 if self.text else 3) * len(self.record)

    @property
    def _position(self) -> tuple[int, str, int]:
        return self.last, self.latest.chain.incarnation, self.latest.chain.number

    def merge(self, other: CallerGroup) -> None:
        self.events += other.events
        self.errors += other.errors
        self.first = min(self.first, other.first)
        if other._position > self._position:
            self.last, self.latest, self.text = other.last, other.latest, other.text

    def described(self) -> CallerEvents:
        return CallerEvents(
            events=self.events,
            errors=self.errors,
            first_time=float(self.first),
            latest=describe(self.latest, self.last, self.record),
            is_by_role=self.text is None,
        )


def add_to_group(groups: dict[str, CallerGroup], event: Event, second: int, text: bytes) -> None:
    _add(groups, event, second, second, text)


def add_to_role(groups: dict[str, CallerGroup], event: Event, first: int, last: int) -> None:
    """Adds a record or a summary's row. It drops the fields that a row lacks, so that both give the same group."""
    who = _any_session(event.user_identity)
    _add(groups, replace(event, user_identity=who, source_address=""), first, last, None)


def _add(groups: dict[str, CallerGroup], event: Event, first: int, last: int, text: bytes | None) -> None:
    """ReEncrypts are also grouped by their keys, because the source and the destination need different permissions."""
    who = event.user_identity
    keys = " ".join(one.arn for one in event.resources or ()) if event.event_name == "ReEncrypt" else ""
    name = f"{who.account_id} {who.principal_id} {who.arn} {event.event_source} {event.event_name} {keys}"
    name = " ".join((name, *event.origin_names[:1]))  # Different callers can give their sessions the same name.
    one = CallerGroup(event.calls, event.calls if event.error_code else 0, first, last, event, text)
    if (group := groups.setdefault(name, one)) is not one:
        group.merge(one)


def _any_session(who: Identity) -> Identity:
    if who.type == "WebIdentityUser":
        return who
    arn = f"{who.arn.rpartition('/')[0]}/*" if who.type == "AssumedRole" else who.arn
    return replace(who, arn=arn, principal_id=who.unique_id, access_key_id="")


def _abridged(event: Event) -> bytes:
    """Returns the record that `CallerEvents.is_by_role` describes."""
    destination = event.request_parameters and event.request_parameters.destination_key_id
    record = {
        "eventID": event.event_id,
        "eventTime": event.event_time,
        "eventName": event.event_name,
        "eventSource": event.event_source,
        "userIdentity": {name: value for name, value in msgspec.to_builtins(event.user_identity).items() if value},
        "requestParameters": {"destinationKeyId": destination} if destination else None,
        "resources": event.resources or [],
    }
    return msgspec.json.encode(record)


class CallerPage:
    """As many groups as fit into a response."""

    def __init__(self, bytes_max: int) -> None:
        self._groups: dict[str, CallerGroup] = {}
        self._room = bytes_max

    def add(self, groups: dict[str, CallerGroup], after: str) -> str | None:
        """Adds the groups whose names sort after `after`. If some don't fit, returns the next page's `after`."""
        for name in sorted(name for name in groups if name > after):
            group, known = groups[name], self._groups.get(name)
            self._room -= group.size if known is None else max(0, group.size - known.size)
            if self._groups and self._room < 0:
                return after
            if known is None:
                self._groups[name] = group
            else:
                known.merge(group)
            after = name
        return None

    def described(self) -> tuple[CallerEvents, ...]:
        return tuple(group.described() for group in self._groups.values())
