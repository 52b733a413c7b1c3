"""The command with which an operator repeats, in any account, a revocation that a restore from a backup has undone.

The command bypasses the account's policies, for two reasons. The account's own principals can't make requests until an
operator confirms the restore, and a key policy may exclude even the account's root. To limit this power, the command
works only until the restore is confirmed. It also can't enable a key, widen a policy, or add a grant, an access key or
an identity.

`find_change` only reads, so a node can also use it for a dry run. Revocations are idempotent: one that is already in
effect, or whose target isn't in the backup, changes nothing.
"""

import re
from base64 import b32encode
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.authorisation.resolve import alias_arn, key_arn
from keycluster.cluster.authorisation.sharing import accounts_allowed
from keycluster.cluster.authorisation.stored_policies import check_identity_budget, read_new_policy
from keycluster.cluster.policies import Document, NamedIdentity, PolicyKind, read_policy
from keycluster.cluster.policies.budget import Budget
from keycluster.cluster.region_names import STORED_REGION_NAME
from keycluster.cluster.schema import commands
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.iam.aws_policies import ALLOWS_NOTHING
from keycluster.cluster.schema.iam.credentials import access_key_row, load_access_key
from keycluster.cluster.schema.iam.identities import (
    POLICIES_BYTES_MAX,
    IdentityKind,
    PolicyRecord,
    RoleRecord,
    UserRecord,
)
from keycluster.cluster.schema.iam.issuers import issuer_arn
from keycluster.cluster.schema.iam.managed_policies import ManagedPolicyRecord, load_version
from keycluster.cluster.schema.iam.organisations import MembershipRecord, load_membership
from keycluster.cluster.schema.iam.services import is_aws_linked_role
from keycluster.cluster.schema.keys.aliases import AliasRecord, alias_row
from keycluster.cluster.schema.keys.grants import load_grant
from keycluster.cluster.schema.keys.records import DELETION_STATES, BackingKey, KeyRecord, KeyState, load_key
from keycluster.cluster.schema.limits import check_alias_name, check_tags, merge_tags
from keycluster.cluster.schema.multi_region.links import link_row, load_link
from keycluster.cluster.schema.multi_region.replicas import DropReplica
from keycluster.cluster.schema.records import StateReader, Table, load, store
from keycluster.cluster.schema.region.access_keys import DeactivateAccessKey
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.region.rotation import Renewal, change_rotation, load_authority, load_rotation
from keycluster.cluster.schema.replay.revocations import BY_OPERATOR, NOUNS, ROTATED_TO, ReplayRevocation, Revocation
from keycluster.cluster.state_machine.accounts.erasure import erase_identity
from keycluster.cluster.state_machine.iam.identities import current_unique_id
from keycluster.cluster.state_machine.iam.managed_policies import put_version
from keycluster.cluster.state_machine.iam.organisations import check_membership, put_membership
from keycluster.cluster.state_machine.iam.policy_holders import put_holder
from keycluster.cluster.state_machine.iam.targets import Holder, holder_arn
from keycluster.cluster.state_machine.keys import grants, imports
from keycluster.cluster.state_machine.keys.disabled_material import (
    check_room_to_disable,
    with_disabled,
)
from keycluster.cluster.state_machine.keys.material import put_material
from keycluster.cluster.state_machine.multi_region.links import put_link
from keycluster.cluster.state_machine.multi_region.replicas import drop_replica
from keycluster.cluster.state_machine.region.access_keys import deactivate_access_key
from keycluster.cluster.state_machine.replay import issuers
from keycluster.cluster.state_machine.replay.accounts import ACCOUNT_FINDERS, replayed_pause_ns
from keycluster.cluster.state_machine.replay.certificates import CERTIFICATE_FINDERS, CertificateReplay
from keycluster.cluster.state_machine.replay.dates import is_later, replayed_date
from keycluster.cluster.state_machine.replay.iam import IAM_FINDERS, Change, IamReplay, find_holder
from keycluster.cluster.state_machine.replay.operators import OPERATOR_FINDERS
from keycluster.cluster.state_machine.replay.thefts import THEFT_FINDERS
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import (
    ConflictException,
    DependencyTimeoutException,
    LimitExceededException,
    ValidationException,
)
from keycluster.cluster.wire.material_ids import is_material_id

