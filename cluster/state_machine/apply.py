"""The key state machine: applies one committed log entry, which updates rows and produces an outcome.

It is deterministic: nothing here reads a clock, generates a random number or depends on the order of a set. Every node
therefore computes the same rows from the same log.

A caller's mistake becomes a rejection: an Outcome with an error. Handlers run inside a savepoint, so a rejected command
leaves none of their writes behind. Any other exception, such as an I/O error or a broken invariant, is not a result. It
propagates to the store, which rolls back the batch. Then the command becomes void (`voiding.py`), or the node stops.

A caller's command is applied in these steps:

1. Its stamp advances the clock.
2. The caller's access key, the user or role that owns it, and its account are looked up again (security.md, 7).
3. A retry with the same credential gets the outcome of the first attempt. One with a secret is authorised again.
4. A command that was in flight for too long is rejected.
5. A command that affects custody needs the approval of the region's quorum, if there is one (`custody/gate.py`).
6. The handler for its body resolves the key, authorises the caller, checks the key's state and writes rows.
"""

from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.authorise import (
    authorise_operator,
    check_active,
    check_confirmed,
    check_credential,
)
from keycluster.cluster.authorisation.scopes import check_scope
from keycluster.cluster.invariant import require
from keycluster.cluster.raft.messages import (
    Entry,
    EntryKind,
    MembershipMalformed,
    decode_membership_entry,
    decode_version,
)
from keycluster.cluster.schema.commands import (
    NO_REQUEST_ID,
    STAMP_BYTES,
    Command,
    CommandMalformed,
    Outcome,
    decode_command,
    decode_payload,
)
from keycluster.cluster.schema.declaration import SentBy
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.operation import DAILY_SCOPES
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import StateWriter
from keycluster.cluster.schema.region.clock import ClockRecord, load_clock
from keycluster.cluster.schema.region.founding import FoundRegion
from keycluster.cluster.schema.region.records import RegionRecord, load_region, region_version
from keycluster.cluster.state_machine.audit import journal
from keycluster.cluster.state_machine.custody import gate
from keycluster.cluster.state_machine.iam.secret_responses import authorise_again
from keycluster.cluster.state_machine.region.clock import advance_clock
from keycluster.cluster.state_machine.region.founding import found_region
from keycluster.cluster.state_machine.region.members import apply_membership
from keycluster.cluster.state_machine.region.terms import note_command
from keycluster.cluster.state_machine.region.version import raise_version
from keycluster.cluster.state_machine.registry import HANDLERS
from keycluster.cluster.state_machine.requests import check_age, is_remembered, make_room, recall, remember
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.versions import FIRST, encode
from keycluster.cluster.wire.errors import AccessDeniedException, AlreadyExistsException, KmsError, KMSInternalException

NOTHING: Final = msgspec.msgpack.encode(None)  # The response to entries that no caller waits for.


@dataclass(frozen=True, slots=True)
class _Committed:
    """A committed command, together with the state that it is applied to."""

    state: StateWriter
    region: RegionRecord | None
    index: LogIndex
    clock: ClockRecord
    command: Command
    encoded: bytes

    @property
    def version(self) -> int:
        return FIRST if self.region is None else self.region.version


def apply_entry(state: StateWriter, entry: Entry) -> Outcome:
    """Applies a COMMAND, MEMBERSHIP or VERSION entry to `state`. After an exception, `state` must be rolled back."""
    if entry.kind is EntryKind.MEMBERSHIP:
        return _apply_membership(state, entry.payload)
    if entry.kind is EntryKind.VERSION:
        raise_version(state, decode_version(entry.payload))
        return Outcome(ok=NOTHING)
    require(entry.kind is EntryKind.COMMAND, f"{entry} reached the key state machine")
    return _apply_command(state, entry)


def apply_unlogged(state: StateWriter, encoded: bytes, index: LogIndex, now: ClusterTime) -> Outcome:
    """Applies a caller's command that is in no log, for a dry run. `state` must be discarded afterwards."""
    region, clock = load_region(state), load_clock(state)
    if region is None or clock is None:
        raise KMSInternalException("There is no region yet")
    # Without a request id no outcome is stored, and none of a real request is recalled.
    command = replace(decode_command(encoded, region.version), request_id=NO_REQUEST_ID, asked=clock.running_ns)
    committed = _Committed(state, region, index, replace(clock, time=max(clock.time, now)), command, encoded)
    try:
        return _carry_out_callers(committed)
    except KmsError as refusal:
        return _refused(refusal, region.version)


def _apply_membership(state: StateWriter, payload: bytes) -> Outcome:
    try:
        change = decode_membership_entry(payload)
    except msgspec.DecodeError, MembershipMalformed:
        return _refused(KMSInternalException("The log entry is not a membership"), region_version(state))
    apply_membership(state, change.membership)
    return Outcome(ok=NOTHING)


