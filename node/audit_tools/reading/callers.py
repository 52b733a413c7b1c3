"""Groups matching records by caller and operation."""

from dataclasses import dataclass

from keycluster.cluster.wire.trail import CallerEvents
from keycluster.node.audit_tools.reading.events import Event
from keycluster.node.audit_tools.reading.requests import describe, origin_names


@dataclass(slots=True)
class CallerGroup:
    events: int
    errors: int
    first: int
    last: int
    """`first` and `last` are Unix seconds."""
    latest: Event
    text: bytes

    def merge(self, other: "CallerGroup") -> None:
        self.events += other.events
        self.errors += other.errors
        self.first = min(self.first, other.first)
        if other.last > self.last:
            self.last, self.latest, self.text = other.last, other.latest, other.text

    def described(self) -> CallerEvents:
        latest = describe(self.latest, self.last, self.text)
        return CallerEvents(events=self.events, errors=self.errors, first_time=float(self.first), latest=latest)


def add_to_group(groups: dict[str, CallerGroup], event: Event, second: int, text: bytes) -> None:
    """ReEncrypts are also grouped by their keys, because the source and the destination need different permissions."""
    who = event.user_identity
    keys = " ".join(one.arn for one in event.resources or ()) if event.event_name == "ReEncrypt" else ""
    name = f"{who.account_id} {who.principal_id} {who.arn} {event.event_source} {event.event_name} {keys}"
    name = " ".join((name, *origin_names(event)[:1]))  # Different callers can give their sessions the same name.
    one = CallerGroup(event.calls, event.calls if event.error_code else 0, second, second, event, text)
    if (group := groups.setdefault(name, one)) is not one:
        group.merge(one)
