"""Finds the closure of an account in its trail. From then on its keys are free, like keys that are pending deletion."""

from collections.abc import Iterable
from datetime import datetime
from typing import Final

from keycluster.node.kms.audit.record import INVENTORY
from keycluster.trail.reading.events import Event
from keycluster.trail.reading.inventories import position_of
from keycluster.trail.reading.lifecycles import REPLAY, replayed_kind

_REPLAYED: Final[dict[str | None, bool]] = {"CloseAccount": True, "CancelClosure": False}


def is_closing_after(event: Event, account: str) -> bool | None:
    """Returns whether the account is being closed after this successful event, or None if the event doesn't say."""
    asked, details = event.request_parameters, event.service_event_details
    if event.event_name == INVENTORY:
        return True if details is not None and details.closing and details.part == 1 else None
    # An operator's trail also has these records for other accounts.
    if asked is None or asked.dry_run:
        return None
    if event.event_name == "CloseAccount" and asked.account == account:
        return True
    if event.event_name == "ResumeAccounts" and account in (asked.accounts or ()):
        return False
    if event.event_name == REPLAY and asked.target == account:
        return _REPLAYED.get(replayed_kind(event))
    return None


def closing_since(events: Iterable[Event], account: str) -> datetime | None:
    """Returns the start of the closure that stands after these events, to each of which `is_closing_after` applies."""
    since = None
    for event in sorted(events, key=position_of):
        since = (since or event.write_time.replace(microsecond=0)) if is_closing_after(event, account) else None
    return since
