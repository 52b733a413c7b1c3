"""Applies the commands on managed policies, their versions and attachments, and permissions boundaries."""

import re
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.document import check_current_language
from keycluster.cluster.schema import iam_commands as commands
from keycluster.cluster.schema.aws_policies import is_aws_policy
from keycluster.cluster.schema.identities import (
    POLICY_NAME_CHARACTERS_MAX,
    RoleRecord,
    UserRecord,
    load_identity_counts,
)
from keycluster.cluster.schema.limits import check_length
from keycluster.cluster.schema.managed_policies import (
    DOCUMENT_CHARACTERS_MAX,
    GROUP_ATTACHMENTS_MAX,
    POLICIES_MAX,
    POLICY_ID_PATTERN,
    ROLE_ATTACHMENTS_MAX,
    USER_ATTACHMENTS_MAX,
    VERSIONS_MAX,
    AttachmentCountsRecord,
    DocumentRecord,
    ManagedPolicyRecord,
    VersionRecord,
    find_version,
    load_attachment_counts,
    load_version,
    policy_arn,
    policy_row,
    version_row,
)
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.apply_identities import (
    DESCRIPTION_CHARACTERS_MAX,
    check_attachable,
    check_name,
    check_path,
    modifiable_role,
    targets_of,
)
from keycluster.cluster.state_machine.describe_identities import policy_description, version_description
from keycluster.cluster.state_machine.iam_tags import with_tags, without_tags
from keycluster.cluster.state_machine.iam_targets import (
    Holder,
    attachment_values,
    boundary_values,
    check_policy_arn,
    noun_of,
    request_tag_values,
    tag_key_values,
)
from keycluster.cluster.state_machine.policy_holders import check_total_cost, put_holder
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    DeleteConflictException,
    EntityAlreadyExistsException,
    KMSInternalException,
    LimitExceededException,
    NoSuchEntityException,
    ValidationException,
)

_ATTACHMENTS_MAX: Final = {"user": USER_ATTACHMENTS_MAX, "role": ROLE_ATTACHMENTS_MAX, "group": GROUP_ATTACHMENTS_MAX}
_WHITE_SPACE: Final = re.compile(r"\s", re.ASCII)


# Policies.


def create_policy(transition: Transition, body: commands.CreatePolicy) -> iam.CreatePolicyResponse:
    new = new_policy(transition, body.policy_name, body.path, body.unique_id)
    arn, values = policy_arn(transition.region.partition, new), request_tag_values(body.tags)
    transition.authorise_on(arn, body.operation, values)
    if body.tags:
        transition.authorise_on(arn, commands.TagPolicy.operation, values)
    check_length(body.description, "description", most=DESCRIPTION_CHARACTERS_MAX)
    new = replace(new, description=body.description, tags=with_tags((), body.tags, ignore_case=False))
    add_policy(transition, new, body.document)
    return iam.CreatePolicyResponse(
        policy=policy_description(transition.region.partition, new, AttachmentCountsRecord(arn))
    )


def new_policy(transition: Transition, name: str, path: str, unique_id: str) -> ManagedPolicyRecord:
    first = VersionRecord(1, transition.now)
    return ManagedPolicyRecord(transition.caller.account, name, path, unique_id, transition.now, "", (first,), 1, 1)


def add_policy(transition: Transition, new: ManagedPolicyRecord, document: str) -> None:
    """Validates and stores a policy from `new_policy`, with its first version."""
    check_name(new.name, "policyName", most=POLICY_NAME_CHARACTERS_MAX)
    check_path(new.path)
    check_policy_arn(policy_arn(transition.region.partition, new))
    if POLICY_ID_PATTERN.fullmatch(new.unique_id) is None:
        raise ValidationException("The command's unique id is malformed")
    if transition.state.get(Table.MANAGED_POLICIES, policy_row(new.account, new.name)) is not None:
        raise EntityAlreadyExistsException(
            f"A policy called {new.name} already exists. Duplicate names are not allowed."
        )
    if transition.state.scan(Table.POLICY_VERSIONS, prefix=new.account.encode() + new.unique_id.encode(), limit=1):
        raise KMSInternalException("The new unique id is taken: try again")
    _check_document(transition, document)
    if _count(transition, new, 1) > POLICIES_MAX:
        raise LimitExceededException(f"Cannot exceed quota for PoliciesPerAccount: {POLICIES_MAX}")
    put_policy(transition, new)
    put_version(transition, new, new.default_version, document)


def delete_policy(transition: Transition, body: commands.DeletePolicy) -> iam.DeletePolicyResponse:
    policy = _policy(transition, body.policy_arn, body.operation)
    counts = load_attachment_counts(transition.state, policy.account, body.policy_arn)
    if counts.attachments:
        raise DeleteConflictException("Cannot delete a policy attached to entities.")
    if counts.boundaries:
        raise DeleteConflictException("Cannot delete a policy used as a permissions boundary.")
    if len(policy.versions) > 1:
        raise DeleteConflictException(
            "This policy has more than one version. Before you delete a policy, you must delete the policy's versions. "
            "The default version is deleted with the policy."
        )
    drop_policy(transition, policy)
    return iam.DeletePolicyResponse()


