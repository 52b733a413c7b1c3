"""Repeats, after a restore from a backup, the later revocations on IAM's managed policies, groups, boundaries and tags.

Such a replay must never grant access. But attaching a policy or joining a group can both grant access (Allow) and
revoke it (Deny). So the replay doesn't attach or join, and only copies the Deny statements to inline policies.
Likewise, detaching a policy or leaving a group would lift Deny statements, so the replay copies those statements first.
"""

import json
from base64 import b32encode
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import LINKED_PATH, PolicyKind
from keycluster.cluster.schema.iam.groups import GroupRecord, load_group
from keycluster.cluster.schema.iam.identities import (
    HOUR_S,
    POLICIES_BYTES_MAX,
    UNIQUE_ID_PATTERN,
    PolicyRecord,
    RoleRecord,
    UserRecord,
    load_role,
    load_user,
)
from keycluster.cluster.schema.iam.managed_policies import (
    POLICY_ID_PREFIX,
    ManagedPolicyRecord,
    load_attachment_counts,
    load_default_version,
    load_policy,
)
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.replay.revocations import BY_ID, ReplayRevocation, Revocation
from keycluster.cluster.state_machine.iam.managed_policies import (
    add_policy,
    drop_policy,
    drop_version,
    new_policy,
    put_policy,
)
from keycluster.cluster.state_machine.iam.policy_holders import find_holder_by_id, identity_policies_of, put_holder
from keycluster.cluster.state_machine.iam.tag_rules import with_tags, without_tags
from keycluster.cluster.state_machine.iam.targets import Holder, check_policy_arn, holder_arn
from keycluster.cluster.state_machine.iam.users import move_user
from keycluster.cluster.state_machine.transition import Transition
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import LimitExceededException, ValidationException
from keycluster.cluster.wire.policy_statements import document_of

DENIALS_PREFIX: Final = "restored-denials-"
"""The prefix of the names of inline policies with copied Deny statements. The rest is a hash of the document."""


class Change(NamedTuple):
    """A state change that revokes access again, after a restore from a backup has undone the original revocation."""

    resource: str | None
    """The ARN of the key, alias or IAM resource that the revocation changes."""
    make: Callable[[Transition], object]
    accounts: tuple[str, ...] = ()
    """The accounts that the revocation concerns besides the owner of `resource`, for the audit trail."""


def find_holder(state: StateReader, account: AccountId, noun: str, reference: str) -> Holder | None:
    """Returns the IAM user, role or group (as `noun` says) that `reference` identifies, or None.

    `reference` is either a name, or the prefix `BY_ID` followed by a unique id.
    """
    kinds = {"user": (UserRecord, load_user), "role": (RoleRecord, load_role), "group": (GroupRecord, load_group)}
    if noun not in kinds:
        return None
    kind, load_named = kinds[noun]
    if not reference.startswith(BY_ID):
        return load_named(state, account, reference)
    unique_id = reference.removeprefix(BY_ID)
    is_id = noun == "group" or UNIQUE_ID_PATTERN.fullmatch(unique_id) is not None
    found = find_holder_by_id(state, account, unique_id) if is_id else None
    return found if isinstance(found, kind) else None


