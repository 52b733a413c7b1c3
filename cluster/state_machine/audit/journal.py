"""The write journal: keeps each committed write in the state until its audit record is on a node's disk.

The node that responds to the caller writes that record, but may crash first. The journal row has everything that
another node needs to write the record instead, and it is stored atomically with the write itself.
"""

from hashlib import sha256
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.authorisation.resources import is_resource
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT, REGION_TRAIL, ChangeRecord, ForgetChanges
from keycluster.cluster.schema.commands import NO_REQUEST_ID, Caller, Command, Outcome, Receipt
from keycluster.cluster.schema.multi_region.reports import ReceiveKeyReport
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.restore import RestoreRegion
from keycluster.cluster.state_machine.transition import Handlers, Transition
from keycluster.cluster.types import MILLISECOND, ClusterTime, LogIndex
from keycluster.cluster.wire.errors import ValidationException

EVENT_ID_BYTES: Final = 16
EVENT_TIME_BYTES: Final = 3
FORGOTTEN_MAX: Final = 256
"""The maximum number of events in one `ForgetChanges` command."""

_NO_RESPONSE: Final = b"\xc0"  # msgpack's nil.
_CALLERS_LABEL: Final = b"keycluster/event/1/request"
_REGIONS_LABEL: Final = b"keycluster/event/1/index"
_APPLIED_LABEL: Final = b"keycluster/event/2"


def event_of(requester: str, request_id: bytes) -> bytes:
    """Returns the event id of a caller's write in a version 2 region. `requester` is `Caller.requester`."""
    return sha256(b"\0".join((_CALLERS_LABEL, request_id, requester.encode()))).digest()[:EVENT_ID_BYTES]


def event_at(index: LogIndex) -> bytes:
    """Returns the event id of an internal write in a version 2 region."""
    return sha256(_REGIONS_LABEL + index.to_bytes(8, "big")).digest()[:EVENT_ID_BYTES]


def note_change(
    transition: Transition, command: Command, encoded: bytes, response: bytes, approved_by: tuple[str, ...]
) -> Receipt | None:
    """Adds a successful command to the journal, if it is audited. Returns its receipt from version 3 on.

    `encoded` is the command as stored in the log, and `response` the encoded response in its outcome.
    """
    if transition.version < features.AUDIT_JOURNAL.since or (
        command.caller.is_region and not _is_audited(command, response)
    ):
        return None
    caller, now = command.caller, transition.now
    if transition.version < features.RECEIPTS.since:
        has_id = command.request_id != NO_REQUEST_ID
        event = event_of(caller.requester, command.request_id) if has_id else event_at(transition.index)
        store(transition.state, Table.CHANGES, event, ChangeRecord(now, transition.changed, encoded))
        return None
    named = (transition.changed, *transition.authorised, COMMANDS[type(command.body)].cost(command.body).assumed_role)
    event, resources = _new_event(transition, command), tuple(dict.fromkeys(filter(is_resource, named)))
    unique_ids = (
        tuple(sorted(transition.unique_ids.items())) if transition.version >= features.REPLAY_BY_UNIQUE_ID.since else ()
    )
    era, trails = transition.clock.era, _trails(transition, command)
    officers = approved_by if transition.version >= features.OPERATOR_LOGINS.since else ()
    change = ChangeRecord(now, transition.changed, encoded, resources, response, unique_ids, era, trails, officers)
    store(transition.state, Table.CHANGES, event, change)
    return Receipt(event, now, caller.access_key_id, caller.source, resources, unique_ids, era, trails, officers)


def _trails(transition: Transition, command: Command) -> tuple[str, ...]:
    """Returns the trails besides the caller's that get the write's audit record.

    `apply` decides this, because the rows that name the accounts may be gone by the time the record is written.
    """
    if transition.version < features.OPERATOR_COPIES.since:
        return ()
    trails = set(filter(ACCOUNT_PATTERN.fullmatch, transition.concerned))  # An ARN's owner may be `aws`, or empty.
    if isinstance(command.body, RestoreRegion):  # It stores its access key like a founding, without a transition.
        trails.add(command.body.access_key.account)
    if COMMANDS[type(command.body)].custody and not command.body.only_revokes:
        trails.add(REGION_TRAIL)
    # The files of an account with the region's number would have the same names as the region's.
    return tuple(sorted(trails - {command.caller.account, REGION_ACCOUNT}))


def _is_audited(command: Command, response: bytes) -> bool:
    if isinstance(command.body, ReceiveKeyReport):  # Most only acknowledge. The others respond with their event.
        return response != _NO_RESPONSE
    return bool(COMMANDS[type(command.body)].event)


def _new_event(transition: Transition, command: Command) -> bytes:
    """Returns an event id that no other write has, even after a restore, which reuses log indexes.

    A request id can be executed again only after minutes of running time. It is hashed in place of the log index, which
    a tenant could otherwise recover from the hash to see how busy the region is.

    The id begins with the low bytes of the time, so that the journal rows of concurrent writes share database pages.
    """
    has_id = command.request_id != NO_REQUEST_ID
    place = command.request_id.hex() if has_id else transition.index
    text = f" {transition.now} {transition.clock.running_ns} {place} {command.caller.requester}"
    time = (transition.now // MILLISECOND).to_bytes(8, "big")[-EVENT_TIME_BYTES:]
    return (time + sha256(_APPLIED_LABEL + text.encode()).digest())[:EVENT_ID_BYTES]


def receipt_of(outcome: Outcome, caller: Caller, request_id: bytes) -> Receipt:
    """Returns the receipt of a caller's successful command. Before version 3 it is reconstructed, without a time."""
    if outcome.receipt is not None:
        return outcome.receipt
    return Receipt(event_of(caller.requester, request_id), ClusterTime(0), caller.access_key_id, caller.source)


def forget_changes(transition: Transition, body: ForgetChanges) -> None:
    if len(body.events) > FORGOTTEN_MAX or any(len(event) != EVENT_ID_BYTES for event in body.events):
        raise ValidationException("The command's events are malformed")
    for event in body.events:
        transition.state.delete(Table.CHANGES, event)


HANDLERS: Final[Handlers] = {ForgetChanges: forget_changes}