def drop_policy(transition: Transition, policy: ManagedPolicyRecord) -> None:
    """Deletes a policy that nothing uses, with all its versions."""
    for version in policy.versions:
        transition.state.delete(Table.POLICY_VERSIONS, version_row(policy, version.number))
    for table in (Table.MANAGED_POLICIES, Table.POLICY_DOCUMENTS):
        transition.state.delete(table, policy_row(policy.account, policy.name))
    _count(transition, policy, -1)


def tag_policy(transition: Transition, body: commands.TagPolicy) -> iam.TagPolicyResponse:
    policy = _policy(transition, body.policy_arn, body.operation, request_tag_values(body.tags))
    put_policy(transition, replace(policy, tags=with_tags(policy.tags, body.tags, ignore_case=False)))
    return iam.TagPolicyResponse()


def untag_policy(transition: Transition, body: commands.UntagPolicy) -> iam.UntagPolicyResponse:
    policy = _policy(transition, body.policy_arn, body.operation, tag_key_values(body.tag_keys))
    put_policy(transition, replace(policy, tags=without_tags(policy.tags, body.tag_keys, ignore_case=False)))
    return iam.UntagPolicyResponse()


# Versions.


def create_policy_version(
    transition: Transition, body: commands.CreatePolicyVersion
) -> iam.CreatePolicyVersionResponse:
    policy = _policy(transition, body.policy_arn, body.operation)
    if len(policy.versions) >= VERSIONS_MAX:
        raise LimitExceededException(
            f"A managed policy can have up to {VERSIONS_MAX} versions. Before you create a new version, you must "
            "delete an existing version."
        )
    _check_document(transition, body.document)
    new = VersionRecord(policy.last_version + 1, transition.now)
    default = new.number if body.set_as_default else policy.default_version
    policy = replace(policy, versions=(*policy.versions, new), last_version=new.number, default_version=default)
    put_policy(transition, policy)
    put_version(transition, policy, new.number, body.document)
    return iam.CreatePolicyVersionResponse(policy_version=version_description(policy, new))


def set_default_policy_version(
    transition: Transition, body: commands.SetDefaultPolicyVersion
) -> iam.SetDefaultPolicyVersionResponse:
    policy = _policy(transition, body.policy_arn, body.operation)
    number = find_version(policy, body.policy_arn, body.version_id).number
    if load_version(transition.state, policy, number).document != body.document:
        raise KMSInternalException(PROPOSER_BEHIND)
    policy = replace(policy, default_version=number)
    put_policy(transition, policy)
    put_version(transition, policy, number, body.document)
    return iam.SetDefaultPolicyVersionResponse()


def delete_policy_version(
    transition: Transition, body: commands.DeletePolicyVersion
) -> iam.DeletePolicyVersionResponse:
    policy = _policy(transition, body.policy_arn, body.operation)
    version = find_version(policy, body.policy_arn, body.version_id)
    if version.number == policy.default_version:
        raise DeleteConflictException("Cannot delete the default version of a policy.")
    drop_version(transition, policy, version)
    return iam.DeletePolicyVersionResponse()


def put_version(transition: Transition, policy: ManagedPolicyRecord, number: int, document: str) -> None:
    """Stores a version's document. If it is the default version, it takes effect."""
    record = DocumentRecord(policy_arn(transition.region.partition, policy), document)
    store(transition.state, Table.POLICY_VERSIONS, version_row(policy, number), record)
    if number == policy.default_version:
        store(transition.state, Table.POLICY_DOCUMENTS, policy_row(policy.account, policy.name), record)


def drop_version(transition: Transition, policy: ManagedPolicyRecord, version: VersionRecord) -> None:
    transition.state.delete(Table.POLICY_VERSIONS, version_row(policy, version.number))
    put_policy(transition, replace(policy, versions=tuple(other for other in policy.versions if other != version)))


# Attachments.


def attach_user_policy(transition: Transition, body: commands.AttachUserPolicy) -> iam.AttachUserPolicyResponse:
    user = targets_of(transition, body.operation).user(body.user, attachment_values(body.policy_arn))
    _attach(transition, user, body.policy_arn)
    return iam.AttachUserPolicyResponse()


def attach_role_policy(transition: Transition, body: commands.AttachRolePolicy) -> iam.AttachRolePolicyResponse:
    role = modifiable_role(transition, body.role, body.operation, attachment_values(body.policy_arn))
    _attach(transition, role, body.policy_arn)
    return iam.AttachRolePolicyResponse()


def attach_group_policy(transition: Transition, body: commands.AttachGroupPolicy) -> iam.AttachGroupPolicyResponse:
    group = targets_of(transition, body.operation).group(body.group, attachment_values(body.policy_arn))
    _attach(transition, group, body.policy_arn)
    return iam.AttachGroupPolicyResponse()


def detach_user_policy(transition: Transition, body: commands.DetachUserPolicy) -> iam.DetachUserPolicyResponse:
    user = targets_of(transition, body.operation).user(body.user, attachment_values(body.policy_arn))
    _detach(transition, user, body.policy_arn)
    return iam.DetachUserPolicyResponse()


