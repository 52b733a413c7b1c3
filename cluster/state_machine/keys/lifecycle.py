"""Applies the commands for a key's creation, description, state and deletion.

The request server has already run all checks that need no state. Those that rows and schedules rely on are repeated
here, because a command may come from a node of another version.
"""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.accounts.records import are_deletions_paused
from keycluster.cluster.schema.command_parts import NO_BACKING_KEY
from keycluster.cluster.schema.keys.aliases import alias_row
from keycluster.cluster.schema.keys.lifecycle import (
    CancelKeyDeletion,
    CompleteKeyDeletion,
    CreateKey,
    DisableKey,
    EnableKey,
    ScheduleKeyDeletion,
    UpdateKeyDescription,
)
from keycluster.cluster.schema.keys.records import (
    BackingKey,
    Imported,
    KeyConfig,
    KeyRecord,
    KeyState,
    MultiRegion,
    RotationType,
    account_key_row,
    load_key,
)
from keycluster.cluster.schema.limits import (
    check_deletion_window,
    check_description,
    check_kind,
    check_tags,
    merge_tags,
)
from keycluster.cluster.schema.multi_region import roster
from keycluster.cluster.schema.multi_region.records import LINEAGE_BYTES, is_primary, is_restoring, queue_update
from keycluster.cluster.schema.records import EMPTY_ROW, Table
from keycluster.cluster.schema.region.rotation import change_rotation
from keycluster.cluster.state_machine.accounts.erasure import note_erased_key
from keycluster.cluster.state_machine.key_stores.stores import accept_store_key, release_store_key
from keycluster.cluster.state_machine.keys.descriptions import days_from, new_key_metadata, unix_seconds
from keycluster.cluster.state_machine.keys.grants import leave_grants
from keycluster.cluster.state_machine.keys.policies import policy_fields
from keycluster.cluster.state_machine.region.clock import check_waited
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition, check_public_key
from keycluster.cluster.wire import operations
from keycluster.cluster.wire.errors import (
    AlreadyExistsException,
    DependencyTimeoutException,
    KMSInvalidStateException,
    ValidationException,
)
from keycluster.cluster.wire.key_ids import MULTI_REGION_PATTERN, UUID_PATTERN


def create_key(transition: Transition, body: CreateKey) -> operations.CreateKeyResponse:
    caller = transition.caller
    transition.authorise(None)
    check_description(body.description)
    check_tags(body.tags)
    policy = policy_fields(
        transition,
        body.policy,
        arn=key_arn(transition.region, caller.account, body.key_id),
        account=caller.account,
        bypasses_lockout_check=body.bypasses_lockout_check,
    )
    if (MULTI_REGION_PATTERN if body.lineage else UUID_PATTERN).fullmatch(body.key_id) is None:
        raise ValidationException("The command's key id is malformed")
    known = load_key(transition.state, body.key_id)
    if known is not None:
        if body.custom_key_store_id is not None and (known.account, known.custom_key_store_id) == (
            caller.account,
            body.custom_key_store_id,
        ):  # A late retry, whose stored outcome has expired. The key id is derived from the request.
            return operations.CreateKeyResponse(
                key_metadata=new_key_metadata(known, transition.region, transition.state)
            )
        raise AlreadyExistsException("The command's key id is taken")
    key = KeyRecord(
        key_id=body.key_id,
        account=caller.account,
        created=transition.now,
        state=KeyState.ENABLED,
        backing_keys=_first_backing_keys(transition, body),
        spec=body.key_spec,
        usage=body.key_usage,
        origin=body.origin,
        public_key=body.public_key,
        imported=Imported() if body.is_imported else None,
        description=body.description,
        tags=merge_tags((), body.tags),
        custom_key_store_id=body.custom_key_store_id or "",
        multi_region=_new_primary(transition, body) if body.lineage else None,
        **policy,
    )
    transition.put_key(key, replacing=None)
    transition.state.put(Table.ACCOUNT_KEYS, account_key_row(key.account, key.key_id), EMPTY_ROW)
    return operations.CreateKeyResponse(key_metadata=new_key_metadata(key, transition.region, transition.state))


def _new_primary(transition: Transition, body: CreateKey) -> MultiRegion:
    if len(body.lineage) != LINEAGE_BYTES or body.custom_key_store_id is not None:
        raise ValidationException("The command's multi-Region key is malformed")
    here = transition.region.region
    shared = MultiRegion(here, body.lineage, KeyConfig(primary=here, members=(here,)))
    if transition.version < features.ROSTERS.since:
        return shared
    first = roster.Admission(here, transition.now, roster.Stage.JOINED, transition.region.region_id)
    return replace(shared, roster=roster.Roster((first,)), region_id=first.region_id)


