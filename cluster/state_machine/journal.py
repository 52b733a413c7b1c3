"""Keeps each change in the state until its audit record is on a node's disk.

The node that answers the caller writes that record. It may die before it does, so the change itself brings along what
another node needs to write it: in the same entry, and so with the change or not at all.
"""

from hashlib import sha256
from typing import Final

from keycluster.cluster.authorisation.resources import is_resource
from keycluster.cluster.schema import commands, import_commands, rotation_commands
from keycluster.cluster.schema.commands import NO_REQUEST_ID, Caller, Command, Outcome, Receipt
from keycluster.cluster.schema.records import ChangeRecord, Table, store
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.wire.errors import ValidationException

SINCE: Final = 2
"""The region's version that brings the journal."""
RECEIPTS_SINCE: Final = 3
"""From this version on `apply` chooses event ids. In version 2 they follow from request ids, which callers choose."""
EVENT_ID_BYTES: Final = 16
FORGOTTEN_MAX: Final = 256
"""Events in one command."""
REGIONS_CHANGES: Final = (
    commands.CompleteKeyDeletion,
    commands.RotateKeyAutomatically,
    import_commands.DeleteExpiredKeyMaterial,
    commands.AdmitMember,
    commands.RecoverRegion,
    commands.RestoreRegion,
    commands.RecoverAccessKey,
    rotation_commands.ActivateDomainKey,
    rotation_commands.RetireDomainKey,
    rotation_commands.ActivateAuthorities,
)
"""What the region does by itself and is on record. The others change nothing that a caller could see, or bring to an
end what one has asked for."""

_CALLERS_LABEL: Final = b"keycluster/event/1/request"
_REGIONS_LABEL: Final = b"keycluster/event/1/index"
_APPLIED_LABEL: Final = b"keycluster/event/2"


def event_of(requester: str, request_id: bytes) -> bytes:
    """The event id of a write by `Caller.requester` in a region of version 2."""
    return sha256(b"\0".join((_CALLERS_LABEL, request_id, requester.encode()))).digest()[:EVENT_ID_BYTES]


def event_at(index: LogIndex) -> bytes:
    """The event id of the region's own write in a region of version 2."""
    return sha256(_REGIONS_LABEL + index.to_bytes(8, "big")).digest()[:EVENT_ID_BYTES]


def note_change(transition: Transition, command: Command, encoded: bytes, response: bytes) -> Receipt | None:
    """Called for each command that was carried out. `encoded`: as in the log. `response`: as in its outcome."""
    if transition.version < SINCE or (command.caller.is_region and not isinstance(command.body, REGIONS_CHANGES)):
        return None
    caller, now = command.caller, transition.now
    if transition.version < RECEIPTS_SINCE:
        has_id = command.request_id != NO_REQUEST_ID
        event = event_of(caller.requester, command.request_id) if has_id else event_at(transition.index)
        store(transition.state, Table.CHANGES, event, ChangeRecord(now, transition.changed, encoded))
        return None
    named = (transition.changed, *transition.authorised, getattr(command.body, "role_arn", ""))
    event, resources = _new_event(transition, command), tuple(dict.fromkeys(filter(is_resource, named)))
    store(transition.state, Table.CHANGES, event, ChangeRecord(now, transition.changed, encoded, resources, response))
    return Receipt(event, now, caller.access_key_id, caller.source, resources)


def _new_event(transition: Transition, command: Command) -> bytes:
    """An id that no other write has, not even after a restore, which uses log indexes again.

    A request id is carried out again only after minutes of running time. It stands in for the log index, which a tenant
    could otherwise recover from the hash to see how busy the region is.
    """
    has_id = command.request_id != NO_REQUEST_ID
    place = command.request_id.hex() if has_id else transition.index
    text = f" {transition.now} {transition.clock.running_ns} {place} {command.caller.requester}"
    return sha256(_APPLIED_LABEL + text.encode()).digest()[:EVENT_ID_BYTES]


def receipt_of(outcome: Outcome, caller: Caller, request_id: bytes) -> Receipt:
    """The receipt of a caller's successful command. Before version 3 outcomes have none, and its time is unknown."""
    if outcome.receipt is not None:
        return outcome.receipt
    return Receipt(event_of(caller.requester, request_id), ClusterTime(0), caller.access_key_id, caller.source)


def forget_changes(transition: Transition, body: commands.ForgetChanges) -> None:
    if len(body.events) > FORGOTTEN_MAX or any(len(event) != EVENT_ID_BYTES for event in body.events):
        raise ValidationException("The command's events are malformed")
    for event in body.events:
        transition.state.delete(Table.CHANGES, event)
