"""Request handlers for the guardrail, and for resetting a key's policy."""

from functools import partial
from typing import Final

import msgspec

from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.void_restrictions import check_restrictions
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.schema.accounts.guardrail import ResetKeyPolicy, SetGuardrail, load_guardrail
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.state_machine.accounts.guardrail import check_guardrail
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import NotFoundException
from keycluster.node.operations.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction


async def get_guardrail(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    guardrail = await node.read(lambda view: load_guardrail(view, node.context.region_record))
    if guardrail is None:
        return admin.GetGuardrailResponse()
    return admin.GetGuardrailResponse(policy=guardrail.policy, updated=guardrail.updated / SECOND)


async def set_guardrail(node: OperatorContext, call: OperatorCall) -> msgspec.Struct:
    """Checks the policy before it proposes it, so that no officers are asked to approve an invalid one."""
    if text := call.request.policy:
        await node.read(lambda view: check_guardrail(view, text, node.context.region_record.version))
        stored = await node.read(lambda view: load_guardrail(view, node.context.region_record))
        previous = "" if stored is None else stored.policy
        await node.compute(partial(check_restrictions, text, PolicyKind.IDENTITY, previous, is_guardrail=True))
    await node.propose(call, SetGuardrail(text or None))
    return admin.SetGuardrailResponse()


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
