"""Request handlers for managed policies and their versions."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.iam.managed_policies import (
    POLICY_ID_PREFIX,
    CreatePolicy,
    CreatePolicyVersion,
    DeletePolicy,
    DeletePolicyVersion,
    ManagedPolicyRecord,
    SetDefaultPolicyVersion,
    aws_managed_policy,
    find_version,
    load_attachment_counts,
    load_policy,
    load_version,
    managed_policies_of,
    policy_arn,
)
from keycluster.cluster.state_machine.iam.descriptions import policy_description, version_description
from keycluster.cluster.state_machine.iam.tag_rules import stored_tags
from keycluster.cluster.state_machine.iam.targets import IamTargets
from keycluster.cluster.wire import iam
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.handlers.iam.aws_policy_names import aws_policy_paths, check_known
from keycluster.node.kms.serving.handlers.iam.pages import numbered_page, rows_page
from keycluster.node.kms.serving.handlers.iam.targets import targets_of
from keycluster.node.kms.serving.handlers.restrictions import refuse_void_restrictions
from keycluster.node.kms.upkeep.identity.access_keys import generate_id

_AWS_MARKER: Final = "aws:"
"""The prefix of the markers of AWS managed policies, which are listed after the account's own. No name has a colon."""


def create_policy(call: Invocation, request: iam.CreatePolicyRequest) -> CreatePolicy:
    refuse_void_restrictions(call, request.policy_document, PolicyKind.IDENTITY)
    return CreatePolicy(
        policy_name=request.policy_name,
        path=request.path or "/",
        unique_id=generate_id(POLICY_ID_PREFIX, call.node.entropy),
        document=request.policy_document,
        description=request.description or "",
        tags=stored_tags(request.tags),
    )


def set_default_policy_version(
    call: Invocation, request: iam.SetDefaultPolicyVersionRequest
) -> SetDefaultPolicyVersion:
    view, document = call.node.view, ""
    policy = load_policy(view, call.node.region_record.partition, call.caller.account, request.policy_arn)
    if policy is not None:
        numbers = (version.number for version in policy.versions if version.version_id == request.version_id)
        document = "".join(load_version(view, policy, number).document for number in numbers)
    return SetDefaultPolicyVersion(request.policy_arn, request.version_id, document)


def delete_policy(call: Invocation, request: iam.DeletePolicyRequest) -> DeletePolicy:
    return DeletePolicy(request.policy_arn)


def create_policy_version(call: Invocation, request: iam.CreatePolicyVersionRequest) -> CreatePolicyVersion:
    def stored() -> str:
        policy = find_policy(call, request.policy_arn)
        return load_version(call.node.view, policy, policy.default_version).document

    refuse_void_restrictions(call, request.policy_document, PolicyKind.IDENTITY, stored)
    return CreatePolicyVersion(request.policy_arn, request.policy_document, bool(request.set_as_default))


def delete_policy_version(call: Invocation, request: iam.DeletePolicyVersionRequest) -> DeletePolicyVersion:
    return DeletePolicyVersion(request.policy_arn, request.version_id)


def get_policy(call: Invocation, request: iam.GetPolicyRequest) -> iam.GetPolicyResponse:
    return iam.GetPolicyResponse(policy=_description(targets_of(call), find_policy(call, request.policy_arn)))


def list_policies(call: Invocation, request: iam.ListPoliciesRequest) -> iam.ListPoliciesResponse:
    """Lists the account's policies, then the AWS managed ones. As in AWS, the list leaves out tags."""
    targets = targets_of(call)
    call.authorise_on(targets.arn("policy/"))
    page, marker = rows_page(partial(_policies, targets, request.scope or "All"), request)
    found = (policy for _, policy in page if policy.path.startswith(request.path_prefix or "/"))
    described = (_description(targets, replace(policy, tags=())) for policy in found)
    policies = tuple(policy for policy in described if _is_used_as_asked(policy, request))
    return iam.ListPoliciesResponse(policies=policies, is_truncated=marker is not None, marker=marker)


def _policies(targets: IamTargets, scope: str, *, after: str, limit: int) -> list[tuple[str, ManagedPolicyRecord]]:
    if scope != "AWS" and not after.startswith(_AWS_MARKER):
        if own := list(managed_policies_of(targets.state, targets.account, after=after, limit=limit)):
            return [(policy.name, policy) for policy in own]
        after = ""
    paths = () if scope == "Local" else aws_policy_paths(after=after.removeprefix(_AWS_MARKER), limit=limit)
    return [(_AWS_MARKER + path, aws_managed_policy(path)) for path in paths]


def _is_used_as_asked(policy: iam.Policy, request: iam.ListPoliciesRequest) -> bool:
    counts = {
        "PermissionsPolicy": policy.attachment_count,
        "PermissionsBoundary": policy.permissions_boundary_usage_count,
    }
    if request.policy_usage_filter is not None:
        return counts[request.policy_usage_filter] > 0
    return not request.only_attached or any(counts.values())


def get_policy_version(call: Invocation, request: iam.GetPolicyVersionRequest) -> iam.GetPolicyVersionResponse:
    policy = find_policy(call, request.policy_arn)
    version = find_version(policy, request.policy_arn, request.version_id)
    document = load_version(call.node.view, policy, version.number).document
    return iam.GetPolicyVersionResponse(policy_version=version_description(policy, version, document))


def list_policy_versions(call: Invocation, request: iam.ListPolicyVersionsRequest) -> iam.ListPolicyVersionsResponse:
    policy = find_policy(call, request.policy_arn)
    versions, marker = numbered_page([version_description(policy, one) for one in reversed(policy.versions)], request)
    return iam.ListPolicyVersionsResponse(versions=versions, is_truncated=marker is not None, marker=marker)


def find_policy(call: Invocation, arn: str) -> ManagedPolicyRecord:
    policy = targets_of(call).policy(arn)
    check_known(arn)
    return policy


def _description(targets: IamTargets, policy: ManagedPolicyRecord) -> iam.Policy:
    counts = load_attachment_counts(targets.state, targets.account, policy_arn(targets.partition, policy))
    return policy_description(targets.partition, policy, counts)


HANDLERS: Final[dict[str, Handler]] = {
    "iam:CreatePolicy": create_policy,
    "iam:GetPolicy": get_policy,
    "iam:ListPolicies": list_policies,
    "iam:DeletePolicy": delete_policy,
    "iam:CreatePolicyVersion": create_policy_version,
    "iam:GetPolicyVersion": get_policy_version,
    "iam:ListPolicyVersions": list_policy_versions,
    "iam:SetDefaultPolicyVersion": set_default_policy_version,
    "iam:DeletePolicyVersion": delete_policy_version,
}