POLICY_KINDS: Final = {
    Revocation.NARROW_KEY_POLICY: PolicyKind.KEY,
    Revocation.NARROW_USER_POLICY: PolicyKind.IDENTITY,
    Revocation.NARROW_ROLE_POLICY: PolicyKind.IDENTITY,
    Revocation.NARROW_GROUP_POLICY: PolicyKind.IDENTITY,
    Revocation.NARROW_MANAGED_POLICY: PolicyKind.IDENTITY,
    Revocation.NARROW_TRUST_POLICY: PolicyKind.TRUST,
}


class StoredPolicy(NamedTuple):
    """A policy as it is stored in a region that was restored from a backup.

    If the policy was tightened after the backup, the same restrictions are applied again to this restored version.
    """

    resource: str
    text: str
    """The policy's JSON document. Empty if the user or role has no policy of this name."""
    unique_ids: tuple[tuple[str, str], ...] = ()


def replay_revocation(transition: Transition, body: ReplayRevocation) -> admin.ReplayRevocationResponse:
    change = find_change(transition.state, transition.region, body)
    if change is None:
        return admin.ReplayRevocationResponse(changed=False)
    change.make(transition)
    transition.authorised.append(change.resource or "")  # The owner of a key or role gets a copy of the record.
    transition.concerned.update((account_of(change.resource or ""), *change.accounts))
    return admin.ReplayRevocationResponse(changed=True, resource=change.resource)


def find_change(state: StateReader, region: RegionRecord, body: ReplayRevocation) -> Change | None:
    """Returns the state change that repeats a revocation which a restore from a backup has undone.

    Returns None if there is nothing to change. Raises KmsError.
    """
    if not region.held_before:
        raise ConflictException("Revocations can only be replayed between a restore and its confirmation")
    if not 0 <= body.time * SECOND <= commands.TIME_MAX:
        raise ValidationException("The command's time is malformed")
    if body.kind in IAM_FINDERS:
        return IAM_FINDERS[body.kind](IamReplay(state, region, body))
    if body.kind in CERTIFICATE_FINDERS:
        return CERTIFICATE_FINDERS[body.kind](CertificateReplay(state, region, body))
    if body.kind in ACCOUNT_FINDERS:
        return ACCOUNT_FINDERS[body.kind](state, region, body)
    if body.kind in OPERATOR_FINDERS:
        return OPERATOR_FINDERS[body.kind](state, region, body)
    if body.kind in THEFT_FINDERS:
        return THEFT_FINDERS[body.kind](state, region, body)
    return _FINDERS[body.kind](_Replay(state, region, body))


def stored_policy(state: StateReader, region: RegionRecord, body: ReplayRevocation) -> StoredPolicy | None:
    """Returns the restored region's current version of the policy that the revocation `body` is to restrict.

    The revocation's kind must be in `POLICY_KINDS`. Returns None if the policy's key, user or role doesn't exist.
    """
    return _Replay(state, region, body).stored_policy()


