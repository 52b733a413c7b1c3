"""Request handlers for key policies."""

from collections.abc import Callable
from functools import partial
from typing import Final

from keycluster.cluster.authorisation.policy import POLICY_NAME, default_policy
from keycluster.cluster.authorisation.principal_names import shown_policy
from keycluster.cluster.authorisation.resolve import resolve
from keycluster.cluster.authorisation.stored_policies import is_cheap_to_read, read_new_policy
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, in_thread
from keycluster.node.kms.serving.handlers.pagination import Listing, position_of
from keycluster.node.kms.serving.handlers.restrictions import refuse_void_restrictions


def check_new_policy(call: Invocation, policy: str, stored: Callable[[], str] | None = None) -> None:
    """Raises the errors that `apply` would raise for a policy, as far as they don't depend on the state, and refuses
    void restrictions."""
    if not call.computed:  # Otherwise an earlier run of the handler has checked it.

        def read() -> None:
            read_new_policy(policy, PolicyKind.KEY, SERVING.version)

        if is_cheap_to_read(policy):
            read()
        else:
            in_thread(call, "policy", Cost.POLICIES, read)
    refuse_void_restrictions(call, policy, PolicyKind.KEY, stored)


def authorised_policy(call: Invocation, reference: str, body: Body) -> str:
    """Returns a key's policy, if this node's state allows the caller the command on that key."""
    node, action = call.node, call.operation.action
    key = resolve(node.view, reference, call.caller, node.region_record, action=action, aliases=False)
    node.authoriser.check_command(call.caller, action, node.cached_key(key.key_id), body)
    return own_policy(node.view, key)


def own_policy(state: StateReader, key: KeyRecord) -> str:
    """Returns the policy as GetKeyPolicy shows it, or "" if it is the default one."""
    return shown_policy(state, key.policy or "", key.policy_names)


def put_key_policy(call: Invocation, request: wire.PutKeyPolicyRequest) -> PutKeyPolicy:
    if request.policy_name not in (None, POLICY_NAME):
        raise ValidationException("Invalid policy name", reason=f"The only name is {POLICY_NAME}.")
    body = PutKeyPolicy(request.key_id, request.policy, bool(request.bypass_policy_lockout_safety_check))
    check_new_policy(call, request.policy, partial(authorised_policy, call, request.key_id, body))
    return body


def get_key_policy(call: Invocation, request: wire.GetKeyPolicyRequest) -> wire.GetKeyPolicyResponse:
    key = call.record(request.key_id)
    if request.policy_name not in (None, POLICY_NAME):
        raise ValidationException("Invalid policy name", reason=f"The only name is {POLICY_NAME}.")
    policy = key.policy
    if policy is None:
        policy = default_policy(key.account, call.node.region_record.partition)
    return wire.GetKeyPolicyResponse(
        policy=shown_policy(call.node.view, policy, key.policy_names), policy_name=POLICY_NAME
    )


def list_key_policies(call: Invocation, request: wire.ListKeyPoliciesRequest) -> wire.ListKeyPoliciesResponse:
    """Lists a key's only policy name. There is just one page, so no response has a marker."""
    key = call.record(request.key_id)
    after = position_of(call, Listing("ListKeyPolicies", call.caller, key.key_id), request.marker)
    return wire.ListKeyPoliciesResponse(policy_names=() if after == POLICY_NAME else (POLICY_NAME,), truncated=False)


HANDLERS: Final[dict[str, Handler]] = {
    "PutKeyPolicy": put_key_policy,
    "GetKeyPolicy": get_key_policy,
    "ListKeyPolicies": list_key_policies,
}