@dataclass(frozen=True, slots=True)
class IamReplay:
    """Finds the state change that repeats an IAM revocation which a restore from a backup has undone."""

    state: StateReader
    region: RegionRecord
    body: ReplayRevocation

    @property
    def _account(self) -> AccountId:
        return AccountId(self.body.account)

    @property
    def _holder(self) -> Holder | None:
        noun, _, reference = self.body.target.partition("/")
        return find_holder(self.state, self._account, noun, reference)

    @property
    def policy(self) -> ManagedPolicyRecord | None:
        return load_policy(self.state, self.region.partition, self._account, self.body.target)

    def _changing(self, holder: Holder, changed: Holder) -> Change | None:
        if changed == holder:
            return None
        if (
            isinstance(holder, RoleRecord)
            and holder.path.startswith(LINKED_PATH)
            and changed.policies != holder.policies
        ):
            raise ValidationException(f"{holder.name} is a service-linked role")
        arn = holder_arn(self.region.partition, holder)
        return Change(arn, lambda transition: put_holder(transition.state, changed, replacing=holder))

    # Attachments and groups.

    def detach_policy(self) -> Change | None:
        holder, arn = self._holder, self.body.name
        if holder is None or arn not in holder.attached:
            return None
        detached = replace(holder, attached=tuple(other for other in holder.attached if other != arn))
        return self._changing(holder, _with_denials(detached, self._stored_document(arn)))

    def copy_policy_denials(self) -> Change | None:
        holder, arn, document = self._holder, self.body.name, self.body.value
        if holder is None or arn in holder.attached:
            return None
        if document is not None:
            read_new_policy(document, PolicyKind.IDENTITY, self.region.version)
        documents = self._stored_document(arn) if document is None else [document]
        return self._changing(holder, _with_denials(holder, documents))

    def _stored_document(self, arn: str) -> list[str]:
        stored = load_default_version(self.state, self._account, arn)
        return [] if stored is None else [stored.document]

    def leave_group(self) -> Change | None:
        return self._without_group(is_member=True)

    def copy_group_denials(self) -> Change | None:
        return self._without_group(is_member=False)

    def _without_group(self, *, is_member: bool) -> Change | None:
        """Returns the change that repeats, after a restore, the loss of access from joining or leaving an IAM group.

        Joining adds the group's Deny statements, and leaving removes its Allow statements. So in both cases the user
        ends up outside the group, with its Deny statements as inline policies. Pass `is_member=True` for
        RemoveUserFromGroup, and False for AddUserToGroup. Returns None if the restored state already reflects the call.
        """
        user, group = self._holder, find_holder(self.state, self._account, "group", self.body.name)
        if not isinstance(user, UserRecord) or group is None or (group.unique_id in user.groups) is not is_member:
            return None
        # A replay must grant no access. Really joining would add the group's Allow statements, and simply leaving would
        # lift its Deny statements.
        outside = replace(user, groups=tuple(other for other in user.groups if other != group.unique_id))
        documents = (policy.document for policy in identity_policies_of(self.state, group))
        return self._changing(user, _with_denials(outside, documents))

    # Managed policies.

    def delete_policy(self) -> Change | None:
        """Returns the change that repeats a managed policy's deletion after a restore, unless the policy is in use.

        The restored policy can still be in use as a permissions boundary. It can also still be attached, if the
        operator chose to skip the write that detached it. In both cases the result is None.
        """
        policy = self.policy
        counts = load_attachment_counts(self.state, self._account, self.body.target)
        if policy is None or counts.attachments or counts.boundaries:
            return None
        return Change(self.body.target, lambda transition: drop_policy(transition, policy))

    def delete_policy_version(self) -> Change | None:
        """Returns the change that repeats the deletion of a managed policy's version after a restore.

        The version that is the default in the backup is never deleted. A separate step of the replay restricts that
        version's statements instead.
        """
        policy = self.policy
        if policy is None:
            return None
        version = next((version for version in policy.versions if version.version_id == self.body.name), None)
        if version is None or version.number == policy.default_version:
            return None
        return Change(self.body.target, lambda transition: drop_version(transition, policy, version))

    def set_boundary(self) -> Change | None:
        """Returns the change that gives a restored user or role the permissions boundary that it got after the backup.

        If the backup lacks the managed policy that serves as the boundary, the change also creates that policy. The
        policy is used only as the boundary, so it grants no permissions.
        """
        holder, arn, document = self._holder, self.body.name, self.body.value
        if holder is None or isinstance(holder, GroupRecord):
            return None
        check_policy_arn(arn)
        change = self._changing(holder, replace(holder, boundary=arn))
        if change is None or self._stored_document(arn):
            return change
        prefix, _, path_and_name = arn.partition(":policy")
        if document is None or prefix != f"arn:{self.region.partition}:iam::{self._account}":
            raise ValidationException(f"The boundary {arn} is neither in the backup nor in the trail")
        path, _, name = path_and_name.rpartition("/")
        unique_id = (
            POLICY_ID_PREFIX + b32encode(sha256(f"{arn} {self.region.held_before}".encode()).digest()).decode()[:17]
        )

        def create_and_set(transition: Transition) -> None:
            new = new_policy(transition, name, f"{path}/", unique_id)
            add_policy(transition, replace(new, account=self._account), document)
            change.make(transition)

        return Change(change.resource, create_and_set)

    # Other properties that conditions can test.

    def set_tag(self) -> Change | None:
        is_policy = self.body.target.startswith("arn:")
        tagged, key, value = self.policy if is_policy else self._holder, self.body.name, self.body.value
        if tagged is None or isinstance(tagged, GroupRecord):
            return None
        if value is None:
            tags = without_tags(tagged.tags, (key,), ignore_case=not is_policy)
        else:
            tags = with_tags(tagged.tags, ((key, value),), ignore_case=not is_policy)
        if not isinstance(tagged, ManagedPolicyRecord):
            return self._changing(tagged, replace(tagged, tags=tags))
        changed = replace(tagged, tags=tags)
        if changed == tagged:
            return None
        return Change(self.body.target, lambda transition: put_policy(transition, changed))

    def rename_user(self) -> Change | None:
        user = self._holder
        if not isinstance(user, UserRecord):
            return None
        moved = replace(user, name=self.body.name or user.name, path=self.body.value or user.path)
        if moved == user:
            return None
        return Change(holder_arn(self.region.partition, user), lambda transition: move_user(transition, user, moved))

    def limit_sessions(self) -> Change | None:
        role = self._holder
        if not isinstance(role, RoleRecord):
            return None
        seconds = min(role.session_seconds_max, max(self.body.time, HOUR_S))
        return self._changing(role, replace(role, session_seconds_max=seconds))