def _first_backing_keys(transition: Transition, body: CreateKey) -> tuple[BackingKey, ...]:
    spec = check_kind(body.key_spec, body.key_usage, is_imported=body.is_imported)
    in_store = body.custom_key_store_id is not None
    if body.is_imported:
        if in_store or body.public_key or body.backing != NO_BACKING_KEY:
            raise ValidationException("A key for imported material begins without any")
        return ()
    if in_store and spec.name != SYMMETRIC_DEFAULT:
        raise ValidationException("A custom key store has symmetric encryption keys only")
    if spec.is_pair and body.backing == NO_BACKING_KEY:
        raise DependencyTimeoutException(PROPOSER_BEHIND)
    check_public_key(body.public_key, spec.name)
    if in_store:
        return (accept_store_key(transition, body),)
    return (transition.accept(body.backing, RotationType.INITIAL, spec.name),)


def enable_key(transition: Transition, body: EnableKey) -> operations.EnableKeyResponse:
    key = transition.key(body.key)
    transition.change_key(key, state=KeyState.ENABLED)
    return operations.EnableKeyResponse()


def disable_key(transition: Transition, body: DisableKey) -> operations.DisableKeyResponse:
    key = transition.key(body.key)
    transition.change_key(key, state=KeyState.DISABLED)
    return operations.DisableKeyResponse()


def schedule_key_deletion(transition: Transition, body: ScheduleKeyDeletion) -> operations.ScheduleKeyDeletionResponse:
    check_deletion_window(body.window_days)
    key = transition.key(body.key)
    deletion_at = days_from(transition.now, body.window_days)
    shared = key.multi_region and replace(key.multi_region, deletion_window_days=body.window_days)
    transition.change_key(key, state=KeyState.PENDING_DELETION, deletion_at=deletion_at, multi_region=shared)
    waits = shared is not None and shared.outlives_replicas  # Then `put_key` has stored no date.
    return operations.ScheduleKeyDeletionResponse(
        key_id=transition.arn(key),
        deletion_date=None if waits else unix_seconds(deletion_at),
        key_state=KeyState.PENDING_REPLICA_DELETION if waits else KeyState.PENDING_DELETION,
        pending_window_in_days=body.window_days,
    )


def cancel_key_deletion(transition: Transition, body: CancelKeyDeletion) -> operations.CancelKeyDeletionResponse:
    key = transition.key(body.key)
    transition.change_key(key, state=KeyState.DISABLED, deletion_at=None)
    return operations.CancelKeyDeletionResponse(key_id=transition.arn(key))


def update_key_description(
    transition: Transition, body: UpdateKeyDescription
) -> operations.UpdateKeyDescriptionResponse:
    check_description(body.description)
    key = transition.key(body.key)
    transition.change_key(key, description=body.description)
    return operations.UpdateKeyDescriptionResponse()


def may_be_outdated(transition: Transition, key: KeyRecord) -> bool:
    """Whether the key is a primary that may have lost a replica, or its own demotion, in a restore."""
    return is_primary(key) and is_restoring(transition.state, key.account)


def complete_key_deletion(transition: Transition, body: CompleteKeyDeletion) -> None:
    """Destroys the key: its record with all key tokens, and its aliases.

    Raises KMSInvalidStateException if the key is not due for deletion, or while destruction is on hold because cluster
    time has jumped (state_machine/region/clock.py).
    """
    key = load_key(transition.state, body.key_id)
    if key is not None and are_deletions_paused(transition.state, key.account):
        note_erased_key(transition, key)  # Account rule A4: only its account's closure deletes such a key.
        destroy_key(transition, key)
        return
    if (
        key is None
        or key.state is not KeyState.PENDING_DELETION
        or key.deletion_at != body.deletion_at
        or key.deletion_at > transition.now
        or may_be_outdated(transition, key)
    ):
        raise KMSInvalidStateException("The key is not due for deletion")
    check_waited(transition, key.key_id, body.deletion_at)
    destroy_key(transition, key)


def destroy_key(transition: Transition, key: KeyRecord) -> None:
    shared = key.multi_region
    if shared is not None and shared.config.primary != shared.region:
        queue_update(transition.state, shared.config.primary, key, transition.now, transition.index)
    for alias in key.aliases:
        transition.state.delete(Table.ALIASES, alias_row(key.account, alias))
    transition.state.delete(Table.ACCOUNT_KEYS, account_key_row(key.account, key.key_id))
    if key.custom_key_store_id:
        release_store_key(transition, key)
    leave_grants(transition, key)
    transition.delete_key(key)
    change_rotation(transition.state, erased_at=transition.index)


HANDLERS: Final[Handlers] = {
    CreateKey: create_key,
    EnableKey: enable_key,
    DisableKey: disable_key,
    ScheduleKeyDeletion: schedule_key_deletion,
    CancelKeyDeletion: cancel_key_deletion,
    UpdateKeyDescription: update_key_description,
    CompleteKeyDeletion: complete_key_deletion,
}
