"""Applies TakeBackKey. It only adds, so nothing that the region has is replaced, and a repetition changes nothing."""

from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.authorisation.sharing import accounts_allowed
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.keys.grants import load_key_grants
from keycluster.cluster.schema.keys.last_use import NoteKeyUses
from keycluster.cluster.schema.keys.records import AWS_KMS, BackingKey, KeyRecord, KeyState, account_key_row, load_key
from keycluster.cluster.schema.keys.take_back import TakeBackKey
from keycluster.cluster.schema.limits import (
    check_description,
    check_kind,
    check_rotation_period,
    check_tags,
    merge_tags,
)
from keycluster.cluster.schema.records import EMPTY_ROW, Table
from keycluster.cluster.state_machine.accounts.register import check_not_closed
from keycluster.cluster.state_machine.keys.descriptions import days_from, key_material_id
from keycluster.cluster.state_machine.keys.disabled_material import with_disabled
from keycluster.cluster.state_machine.keys.last_use import note_key_uses, note_take_back
from keycluster.cluster.state_machine.keys.material import with_materials
from keycluster.cluster.state_machine.transition import Handlers, Transition, check_field, check_public_key
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ConflictException, LimitExceededException
from keycluster.cluster.wire.key_ids import UUID_PATTERN
from keycluster.cluster.wire.material_ids import material_digest


def take_back_key(transition: Transition, body: TakeBackKey) -> admin.TakeBackKeyResponse:
    check_field(UUID_PATTERN.fullmatch(body.key_id), "key id")
    check_field(ACCOUNT_PATTERN.fullmatch(body.account), "account")
    check_not_closed(transition.state, body.account)
    check_kind(body.spec, body.usage, is_imported=False)
    ids = {one.backing.id for one in body.materials}
    check_field(len(ids) == len(body.materials) and body.current in ids, "list of materials")
    known = load_key(transition.state, body.key_id)
    if known is None and body.only_materials:
        raise ConflictException(f"Key {body.key_id} was deleted meanwhile: repeat the command to bring back all of it")
    lacking = [
        replace(transition.accept(one.backing, one.rotation, body.spec), created=min(one.created, transition.now))
        for one in body.materials
        if known is None or known.backing_key(one.backing.id) is None
    ]
    if known is None:
        key = with_materials(_without_materials(transition, body), lacking, current=body.current)
    else:
        key = _with_more_materials(known, body, lacking)
    for one in body.materials:  # Otherwise a backup would bring back a thief's ciphertexts.
        if one.is_disabled and (known is None or known.backing_key(one.backing.id) is None):
            key = with_disabled(key, material_digest(key.key_id, one.backing.id), transition.now, by_operator=False)
    limit = admin.LOST_MATERIALS_MAX if key.spec == SYMMETRIC_DEFAULT else 1
    if len(key.backing_keys) > limit:
        raise LimitExceededException(
            f"Key {key.key_id} would have {len(key.backing_keys)} materials: the limit is {limit}"
        )
    transition.put_key(key, replacing=known)
    if lacking:
        note_take_back(transition, key.key_id)
    if known is None:
        transition.state.put(Table.ACCOUNT_KEYS, account_key_row(key.account, key.key_id), EMPTY_ROW)
        if (
            body.last_use is not None
        ):  # Otherwise the key would pass for one that was never used, and is safe to delete.
            note_key_uses(transition, NoteKeyUses(((key.key_id, body.last_use),)))
    return admin.TakeBackKeyResponse(
        arn=transition.arn(key),
        is_new=known is None,
        key_material_ids=tuple(key_material_id(key.key_id, one.id) for one in lacking),
        key_state=key.state.value,
    )


def _with_more_materials(key: KeyRecord, body: TakeBackKey, lacking: list[BackingKey]) -> KeyRecord:
    """The current material stays, so the others only decrypt."""
    # A token is bound to these fields, and wouldn't open in a record with other values.
    if (key.account, key.spec, key.usage, key.origin) != (body.account, body.spec, body.usage, AWS_KMS):
        raise ConflictException(f"The region has another key with the id {key.key_id}")
    return with_materials(key, (*key.materials, *lacking))


def _without_materials(transition: Transition, body: TakeBackKey) -> KeyRecord:
    # Grants are stored under the key's id, so the key would inherit those that outlive its deletion by a few ticks.
    if load_key_grants(transition.state, body.key_id, is_gone=True).grants:
        raise ConflictException("The grants of the deleted key are still being removed. Try again later.")
    check_description(body.description)
    check_tags(body.tags)
    check_public_key(body.public_key, body.spec)
    key = KeyRecord(
        key_id=body.key_id,
        account=body.account,
        created=min(body.created, transition.now),
        state=KeyState.DISABLED,
        backing_keys=(),
        spec=body.spec,
        usage=body.usage,
        public_key=body.public_key,
        description=body.description,
        tags=merge_tags((), body.tags),
    )
    if (days := body.rotation_period_days) is not None:
        check_field(body.spec == SYMMETRIC_DEFAULT, "rotation period")
        check_rotation_period(days)
        key = replace(key, rotation_period_days=days, rotation_next=days_from(transition.now, days))
    if body.policy is None:
        return key
    document = read_new_policy(body.policy, PolicyKind.KEY, transition.version)
    # The principals aren't bound again: a user that has taken a deleted one's name must not get its access.
    shared_with = accounts_allowed(document, body.account)
    return replace(key, policy=body.policy, policy_names=body.policy_names, shared_with=shared_with)


HANDLERS: Final[Handlers] = {TakeBackKey: take_back_key}