IAM_FINDERS: Final[dict[Revocation, Callable[[IamReplay], Change | None]]] = {
    Revocation.DETACH_POLICY: IamReplay.detach_policy,
    Revocation.COPY_POLICY_DENIALS: IamReplay.copy_policy_denials,
    Revocation.LEAVE_GROUP: IamReplay.leave_group,
    Revocation.COPY_GROUP_DENIALS: IamReplay.copy_group_denials,
    Revocation.DELETE_POLICY: IamReplay.delete_policy,
    Revocation.DELETE_POLICY_VERSION: IamReplay.delete_policy_version,
    Revocation.SET_BOUNDARY: IamReplay.set_boundary,
    Revocation.SET_IAM_TAG: IamReplay.set_tag,
    Revocation.RENAME_USER: IamReplay.rename_user,
    Revocation.LIMIT_SESSIONS: IamReplay.limit_sessions,
}


def _with_denials(holder: Holder, documents: Iterable[str]) -> Holder:
    """Returns the user, role or group with the Deny statements of these policy documents added as inline policies.

    Each document that has Deny statements becomes one inline policy. The documents must be valid.
    """
    inline = {policy.name: policy for policy in holder.policies}
    for denials in filter(None, map(_denials, documents)):
        name = DENIALS_PREFIX + sha256(denials.encode()).hexdigest()[:12]
        inline.setdefault(name, PolicyRecord(name, denials))
    if sum(len(policy.document.encode()) for policy in inline.values()) > POLICIES_BYTES_MAX:
        raise LimitExceededException(f"The policies of {holder.name} would exceed {POLICIES_BYTES_MAX} bytes")
    return replace(holder, policies=tuple(inline[name] for name in sorted(inline)))


def _denials(document: str) -> str:
    """Returns the policy document with only its Deny statements, or "" if it has no Deny statement."""
    read = document_of(document)
    denials = [statement for statement in read["Statement"] if statement["Effect"] == "Deny"]
    return json.dumps(read | {"Statement": denials}, separators=(",", ":"), ensure_ascii=False) if denials else ""