@dataclass(frozen=True, slots=True)
class _Replay:
    """Finds the state change that repeats a revocation of access which a restore from a backup has undone."""

    state: StateReader
    region: RegionRecord
    body: ReplayRevocation

    @property
    def _time(self) -> ClusterTime:
        return ClusterTime(self.body.time * SECOND)

    # Keys.

    @property
    def _key(self) -> KeyRecord | None:
        return load_key(self.state, KeyId(self.body.target))

    def _arn(self, key: KeyRecord) -> str:
        return key_arn(self.region, key.account, key.key_id)

    def _changing(self, key: KeyRecord, **fields: Any) -> Change:
        return Change(self._arn(key), lambda transition: transition.change_key(key, **fields))

    def disable_key(self) -> Change | None:
        key = self._key
        if key is None or key.state is not KeyState.ENABLED:
            return None
        return self._changing(key, state=KeyState.DISABLED)

    def schedule_key_deletion(self) -> Change | None:
        """Returns the change that repeats ScheduleKeyDeletion after a restore, or None if none is needed.

        A deletion that is already scheduled is never moved to an earlier date.
        """
        key = self._key
        if key is None:
            return None
        # An earlier run of the replay may have postponed the account's other deletions already.
        date = ClusterTime(min(self._time + replayed_pause_ns(self.state, self.region, key.account), TIME_MAX))
        if not is_later(date, key.deletion_at):
            return None
        if key.state is KeyState.PENDING_REPLICA_DELETION:  # Its date is set when its last replica is gone.
            return None

        def schedule(transition: Transition) -> None:
            deletion_at = replayed_date(date, key.deletion_at, transition.now)
            transition.change_key(key, state=KeyState.PENDING_DELETION, deletion_at=deletion_at)

        return Change(self._arn(key), schedule)

    def cancel_key_deletion(self) -> Change | None:
        """Returns the change that repeats CancelKeyDeletion after a restore. The change leaves the key disabled.

        Normally only revocations of access are repeated. This call is an exception, because the restored region would
        otherwise destroy the key.
        """
        key = self._key
        if key is None or key.state not in DELETION_STATES:
            return None
        return self._changing(key, state=KeyState.DISABLED, deletion_at=None)

    def _material(self, key: KeyRecord | None) -> BackingKey | None:
        """Returns the imported key material to delete or expire again after a restore, or None if `key` lacks it."""
        if key is None or key.imported is None:
            return None
        found = imports.find_material(key, self.body.name or None)
        return found if found is not None and found.token else None

    def delete_key_material(self) -> Change | None:
        """Returns the change that repeats DeleteImportedKeyMaterial after a restore.

        The original call made the key unusable, and repeating it must do the same. But if the key was rotated to the
        deleted material only after the backup, the restored key works without that material. In that case the change
        disables the key.
        """
        key = self._key
        if key is None:
            return None
        named = imports.find_material(key, self.body.name or None)
        is_bound = named is not None and named.is_bound
        disables = self.body.value == ROTATED_TO and not is_bound and key.state is KeyState.ENABLED
        material = self._material(key)
        if material is None:
            return self.disable_key() if disables else None

        def erase(transition: Transition) -> None:
            imports.erase_material(transition, key, material)
            if disables and (erased := load_key(transition.state, key.key_id)) is not None:
                transition.change_key(erased, state=KeyState.DISABLED)

        return Change(self._arn(key), erase)

    def expire_key_material(self) -> Change | None:
        key, expiry = self._key, self._time
        material = self._material(key)
        if key is None or material is None:
            return None
        if material.valid_to is not None and material.valid_to <= expiry + SECOND:  # Audit records have whole seconds.
            return None
        expiring = put_material(key, replace(material, valid_to=expiry))
        return Change(self._arn(key), lambda transition: transition.put_key(expiring, replacing=key))

    def disable_key_material(self) -> Change | None:
        """Returns the change that repeats DisableKeyMaterial after a restore, whatever materials the key has now.

        If the material is current again, the key encrypts nothing until it is rotated. If the key lacks it, a
        take-back, an import or a related key may still bring it.
        """
        if not is_material_id(self.body.name):
            raise ValidationException("The command's key material id is malformed")
        key, material_id, by_operator = self._key, bytes.fromhex(self.body.name), self.body.value == BY_OPERATOR
        if key is None or with_disabled(key, material_id, self._time, by_operator=by_operator) == key:
            return None
        check_room_to_disable(key, material_id)

        def disable(transition: Transition) -> None:
            disabled = with_disabled(key, material_id, transition.now, by_operator=by_operator)
            transition.put_key(disabled, replacing=key, may_exceed_quota=True)

        return Change(self._arn(key), disable)

    def revoke_grant(self) -> Change | None:
        key, grant_id = self._key, grants.parse_grant_id(self.body.name)
        grant = None if key is None else load_grant(self.state, key.key_id, grant_id)
        if key is None or grant is None:
            return None
        return Change(self._arn(key), lambda transition: grants.drop_grant(transition, grant))

    # Tags and aliases. Conditions can allow or deny by them, so only their latest values are certain to revoke.

    def set_tag(self) -> Change | None:
        key, name, value = self._key, self.body.name, self.body.value
        if key is None or dict(key.tags).get(name) == value:
            return None
        if value is None:
            return self._changing(key, tags=tuple(tag for tag in key.tags if tag[0] != name))
        check_tags(((name, value),))
        return Change(
            self._arn(key), lambda transition: transition.change_key(key, tags=merge_tags(key.tags, ((name, value),)))
        )

    def set_alias(self) -> Change | None:
        """Returns the change that repeats, after a restore from a backup, the latest update of an alias's target key.

        If the new target key isn't in the backup, the alias is deleted instead. This keeps callers from reaching the
        old target through the alias.
        """
        account, name = AccountId(self.body.account), self.body.target
        check_alias_name(name)
        row = alias_row(account, name)
        alias = load(self.state, Table.ALIASES, row, AliasRecord)
        old = None if alias is None else load_key(self.state, alias.key_id)
        new = None if self.body.value is None else load_key(self.state, KeyId(self.body.value))
        if new is not None and new.account != account:
            raise ValidationException(f"{name} and its key must be in the same account")
        if old == new:
            return None

        def move(transition: Transition) -> None:
            if old is not None:
                transition.change_key(old, aliases=tuple(other for other in old.aliases if other != name))
                transition.state.delete(Table.ALIASES, row)
            if new is not None:
                transition.change_key(new, aliases=tuple(sorted((*new.aliases, name))))
                created = transition.now if alias is None else alias.created
                store(transition.state, Table.ALIASES, row, AliasRecord(new.key_id, created, transition.now))

        return Change(alias_arn(self.region, account, name), move)

    def set_organisation(self) -> Change | None:
        """Returns the change that repeats an account's joining or leaving an organisation after the backup.

        Joining counts as a revocation too, because a policy may deny access to the organisation's accounts.
        """
        account, path, wanted = AccountId(self.body.target), self.body.name, self.body.value
        present = load_membership(self.state, account)
        if wanted is None:
            return None if present is None else Change(None, lambda change: put_membership(change, account, None))
        check_membership(account, wanted, path)
        if present is not None and (present.organisation_id, present.path) == (wanted, path):
            return None
        return Change(None, lambda change: put_membership(change, account, MembershipRecord(wanted, path, change.now)))

    # Policies.

    def stored_policy(self) -> StoredPolicy | None:
        if self.body.kind is Revocation.NARROW_KEY_POLICY:
            key = self._key
            if key is None:
                return None
            text = key.policy or default_policy(key.account, self.region.partition)
            return StoredPolicy(self._arn(key), text, key.policy_names)
        if (managed := self._managed_policy) is not None:
            return StoredPolicy(self.body.target, load_version(self.state, managed, managed.default_version).document)
        owner = self._identity
        if owner is None:
            return None
        if isinstance(owner, RoleRecord) and self.body.kind is Revocation.NARROW_TRUST_POLICY:
            return StoredPolicy(self._identity_arn(owner), owner.trust_policy, owner.trusted)
        text = next((policy.document for policy in owner.policies if policy.name == self.body.name), "")
        return StoredPolicy(self._identity_arn(owner), text)

    def narrow_policy(self) -> Change | None:
        stored, managed = self.stored_policy(), self._managed_policy
        text = self.body.narrowed or ("" if managed is None else ALLOWS_NOTHING)
        if stored is None or (stored.text == text and not self._binds_others(stored)):
            return None
        if sha256(stored.text.encode()).digest() != self.body.replaces:
            raise DependencyTimeoutException(PROPOSER_BEHIND)
        kind, key, owner = POLICY_KINDS[self.body.kind], self._key, self._identity
        if managed is not None:
            read_new_policy(text, kind, self.region.version)
            return Change(stored.resource, lambda change: put_version(change, managed, managed.default_version, text))
        if kind is PolicyKind.KEY and key is not None:
            document = read_policy(text, kind, self._budget.for_stored_policy())
            shared_with = accounts_allowed(document, key.account)
            return self._changing(key, policy=text, policy_names=self._unique_ids(document), shared_with=shared_with)
        if kind is PolicyKind.TRUST and isinstance(owner, RoleRecord):
            owner = replace(
                owner,
                trust_policy=text,
                trusted=self._unique_ids(read_policy(text, kind, self._budget.for_stored_policy())),
            )
        elif owner is not None:
            owner = replace(owner, policies=self._policies_of(owner))
        return None if owner is None else Change(stored.resource, partial(_put_identity, owner))

    def _binds_others(self, stored: StoredPolicy) -> bool:
        """Whether storing the same policy again would make it apply to a different user or role.

        When a policy is stored, each principal's ARN is resolved to a unique id. If `user/alice` has since been deleted
        and recreated, the same text would now resolve to the new user.
        """
        # An unchanged policy is stored again only if the command asks for that.
        if not self.body.rebinds:
            return False
        bound = dict(stored.unique_ids)
        names = read_policy(stored.text, POLICY_KINDS[self.body.kind], self._budget.for_stored_policy()).names
        return any(current_unique_id(self.state, named) not in (None, bound.get(named.arn)) for named in names)

    @property
    def _budget(self) -> Budget:
        return Budget(self.region.version)

    @property
    def _managed_policy(self) -> ManagedPolicyRecord | None:
        is_managed = self.body.kind is Revocation.NARROW_MANAGED_POLICY
        return IamReplay(self.state, self.region, self.body).policy if is_managed else None

    def _policies_of(self, owner: Holder) -> tuple[PolicyRecord, ...]:
        policies = [policy for policy in owner.policies if policy.name != self.body.name]
        if self.body.narrowed:
            read_policy(self.body.narrowed, PolicyKind.IDENTITY, self._budget.for_stored_policy())
            policies.append(PolicyRecord(self.body.name, self.body.narrowed))
        if sum(len(policy.document.encode()) for policy in policies) > POLICIES_BYTES_MAX:
            raise LimitExceededException(f"The policies of {owner.name} would exceed {POLICIES_BYTES_MAX} bytes")
        check_identity_budget(owner.account, owner.policies, policies, owner.name, self._budget)
        return tuple(sorted(policies, key=lambda policy: policy.name))

    def _unique_ids(self, document: Document) -> tuple[tuple[str, str], ...]:
        """Returns the ARN and unique id of each user and role that the policy names.

        If a principal doesn't exist in the restored region, for example because it was created after the backup, it
        normally gets a placeholder id that matches nobody.
        """
        found = ((named.arn, current_unique_id(self.state, named) or self._lost_id(named)) for named in document.names)
        # Service-linked roles get no placeholder, nor does anybody before the region's upgrade. They are left out.
        return tuple((arn, unique_id) for arn, unique_id in found if unique_id is not None)

    def _lost_id(self, named: NamedIdentity) -> str | None:
        """Returns a placeholder unique id for a user or role that a policy names, but that the restored region lacks.

        The policy then treats the principal as deleted, and won't apply to a future principal of the same name. Returns
        None for AWS's service-linked roles, and until the region is upgraded to a version that has placeholders.
        """
        if self.region.version < features.REPLAY_BY_UNIQUE_ID.since or is_aws_linked_role(self.state, named):
            return None
        kind = IdentityKind.ROLE if named.is_role else IdentityKind.USER
        return kind.value + b32encode(sha256(named.arn.encode()).digest()).decode()[:17]

    # Users, roles and access keys.

    @property
    def _identity(self) -> Holder | None:
        noun = NOUNS.get(self.body.kind)
        return None if noun is None else find_holder(self.state, AccountId(self.body.account), noun, self.body.target)

    def _identity_arn(self, owner: Holder) -> str:
        return holder_arn(self.region.partition, owner)

    def delete_identity(self) -> Change | None:
        owner = self._identity
        if not isinstance(owner, UserRecord | RoleRecord) or owner.unique_id == self.body.value:
            return None
        if self.region.version >= features.REPLAY_BY_UNIQUE_ID.since and owner.created > self.region.held_before:
            return None  # Only its name is old.
        return Change(self._identity_arn(owner), partial(erase_identity, owner=owner))

    def suspend_access_key(self) -> Change | None:
        access_key = load_access_key(self.state, self.body.target)
        if access_key is None or not access_key.active:
            return None
        if not access_key.identity or access_key.expires:
            raise ValidationException(f"{self.body.target} is not an access key of a user")
        row = access_key_row(self.body.target)
        inactive = replace(access_key, active=False, version=access_key.version + 1)
        return Change(
            access_key.principal, lambda transition: store(transition.state, Table.ACCESS_KEYS, row, inactive)
        )

    def deactivate_access_key(self) -> Change | None:
        """Returns the change that repeats the revocation of an access key after a restore.

        An IAM user's access key is deleted, even if it is already inactive, because an IAM call could reactivate it.
        """
        access_key = load_access_key(self.state, self.body.target)
        if access_key is None or not (access_key.active or access_key.identity):
            return None
        command = DeactivateAccessKey(self.body.target)
        return Change(access_key.principal, lambda transition: deactivate_access_key(transition, command))

    # The region.

    def narrow_issuer(self) -> Change | None:
        make = issuers.narrow_issuer(self.state, self.body)
        return None if make is None else Change(None, make)

    def deregister_issuer(self) -> Change | None:
        make = issuers.deregister_issuer(self.state, self.body)
        return None if make is None else Change(None, make)

    def narrow_provider(self) -> Change | None:
        make = issuers.narrow_provider(self.state, self.body)
        arn = issuer_arn(self.region.partition, AccountId(self.body.account), self.body.target)
        return None if make is None else Change(arn, make)

    def remove_link(self) -> Change | None:
        link = load_link(self.state, self.body.target)
        if link is None:
            return None
        return Change(
            None, lambda transition: transition.state.delete(Table.LINKS, link_row(link.region)), link.accounts
        )

    def remove_link_account(self) -> Change | None:
        link = load_link(self.state, self.body.target)
        if link is None or not link.allows(self.body.name):
            return None
        narrowed = replace(link, accounts=tuple(account for account in link.accounts if account != self.body.name))
        return Change(None, lambda transition: put_link(transition.state, narrowed), (self.body.name,))

    def drop_replica(self) -> Change | None:
        """Returns the change that repeats, after a restore, the removal of a region from a multi-Region key, or None.

        The removal is recorded even if the restored key doesn't list that region. Otherwise a later update from a
        peer region that missed the removal could add the removed region to the key.
        """
        key, region = self._key, self.body.name
        if key is None or key.multi_region is None:
            return None
        if STORED_REGION_NAME.fullmatch(region) is None or region == self.region.region:
            raise ValidationException("DropReplica needs another region's name as its Name")
        text = self.body.value or "0"
        if re.fullmatch(r"[0-9]{1,19}", text) is None or (drop_id := int(text)) > TIME_MAX:
            raise ValidationException("DropReplica needs a drop id as its Value, or none")
        # Without an id, a drop in the backup isn't enough: other regions may know of a readmission after it.
        roster = key.multi_region.roster
        if roster is not None and roster.entry(region).dropped >= (drop_id or self.region.held_before):
            return None
        drop = DropReplica(key.key_id, region)
        return Change(self._arn(key), lambda transition: drop_replica(transition, drop, drop_id=drop_id))

    def replace_authorities(self) -> Change | None:
        """Returns the change that repeats a replacement of the region's CA keys, after a restore has undone it.

        The change only schedules the replacement. Returns None if one is already scheduled, or if the restored region
        already has the new keys or later ones.
        """
        authority = load_authority(self.state, "client")
        is_replaced = authority is not None and any(former.replaced >= self._time for former in authority.former)
        if is_replaced or load_rotation(self.state).renewal_due is Renewal.REPLACE:
            return None
        return Change(None, lambda transition: change_rotation(transition.state, renewal_due=Renewal.REPLACE))


