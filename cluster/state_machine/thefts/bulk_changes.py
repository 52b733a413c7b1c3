"""Applies the calls with which an operator rotates keys, disables material and replaces roots' keys in all accounts."""

from typing import Final

from keycluster.cluster.authorisation.resolve import ACCOUNT_PATTERN
from keycluster.cluster.key_specs import SYMMETRIC_DEFAULT
from keycluster.cluster.schema.accounts.records import is_closed, root_keys_of
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.keys.records import AWS_KMS, KeyRecord, RotationType, load_key
from keycluster.cluster.schema.multi_region.records import rotates_itself
from keycluster.cluster.schema.records import StateReader, Table, load, store
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.schema.thefts.bulk_changes import (
    DisableExposedMaterial,
    EnableExposedMaterial,
    PermitBulkChange,
    ReplaceRootKey,
    RotateExposedKey,
)
from keycluster.cluster.schema.thefts.records import PERMIT_ROW, PERMIT_S, PermitRecord, TheftRecord
from keycluster.cluster.state_machine.accounts.register import check_known
from keycluster.cluster.state_machine.keys.disabled_material import is_disabled, with_disabled, with_enabled
from keycluster.cluster.state_machine.keys.lifecycle import may_be_outdated
from keycluster.cluster.state_machine.keys.rotation import with_new_material
from keycluster.cluster.state_machine.region.access_keys import create_access_key
from keycluster.cluster.state_machine.region.custody import moment_of
from keycluster.cluster.state_machine.thefts.containment import check_trusted, declared_theft
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition, check_field
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.admin import BulkChange
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    ConflictException,
    DependencyTimeoutException,
    NotFoundException,
)
from keycluster.cluster.wire.material_ids import material_digest


def is_rotatable(key: KeyRecord) -> bool:
    """Whether this region generates the key's new material."""
    is_replica = key.multi_region is not None and not key.multi_region.is_primary
    return key.spec == SYMMETRIC_DEFAULT and key.origin == AWS_KMS and not is_replica


def exposed_old_materials(theft: TheftRecord, key: KeyRecord) -> list[bytes]:
    """Returns the ids of the exposed materials that decrypt, but neither encrypt nor are about to."""
    return [
        material_digest(key.key_id, one.id)
        for one in key.backing_keys
        if one.token and one.id != key.current.id and not (one.held and one.is_bound) and theft.exposes(one)
    ]


def lacks_root_key(state: StateReader, account: AccountId) -> bool:
    """Whether a lock-out has ended the root's access keys, and it has had none since.

    An account that had given up its root's keys must not get one.
    """
    keys = root_keys_of(state, account)
    newest = max((key.lock_outs for key in keys), default=0)
    return any(key.is_locked_out and key.lock_outs == newest for key in keys) and not is_closed(state, account)


def rotate_exposed_key(transition: Transition, body: RotateExposedKey) -> admin.RotateExposedKeyResponse:
    """Rule T7. The rotation counts as an automatic one, so that the owner keeps those on demand."""
    theft, key = declared_theft(transition.state), _key(transition, body.key_id)
    arn = transition.arn(key)
    if not theft.contained_index:
        raise ConflictException("The theft isn't contained, so the thief could obtain the new material")
    if not is_rotatable(key):
        raise ConflictException(f"This region doesn't generate the material of {arn}")
    if not theft.exposes(key.current):
        raise ConflictException(f"The current material of {arn} isn't exposed")
    if not rotates_itself(key) or may_be_outdated(transition, key):
        raise ConflictException(f"{arn} waits for the archive or for its replicas")
    if body.backing is None:
        raise DependencyTimeoutException(PROPOSER_BEHIND)
    rotated = with_new_material(transition, key, body.backing, RotationType.AUTOMATIC)
    transition.put_key(rotated, replacing=key, may_exceed_quota=True)
    return admin.RotateExposedKeyResponse(is_waiting=bool(rotated.held))


def permit_bulk_change(transition: Transition, body: PermitBulkChange) -> None:
    check_field(body.change in set(BulkChange), "change")
    check_field(len(body.accounts) <= admin.BULK_ACCOUNTS_MAX, "list of accounts")
    declared_theft(transition.state)
    for account in body.accounts:
        check_field(ACCOUNT_PATTERN.fullmatch(account), "account")
        check_known(transition.state, account)
    terms = body.change, body.accounts, body.includes_recently_used
    permit = PermitRecord(*terms, transition.creator_id, body.claim_hash, moment_of(transition))
    store(transition.state, Table.THEFTS, PERMIT_ROW, permit)


def _permit(transition: Transition, change: BulkChange, account: AccountId, claim_hash: bytes) -> PermitRecord:
    """Rule T8. Raises AccessDeniedException."""
    check_trusted(transition)
    permit = load(transition.state, Table.THEFTS, PERMIT_ROW, PermitRecord)
    if (
        permit is None
        or (permit.change, permit.holder, permit.claim_hash) != (change, transition.creator_id, claim_hash)
        or moment_of(transition).seconds_after(permit.granted) >= PERMIT_S
        or (permit.accounts and account not in permit.accounts)
    ):
        raise AccessDeniedException(f"This needs a permit for {change}, which may have ended: run the command again")
    return permit


def replace_root_key(transition: Transition, body: ReplaceRootKey) -> AccessKeyRecord:
    new = body.access_key
    _permit(transition, BulkChange.REPLACE_ROOTS, new.account, body.claim_hash)
    check_field(not new.operator, "access key")
    if not lacks_root_key(transition.state, new.account):
        raise ConflictException(f"The root of account {new.account} has no locked-out access key to replace")
    return create_access_key(transition, CreateAccessKey(new))


def disable_exposed(transition: Transition, body: DisableExposedMaterial) -> admin.DisableExposedMaterialResponse:
    theft, key = declared_theft(transition.state), _key(transition, body.key_id)
    permit = _permit(transition, BulkChange.DISABLE_MATERIAL, key.account, body.claim_hash)
    if body.is_recently_used and not permit.includes_recently_used:
        raise ConflictException(f"Exposed material of {transition.arn(key)} was used lately")
    changed, ids = key, [one for one in exposed_old_materials(theft, key) if not is_disabled(key, one)]
    for material_id in ids:
        changed = with_disabled(changed, material_id, transition.now, by_operator=True)
    transition.put_key(changed, replacing=key, may_exceed_quota=True)
    return admin.DisableExposedMaterialResponse(key_material_ids=tuple(one.hex() for one in ids))


def enable_exposed(transition: Transition, body: EnableExposedMaterial) -> admin.EnableExposedMaterialResponse:
    key = _key(transition, body.key_id)
    _permit(transition, BulkChange.ENABLE_MATERIAL, key.account, body.claim_hash)
    changed, ids = key, [one.id for one in key.disabled_materials if one.by_operator]
    for material_id in ids:
        changed = with_enabled(changed, material_id)
    transition.put_key(changed, replacing=key, may_exceed_quota=True)
    return admin.EnableExposedMaterialResponse(key_material_ids=tuple(one.hex() for one in ids))


def _key(transition: Transition, key_id: KeyId) -> KeyRecord:
    if (key := load_key(transition.state, key_id)) is None:
        raise NotFoundException(f"There is no key {key_id}")
    return key


HANDLERS: Final[Handlers] = {
    RotateExposedKey: rotate_exposed_key,
    PermitBulkChange: permit_bulk_change,
    ReplaceRootKey: replace_root_key,
    DisableExposedMaterial: disable_exposed,
    EnableExposedMaterial: enable_exposed,
}
