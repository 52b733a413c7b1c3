"""Adds an explanation to an error from `apply`, for clients of the native API (`KmsError.reason`).

`apply` stores only AWS's message, which often doesn't name the cause. The node that received the request still has the
request, and has applied the command, so it repeats the failed check. Reasons aren't replicated, and can be reworded in
any release.
"""

from typing import Any

from keycluster.cluster.policies import PolicyKind, read_policy
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.state_machine.iam.identities import identities_behind
from keycluster.cluster.state_machine.keys.imports import WRONG_MATERIAL, wrong_length
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire import iam
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import IncorrectKeyMaterialException, KmsError, MalformedPolicyDocumentException
from keycluster.node.kms.serving.framework.node_context import NodeContext

EXPLAINABLE = (MalformedPolicyDocumentException, IncorrectKeyMaterialException)
"""The errors that can be explained. `apply` raises them only after it has authorised the caller."""


def reason_for(refusal: KmsError, request: Any, node: NodeContext) -> str:
    """Returns the explanation for an error, or "" if there is nothing to add to its message."""
    match request:
        case wire.CreateKeyRequest() | wire.PutKeyPolicyRequest():
            return _policy_fault(refusal, request.policy or "", PolicyKind.KEY, node)
        case (
            iam.PutUserPolicyRequest()
            | iam.PutRolePolicyRequest()
            | iam.PutGroupPolicyRequest()
            | iam.CreatePolicyRequest()
            | iam.CreatePolicyVersionRequest()
        ):
            return _policy_fault(refusal, request.policy_document, PolicyKind.IDENTITY, node)
        case iam.CreateRoleRequest():
            return _policy_fault(refusal, request.assume_role_policy_document, PolicyKind.TRUST, node)
        case iam.UpdateAssumeRolePolicyRequest():
            return _policy_fault(refusal, request.policy_document, PolicyKind.TRUST, node)
        case wire.ImportKeyMaterialRequest() if refusal.message == WRONG_MATERIAL:
            return _material_size(KeyId(request.key_id.rpartition("/")[2]), node)
    return ""


def _policy_fault(refusal: KmsError, text: str, kind: PolicyKind, node: NodeContext) -> str:
    try:
        identities_behind(
            node.view, read_policy(text, kind, SERVING.for_new_policy(), version=node.region_record.version)
        )
    except KmsError as fault:
        return fault.reason if fault.message == refusal.message else ""
    return ""


def _material_size(key_id: KeyId, node: NodeContext) -> str:
    key = node.cached_key(key_id)
    if key is None:
        return ""
    return f"The key spec is {key.spec.name}." if key.spec.is_pair else wrong_length(key.spec)