_FINDERS: Final[dict[Revocation, Callable[[_Replay], Change | None]]] = {
    Revocation.DISABLE_KEY: _Replay.disable_key,
    Revocation.SCHEDULE_KEY_DELETION: _Replay.schedule_key_deletion,
    Revocation.CANCEL_KEY_DELETION: _Replay.cancel_key_deletion,
    Revocation.DELETE_KEY_MATERIAL: _Replay.delete_key_material,
    Revocation.EXPIRE_KEY_MATERIAL: _Replay.expire_key_material,
    Revocation.DISABLE_KEY_MATERIAL: _Replay.disable_key_material,
    Revocation.REVOKE_GRANT: _Replay.revoke_grant,
    Revocation.SET_TAG: _Replay.set_tag,
    Revocation.SET_ALIAS: _Replay.set_alias,
    Revocation.SET_ORGANISATION: _Replay.set_organisation,
    **dict.fromkeys(POLICY_KINDS, _Replay.narrow_policy),
    Revocation.DELETE_USER: _Replay.delete_identity,
    Revocation.DELETE_ROLE: _Replay.delete_identity,
    Revocation.SUSPEND_ACCESS_KEY: _Replay.suspend_access_key,
    Revocation.DEACTIVATE_ACCESS_KEY: _Replay.deactivate_access_key,
    Revocation.NARROW_ISSUER: _Replay.narrow_issuer,
    Revocation.DEREGISTER_ISSUER: _Replay.deregister_issuer,
    Revocation.NARROW_PROVIDER: _Replay.narrow_provider,
    Revocation.SET_PROVIDER_TAG: _Replay.narrow_provider,
    Revocation.REMOVE_CLIENT_ID: _Replay.narrow_provider,
    Revocation.REPLACE_AUTHORITIES: _Replay.replace_authorities,
    Revocation.REMOVE_LINK: _Replay.remove_link,
    Revocation.REMOVE_LINK_ACCOUNT: _Replay.remove_link_account,
    Revocation.DROP_REPLICA: _Replay.drop_replica,
}


def _put_identity(owner: Holder, transition: Transition) -> None:
    """Stores an updated IAM user, role or group. Only its policies may differ from the stored record."""
    put_holder(transition.state, owner, replacing=owner)


HANDLERS: Final[Handlers] = {ReplayRevocation: replay_revocation}
