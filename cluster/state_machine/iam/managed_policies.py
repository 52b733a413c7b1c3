"""Applies the commands for managed policies and their versions."""

import re
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.issuer_claims import check_issuers
from keycluster.cluster.authorisation.request_context import NO_VALUES, Values
from keycluster.cluster.authorisation.stored_policies import read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.document import check_current_language
from keycluster.cluster.schema.iam.aws_policies import is_aws_policy
from keycluster.cluster.schema.iam.identities import POLICY_NAME_CHARACTERS_MAX, load_identity_counts
from keycluster.cluster.schema.iam.managed_policies import (
    DOCUMENT_CHARACTERS_MAX,
    POLICIES_MAX,
    POLICY_ID_PATTERN,
    VERSIONS_MAX,
    AttachmentCountsRecord,
    CreatePolicy,
    CreatePolicyVersion,
    DeletePolicy,
    DeletePolicyVersion,
    DocumentRecord,
    ManagedPolicyRecord,
    SetDefaultPolicyVersion,
    VersionRecord,
    find_version,
    load_attachment_counts,
    load_version,
    policy_arn,
    policy_row,
    version_row,
)
from keycluster.cluster.schema.limits import check_length
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.state_machine.iam.descriptions import policy_description, version_description
from keycluster.cluster.state_machine.iam.identities import (
    DESCRIPTION_CHARACTERS_MAX,
    check_name,
    check_path,
    targets_of,
)
from keycluster.cluster.state_machine.iam.tag_rules import with_tags
from keycluster.cluster.state_machine.iam.targets import check_policy_arn, request_tag_values
from keycluster.cluster.state_machine.transition import PROPOSER_BEHIND, Handlers, Transition
from keycluster.cluster.wire import iam
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    DeleteConflictException,
    EntityAlreadyExistsException,
    KMSInternalException,
    LimitExceededException,
    ValidationException,
)

_WHITE_SPACE: Final = re.compile(r"\s", re.ASCII)


def create_policy(transition: Transition, body: CreatePolicy) -> iam.CreatePolicyResponse:
    new = new_policy(transition, body.policy_name, body.path, body.unique_id)
    arn, values = policy_arn(transition.region.partition, new), request_tag_values(body.tags)
    transition.authorise_on(arn, transition.action, values)
    if body.tags:
        transition.authorise_on(arn, "iam:TagPolicy", values)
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


def delete_policy(transition: Transition, body: DeletePolicy) -> iam.DeletePolicyResponse:
    policy = find_policy(transition, body.policy_arn)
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


def create_policy_version(transition: Transition, body: CreatePolicyVersion) -> iam.CreatePolicyVersionResponse:
    policy = find_policy(transition, body.policy_arn)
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
    transition: Transition, body: SetDefaultPolicyVersion
) -> iam.SetDefaultPolicyVersionResponse:
    policy = find_policy(transition, body.policy_arn)
    number = find_version(policy, body.policy_arn, body.version_id).number
    if load_version(transition.state, policy, number).document != body.document:
        raise KMSInternalException(PROPOSER_BEHIND)
    policy = replace(policy, default_version=number)
    put_policy(transition, policy)
    put_version(transition, policy, number, body.document)
    return iam.SetDefaultPolicyVersionResponse()


def delete_policy_version(transition: Transition, body: DeletePolicyVersion) -> iam.DeletePolicyVersionResponse:
    policy = find_policy(transition, body.policy_arn)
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


def find_policy(transition: Transition, arn: str, values: Values = NO_VALUES) -> ManagedPolicyRecord:
    """Returns a policy of the caller's account, after authorising `action` on it."""
    if is_aws_policy(arn):
        raise AccessDeniedException("AWS managed policies can't be changed or deleted.")
    return targets_of(transition).policy(arn, values)


def put_policy(transition: Transition, policy: ManagedPolicyRecord) -> None:
    store(transition.state, Table.MANAGED_POLICIES, policy_row(policy.account, policy.name), policy)


def _check_document(transition: Transition, document: str) -> None:
    if len(_WHITE_SPACE.sub("", document)) > DOCUMENT_CHARACTERS_MAX:
        raise LimitExceededException(f"Cannot exceed quota for PolicySize: {DOCUMENT_CHARACTERS_MAX}")
    parsed = read_new_policy(document, PolicyKind.IDENTITY, transition.version)
    check_current_language(parsed)
    check_issuers(transition.state, parsed, transition.version)


def _count(transition: Transition, policy: ManagedPolicyRecord, change: int) -> int:
    """Updates and returns the number of policies in the policy's account."""
    counts = load_identity_counts(transition.state, policy.account)
    counts = replace(counts, policies=counts.policies + change)
    store(transition.state, Table.IDENTITY_COUNTS, policy.account.encode(), counts)
    return counts.policies


HANDLERS: Final[Handlers] = {
    CreatePolicy: create_policy,
    DeletePolicy: delete_policy,
    CreatePolicyVersion: create_policy_version,
    SetDefaultPolicyVersion: set_default_policy_version,
    DeletePolicyVersion: delete_policy_version,
}
