"""Keeps each change in the state until its audit record is on a node's disk.

The node that answers the caller writes that record. It may die before it does, so the change itself brings along what
another node needs to write it: in the same entry, and so with the change or not at all.
"""

from hashlib import sha256
from typing import Final

from keycluster.cluster.schema import commands, import_commands, rotation_commands
from keycluster.cluster.schema.commands import NO_REQUEST_ID, Command
from keycluster.cluster.schema.records import ChangeRecord, Table, store
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import LogIndex
from keycluster.cluster.wire.errors import ValidationException

SINCE: Final = 2
"""The region's version that brings the journal."""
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


def event_of(requester: str, request_id: bytes) -> bytes:
    """The event id of a change by `Caller.requester`, the same for all its attempts and whichever node records it."""
    return sha256(b"\0".join((_CALLERS_LABEL, request_id, requester.encode()))).digest()[:EVENT_ID_BYTES]


def event_at(index: LogIndex) -> bytes:
    """The event id of a change that the region made by itself."""
    return sha256(_REGIONS_LABEL + index.to_bytes(8, "big")).digest()[:EVENT_ID_BYTES]


def note_change(transition: Transition, command: Command, encoded: bytes) -> None:
    """Called for each command that was carried out. `encoded`: as in the log."""
    if transition.version < SINCE or (command.caller.is_region and not isinstance(command.body, REGIONS_CHANGES)):
        return
    if command.request_id == NO_REQUEST_ID:
        event = event_at(transition.index)
    else:
        event = event_of(command.caller.requester, command.request_id)
    store(transition.state, Table.CHANGES, event, ChangeRecord(transition.now, transition.changed, encoded))


def forget_changes(transition: Transition, body: commands.ForgetChanges) -> None:
    if len(body.events) > FORGOTTEN_MAX or any(len(event) != EVENT_ID_BYTES for event in body.events):
        raise ValidationException("The command's events are malformed")
    for event in body.events:
        transition.state.delete(Table.CHANGES, event)