def _apply_command(state: StateWriter, entry: Entry) -> Outcome:
    region = load_region(state)
    version = FIRST if region is None else region.version
    note_command(state, entry, version)
    try:
        payload = decode_payload(entry.payload, version)
    except CommandMalformed as malformed:
        return _refused(KMSInternalException(f"The log entry is {malformed}"), version)
    clock = advance_clock(state, region, time=payload.time, running_ns=payload.running_ns)
    committed = _Committed(state, region, entry.index, clock, payload.command, entry.payload[STAMP_BYTES:])
    try:
        if isinstance(payload.command.body, FoundRegion):
            return _found(committed, payload.command.body)
        if payload.command.caller.is_region:
            return _carry_out_regions(committed)
        return _carry_out_callers(committed)
    except KmsError as refusal:
        return _refused(refusal, version)


def _found(committed: _Committed, body: FoundRegion) -> Outcome:
    if not committed.command.caller.is_region:
        raise AccessDeniedException("Only a node founds a region")
    if committed.region is not None:
        raise AlreadyExistsException("The region was founded before")
    with committed.state.savepoint():
        found_region(committed.state, committed.clock.time, body)
    return Outcome(ok=NOTHING)


def _carry_out_regions(committed: _Committed) -> Outcome:
    if COMMANDS[type(committed.command.body)].sent_by is not SentBy.REGION:
        raise AccessDeniedException("The region itself doesn't do that")
    return _run(_transition(committed, None), committed)


def _carry_out_callers(committed: _Committed) -> Outcome:
    """Executes a caller's command or, if it is a retry, returns the stored outcome of the first attempt.

    Raises the errors that are not stored for retries: the access key is no longer valid, the request id was reused with
    other parameters or credentials, the command is too old, or the caller has too many stored outcomes.
    """
    state, command, now = committed.state, committed.command, committed.clock.running_ns
    has_token = command.caller.is_web_identity
    access_key = None if has_token else check_credential(state, command.caller, committed.clock.time, committed.version)
    if committed.region is not None:
        check_confirmed(committed.region, access_key)
    if access_key is not None:
        check_active(state, access_key, is_operators=COMMANDS[type(command.body)].sent_by is SentBy.OPERATOR)
    if not is_remembered(command):
        check_age(command, now)
        return _judge(committed, access_key)
    repeated = recall(state, command, now, committed.version)
    if repeated is not None:
        if repeated.ok is not None:
            authorise_again(_transition(committed, access_key), command.body, repeated.ok)
        return repeated
    check_age(command, now)
    is_exempt = (
        committed.version >= features.UNTHROTTLED_OPERATORS.since and access_key is not None and access_key.has_reserve
    )
    remembered = make_room(state, command.caller.request_scope(committed.version), now, is_exempt=is_exempt)
    outcome = _judge(committed, access_key)
    refusal = outcome.error()
    if refusal is None or not refusal.retryable:
        remember(state, command, outcome, now, remembered, version=committed.version)
    return outcome


def _judge(committed: _Committed, access_key: AccessKeyRecord | None) -> Outcome:
    """Executes a new request and returns its outcome, which may be a rejection.

    `access_key` is None if the caller presented an identity token.
    """
    body = committed.command.body
    declared = COMMANDS[type(body)]
    sent_by, name = declared.sent_by, type(body).__name__
    try:
        if access_key is not None and access_key.scope:
            # Scopes name operations. Older versions' stored errors name the command, such as BeginRemoveMember.
            check_scope(access_key.scope, declared.event if access_key.scope in DAILY_SCOPES else name)
        elif access_key is not None and sent_by is not SentBy.ACCOUNT:
            authorise_operator(access_key, f"keycluster:{name}")
        if sent_by not in ((SentBy.TOKEN,) if access_key is None else (SentBy.ACCOUNT, SentBy.OPERATOR)):
            raise AccessDeniedException("Only the region itself does that")
        return _run(_transition(committed, access_key), committed)
    except KmsError as refusal:
        return _refused(refusal, committed.version)


def _transition(committed: _Committed, access_key: AccessKeyRecord | None) -> Transition:
    if committed.region is None:
        raise KMSInternalException("There is no region yet")
    command, declared = committed.command, COMMANDS[type(committed.command.body)]
    return Transition(
        committed.state,
        committed.region,
        committed.index,
        committed.clock,
        command.caller,
        access_key,
        operation=None if declared.sent_by is SentBy.OPERATOR else declared.operation,
        body=command.body,
    )


def _run(transition: Transition, committed: _Committed) -> Outcome:
    body = committed.command.body
    permit = gate.authorise(transition, committed.command)
    with transition.state.savepoint():
        response = HANDLERS[type(body)](transition, body)
        if permit is not None:
            gate.record(transition, committed.command, permit)
        # The handler skipped a permission check: fail closed.
        if transition.operation is not None and transition.clearances < transition.operation.clearances:
            raise KMSInternalException(f"{type(body).__name__} was not authorised")
        ok = NOTHING if response is None else encode(response)
        approved_by = () if permit is None else permit.approved_by
        receipt = journal.note_change(transition, committed.command, committed.encoded, ok, approved_by)
        return Outcome(ok=ok, receipt=receipt)


def _refused(refusal: KmsError, version: int) -> Outcome:
    denial = refusal.denial if version >= features.DENIAL_CAUSES.since else None
    return Outcome(error_code=refusal.code, error_message=refusal.message_in(version), denial=denial)