def detach_role_policy(transition: Transition, body: commands.DetachRolePolicy) -> iam.DetachRolePolicyResponse:
    role = modifiable_role(transition, body.role, body.operation, attachment_values(body.policy_arn))
    _detach(transition, role, body.policy_arn)
    return iam.DetachRolePolicyResponse()


def detach_group_policy(transition: Transition, body: commands.DetachGroupPolicy) -> iam.DetachGroupPolicyResponse:
    group = targets_of(transition, body.operation).group(body.group, attachment_values(body.policy_arn))
    _detach(transition, group, body.policy_arn)
    return iam.DetachGroupPolicyResponse()


def _attach(transition: Transition, holder: Holder, arn: str) -> None:
    """Attaches a policy. As in AWS, attaching it again succeeds and changes nothing."""
    check_attachable(transition, arn)
    if arn in holder.attached:
        return
    noun = noun_of(holder)
    if len(holder.attached) >= _ATTACHMENTS_MAX[noun]:
        raise LimitExceededException(f"Cannot exceed quota for PoliciesPer{noun.title()}: {_ATTACHMENTS_MAX[noun]}")
    changed = replace(holder, attached=tuple(sorted((*holder.attached, arn))))
    check_total_cost(transition.state, changed, transition.budget)
    put_holder(transition.state, changed, replacing=holder)


def _detach(transition: Transition, holder: Holder, arn: str) -> None:
    check_policy_arn(arn)
    if arn not in holder.attached:
        raise NoSuchEntityException(f"Policy {arn} was not found.")
    left = tuple(other for other in holder.attached if other != arn)
    put_holder(transition.state, replace(holder, attached=left), replacing=holder)


# Permissions boundaries. `iam:PermissionsBoundary` is the new boundary when one is set, and the old one otherwise.


def put_user_permissions_boundary(
    transition: Transition, body: commands.PutUserPermissionsBoundary
) -> iam.PutUserPermissionsBoundaryResponse:
    user = targets_of(transition, body.operation).user(body.user, boundary_values(body.permissions_boundary))
    _put_boundary(transition, user, body.permissions_boundary)
    return iam.PutUserPermissionsBoundaryResponse()


def put_role_permissions_boundary(
    transition: Transition, body: commands.PutRolePermissionsBoundary
) -> iam.PutRolePermissionsBoundaryResponse:
    role = modifiable_role(transition, body.role, body.operation, boundary_values(body.permissions_boundary))
    _put_boundary(transition, role, body.permissions_boundary)
    return iam.PutRolePermissionsBoundaryResponse()


def delete_user_permissions_boundary(
    transition: Transition, body: commands.DeleteUserPermissionsBoundary
) -> iam.DeleteUserPermissionsBoundaryResponse:
    _delete_boundary(transition, targets_of(transition, body.operation).user(body.user))
    return iam.DeleteUserPermissionsBoundaryResponse()


def delete_role_permissions_boundary(
    transition: Transition, body: commands.DeleteRolePermissionsBoundary
) -> iam.DeleteRolePermissionsBoundaryResponse:
    _delete_boundary(transition, modifiable_role(transition, body.role, body.operation))
    return iam.DeleteRolePermissionsBoundaryResponse()


def _put_boundary(transition: Transition, identity: UserRecord | RoleRecord, arn: str) -> None:
    check_attachable(transition, arn)
    put_holder(transition.state, replace(identity, boundary=arn), replacing=identity)


def _delete_boundary(transition: Transition, identity: UserRecord | RoleRecord) -> None:
    if not identity.boundary:
        raise NoSuchEntityException(f"The {noun_of(identity)} {identity.name} has no permissions boundary.")
    put_holder(transition.state, replace(identity, boundary=""), replacing=identity)


# Helpers for the handlers above.


def _policy(transition: Transition, arn: str, action: str, values: Values = NO_VALUES) -> ManagedPolicyRecord:
    """Returns a policy of the caller's account, after authorising `action` on it."""
    if is_aws_policy(arn):
        raise AccessDeniedException("AWS managed policies can't be changed or deleted.")
    return targets_of(transition, action).policy(arn, values)


def put_policy(transition: Transition, policy: ManagedPolicyRecord) -> None:
    store(transition.state, Table.MANAGED_POLICIES, policy_row(policy.account, policy.name), policy)


def _check_document(transition: Transition, document: str) -> None:
    if len(_WHITE_SPACE.sub("", document)) > DOCUMENT_CHARACTERS_MAX:
        raise LimitExceededException(f"Cannot exceed quota for PolicySize: {DOCUMENT_CHARACTERS_MAX}")
    check_current_language(read_new_policy(document, PolicyKind.IDENTITY, transition.version))


def _count(transition: Transition, policy: ManagedPolicyRecord, change: int) -> int:
    """Updates and returns the number of policies in the policy's account."""
    counts = load_identity_counts(transition.state, policy.account)
    counts = replace(counts, policies=counts.policies + change)
    store(transition.state, Table.IDENTITY_COUNTS, policy.account.encode(), counts)
    return counts.policies
