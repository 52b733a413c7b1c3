"""Request handlers for the guardrail, and for resetting a key's policy."""

import json
from typing import Final

import msgspec

from keycluster.cluster.authorisation.assuming import TAG_SESSION
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.policies.budget import READ_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.elements import read_actions, strings
from keycluster.cluster.schema.accounts.guardrail import ResetKeyPolicy, SetGuardrail, load_guardrail
from keycluster.cluster.schema.iam.instance_profiles import PASS_ROLE
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.state_machine.accounts.guardrail import check_guardrail
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import LimitExceededException, MalformedPolicyDocumentException, NotFoundException
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.operations.handlers.audit.trails import TRAIL_HANDLERS

_CHECK_STEPS_MAX: Final = 10 * READ_STEPS_MAX
_UNGUARDED: Final = ("sts:GetCallerIdentity", "ListNodes")
"""No policy decides these, because clients need them to connect."""
_OPERATIONS: Final = (*OPERATIONS.values(), *(operation for operation, _, _ in TRAIL_HANDLERS))
_ACTIONS: Final = frozenset(
    action.lower()
    for operation in _OPERATIONS
    if operation.plane is not Plane.OPERATOR and operation.name not in _UNGUARDED
    for action in (operation.action, operation.destination_action, PASS_ROLE, TAG_SESSION)
    if action
)


async def get_guardrail(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    guardrail = await node.read(lambda view: load_guardrail(view, node.context.region_record))
    if guardrail is None:
        return admin.GetGuardrailResponse()
    return admin.GetGuardrailResponse(policy=guardrail.policy, updated=guardrail.updated / SECOND)


async def set_guardrail(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    """Checks the policy before it proposes it, so that no officers are asked to approve an invalid one."""
    if text := call.request.policy:
        await node.read(lambda view: check_guardrail(view, text, node.context.region_record.version))
        try:
            _check_actions(text)
        except OverBudget:
            raise LimitExceededException("The guardrail has too many actions with wildcards") from None
    await node.propose(call, SetGuardrail(text or None))
    return admin.SetGuardrailResponse()


def _check_actions(text: str) -> None:
    """Rejects a Deny that could never apply. `apply` can't, because the list of actions grows with each release."""
    statements, meter = json.loads(text)["Statement"], Meter(_CHECK_STEPS_MAX)
    for number, statement in enumerate(statements if isinstance(statements, list) else [statements], 1):
        for pattern in strings(statement.get("Action", [])):
            matcher = read_actions([pattern], meter)
            if not any(matcher.matches(action, meter) for action in _ACTIONS):
                raise MalformedPolicyDocumentException(
                    f"Statement {number}: {json.dumps(pattern[:100])} matches no action that a guardrail can deny"
                )


async def reset_key_policy(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    reference: str = call.request.key_id
    key = await node.read(lambda view: load_key(view, KeyId(reference.rpartition(":key/")[2])))
    # A multi-Region key has the same id in each region, so an ARN from another one must not reset this one.
    if key is None or reference not in (key.key_id, key_arn(node.context.region_record, key.account, key.key_id)):
        raise NotFoundException(f"This region has no key with the id or ARN {reference}")
    outcome = await node.propose(call, ResetKeyPolicy(key.key_id))
    return msgspec.msgpack.decode(outcome, type=admin.ResetKeyPolicyResponse)


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "GetGuardrail": get_guardrail,
    "SetGuardrail": set_guardrail,
    "ResetKeyPolicy": reset_key_policy,
}
