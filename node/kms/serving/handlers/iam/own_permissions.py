"""The handler of `GetCallerPermissions`: finds the actions that the caller would be denied, whatever its request said.

It needs no permission, because the caller learns less than by trying the actions: nothing about the deciding policy,
and nothing about another account. It never claims that an action is allowed. It also names the caller's own account.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from keycluster.cluster.authorisation.denials import HiddenKeyDenied
from keycluster.cluster.authorisation.grants import grantee_names
from keycluster.cluster.authorisation.request_context import values_of_key
from keycluster.cluster.authorisation.resolve import resolve
from keycluster.cluster.authorisation.simulated_conditions import Conditions
from keycluster.cluster.authorisation.simulated_request import (
    SimulatedAction,
    SimulatedCaller,
    SimulatedRequest,
    SimulationResult,
)
from keycluster.cluster.policies import Reason
from keycluster.cluster.policies.condition_keys import SUSPENSION
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.keys.grants import OPERATIONS, load_grantee, operation_names
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.wire.access import GetCallerPermissionsRequest, GetCallerPermissionsResponse
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import KMSInternalException, ValidationException
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import Cost, load_then_analyse
from keycluster.node.kms.serving.handlers.iam.simulation import iam_target

STEPS_MAX: Final = 5_000_000
"""Once the policies have cost this much, the remaining actions aren't decided, and so aren't reported as denied."""
_SERVICES: Final = ("kms:", "iam:")
"""Other actions aren't decided: the result for `sts:AssumeRole` would reveal which roles exist."""
_GRANTABLE: Final = frozenset(f"kms:{name}" for name in OPERATIONS)
_GLOBAL_PARAMETERS: Final = ("aws:RequestTag", "aws:TagKeys")
"""The other `aws:` condition keys describe the caller, the resource or the time."""


def get_caller_permissions(call: Invocation, request: GetCallerPermissionsRequest) -> GetCallerPermissionsResponse:
    resource = request.resource or "*"
    if resource.startswith("arn:") and account_of(resource) != call.caller.account:
        raise ValidationException("The resource must be in the caller's account")
    call.node.authoriser.precompile(call.caller)
    call.node.authoriser.check_guardrail(call.caller, call.operation.action)
    actions = tuple(dict.fromkeys(action for action in request.action_names if action.startswith(_SERVICES)))
    return load_then_analyse(call, partial(_load, call, actions, resource), Cost.OWN_PERMISSIONS)


def _load(call: Invocation, actions: tuple[str, ...], resource: str) -> Callable[[], GetCallerPermissionsResponse]:
    node, now = call.node, call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    subject = node.authoriser.subject(call.caller)
    who = SimulatedCaller(call.caller, subject, session_begin=node.authoriser.sender(call.caller).session_begin)
    simulations = {}
    for action in actions:
        target = iam_target(call, resource) if action.startswith("iam:") else None
        asked = SimulatedAction(action, resource, {}, Conditions.read(()), target)
        simulations[action] = SimulatedRequest(node.view, node.region_record, now, who, asked).load()
    on_key = next((action for action in actions if action in _GRANTABLE), None)
    granted = _granted(call, who, on_key, resource) if on_key else set()
    account_name = load_account(node.view, call.caller.account).name or None
    access_key = load_access_key(node.view, call.caller.access_key_id)
    is_operator = access_key is not None and bool(access_key.operator or access_key.scope)

    def analyse() -> GetCallerPermissionsResponse:
        denied, steps = [], 0
        for action, simulation in simulations.items():
            found = simulation if isinstance(simulation, SimulationResult) else simulation()
            may_be_granted = action in granted and found.decision.reason is not Reason.DENIED
            if not may_be_granted and _is_always_denied(who, found):
                denied.append(action)
            limiting = (policy for limit in found.limits for policy in limit.policies)
            steps += 3 * sum(policy.steps for policy in (*found.policies, *limiting))  # For up to three decisions.
            if steps >= STEPS_MAX:
                break
        return GetCallerPermissionsResponse(
            denied_actions=tuple(denied), account_name=account_name, is_operator=is_operator
        )

    return analyse


def _granted(call: Invocation, who: SimulatedCaller, action: str, reference: str) -> set[str]:
    """Returns the actions of the caller's grants on a key, whatever their constraints."""
    view = call.node.view
    try:
        key = resolve(view, reference, call.caller, call.node.region_record, action=action, aliases=True)
    except HiddenKeyDenied:
        return set()
    grantees = (load_grantee(view, key.key_id, name) for name in grantee_names(who.subject.principal))
    forms = (form for grantee in grantees if grantee is not None for form in grantee.forms)
    return {f"kms:{name}" for form in forms for name in operation_names(form.operations)}


def _is_always_denied(who: SimulatedCaller, found: SimulationResult) -> bool:
    """Repeats a denial, to see whether it has tested a value that another request could choose differently."""
    if found.decision.allowed:
        return False
    request, tested = found.request, set[str]()
    is_any_resource = request.resource == "*" and request.action.startswith("iam:")
    if is_any_resource and (found.decision.reason is Reason.DENIED or found.near_misses()):
        return False

    def recording(name: str, part: str) -> tuple[str, ...]:
        if name != SUSPENSION:  # Every decision asks for it, and no request chooses it.
            tested.add(name)
        return request.context(name, part)

    who.subject.decide(replace(request, context=recording), found.policies[0] if found.record else None)
    of_key = {name for name, _ in values_of_key(found.record)} if found.record else set()
    return all(name in of_key or (name.startswith("aws:") and name not in _GLOBAL_PARAMETERS) for name in tested)


HANDLERS: Final[dict[str, Handler]] = {"GetCallerPermissions": get_caller_permissions}
