"""The handler of `SimulateAccess`: reports whether a principal may perform an action, and which statement decides.

As in AWS, the caller needs `iam:SimulatePrincipalPolicy` on the user or role. It learns as much as that principal would
by making the request. Further details need permission to read them: statements of a key policy or trust policy are
shown only to callers who may get that policy, and a grant only to those who may list grants. Nothing is therefore
revealed about another account's policies. Of the guardrail, only a statement's number and Sid are shown.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from keycluster.cluster.authorisation.assuming import TAG_SESSION
from keycluster.cluster.authorisation.certificate_logins import SET_SOURCE_IDENTITY
from keycluster.cluster.authorisation.denials import denial, owner_hidden, unseen
from keycluster.cluster.authorisation.request_context import NO_VALUES, ContextLoader, Values, values_of_key
from keycluster.cluster.authorisation.simulated_conditions import Conditions
from keycluster.cluster.authorisation.simulated_request import (
    SimulatedAction,
    SimulatedCaller,
    SimulatedRequest,
    Simulation,
    SimulationResult,
    bearer,
    find_principal,
    find_session,
)
from keycluster.cluster.crypto.encryption_context import ContextInvalid, canonical_context
from keycluster.cluster.policies import Decision, PolicyKind, Reason
from keycluster.cluster.policies.decision import LimitKind
from keycluster.cluster.schema.iam.aws_policies import is_aws_policy
from keycluster.cluster.schema.iam.groups import groups_of_user
from keycluster.cluster.schema.iam.identities import SESSION_KEY_PREFIX, load_user
from keycluster.cluster.schema.iam.sessions import SessionTermsRecord
from keycluster.cluster.state_machine.iam.issuers import check_token_accepted
from keycluster.cluster.state_machine.iam.session_terms import check_session_policies, session_terms
from keycluster.cluster.state_machine.iam.targets import IamTargets
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire import access
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    KmsError,
    KMSInternalException,
    NoSuchEntityException,
    ValidationException,
)
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import authorised_once, load_then_analyse
from keycluster.node.kms.serving.handlers.restrictions import refuse_void_restrictions
from keycluster.node.kms.serving.handlers.roles_anywhere.simulation import certificate_holder_for, resource_target
from keycluster.node.kms.serving.issuers.web_identity import verify_for_account

HIDDEN: Final = "the key doesn't exist, or its account doesn't allow it"

_MayOnKey = Callable[[str], bool]
"""Whether the caller itself may perform an action on the simulated key."""
_Analysed = tuple[SimulationResult, SimulatedCaller, tuple[Decision, ...], _MayOnKey]


def simulate_access(call: Invocation, request: access.SimulateAccessRequest) -> access.SimulateAccessResponse:
    call.node.authoriser.precompile(call.caller)
    who, simulation = authorised_once(call, None, partial(_load, call, request))
    if isinstance(simulation, SimulationResult):
        if simulation.is_hidden:
            return _hidden(simulation)
        return _explained(call, simulation, who, (), partial(_may, call, simulation.key))
    return _explained(call, *load_then_analyse(call, partial(_job, call, who, simulation)))


def _job(call: Invocation, who: SimulatedCaller, simulation: Callable[[], SimulationResult]) -> Callable[[], _Analysed]:
    """Returns a job that simulates a request in the caller's account, and decides which details the caller may see."""
    subject = call.node.authoriser.subject(call.caller)
    of_caller = ContextLoader(call.node.authoriser.sender(call.caller)).load([call.caller.account])

    def may(found: SimulationResult, action: str) -> bool:
        if found.record is None:
            return False
        values = values_of_key(found.record)
        request = subject.request(
            action,
            found.key,
            found.record.account,
            lambda name, part: values.get((name, part)) or of_caller(name, part),
        )
        return subject.decide(request, found.policies[0]).allowed

    def analyse() -> _Analysed:
        found = simulation()
        needed = ["kms:GetKeyPolicy", "kms:ListGrants"] if found.decision.grant else ["kms:GetKeyPolicy"]
        allowed = {action for action in needed if may(found, action)}
        return found, who, found.near_misses(), lambda action: action in allowed

    return analyse


def _load(call: Invocation, request: access.SimulateAccessRequest) -> tuple[SimulatedCaller, Simulation]:
    now = call.node.consensus.cluster_time()
    if now is None:
        raise KMSInternalException("This node doesn't know the time yet. Try another node of the region.")
    try:
        canonical_context(request.encryption_context)
    except ContextInvalid as error:
        raise ValidationException(str(error)) from None
    who = _who(call, request, now)
    who = replace(who, subject=who.subject.under(call.node.authoriser.guardrail()))
    asked = SimulatedAction(
        action=request.action_name,
        resource=request.resource,
        encryption_context=request.encryption_context or {},
        conditions=Conditions.read((said.name, said.values) for said in request.conditions or ()),
        target=_target(call, request.action_name, request.resource or ""),
    )
    return who, SimulatedRequest(call.node.view, call.node.region_record, now, who, asked).load()


def _target(call: Invocation, action: str, resource: str) -> tuple[str, Values] | None:
    if action.startswith("rolesanywhere:"):
        return resource_target(call, resource)
    return iam_target(call, resource) if action.startswith("iam:") else None


def iam_target(call: Invocation, reference: str) -> tuple[str, Values] | None:
    """Returns the ARN and condition values that a real IAM request on this resource of the account would have."""
    found: list[tuple[str, Values]] = []
    partition, account = call.node.region_record.partition, call.caller.account
    targets = IamTargets(call.node.view, partition, account, lambda arn, values: found.append((arn, values)))
    arn = reference if reference.startswith("arn:") else targets.arn(reference)
    kind, _, path = arn.removeprefix(targets.arn("")).partition("/")
    by_name = {
        "user": targets.user,
        "role": targets.role,
        "group": targets.group,
        "instance-profile": targets.instance_profile,
    }
    try:
        if kind in by_name:
            by_name[kind](path.rpartition("/")[2])
        elif kind == "policy" or is_aws_policy(arn):
            targets.policy(arn)
    except NoSuchEntityException:
        return arn, NO_VALUES  # The action may be the one that creates it.
    return found[0] if found else (arn, NO_VALUES) if kind == "oidc-provider" else None


def _values_of(call: Invocation, arn: str) -> Values:
    """Returns the condition values of one of the account's users or roles, such as its tags."""
    target = iam_target(call, arn)
    return NO_VALUES if target is None else target[1]


def _who(call: Invocation, request: access.SimulateAccessRequest, now: ClusterTime) -> SimulatedCaller:
    """Returns the principal to simulate. Raises AccessDeniedException unless the caller may simulate it.

    For the holder of an identity token or a certificate, the caller needs the permission on the role.
    """
    view, region = call.node.view, call.node.region_record
    if (request.principal, request.web_identity_token, request.certificate).count(None) != 2:
        raise ValidationException("You must specify either a Principal or a WebIdentityToken or a Certificate")
    if request.principal is not None and request.principal.startswith(SESSION_KEY_PREFIX):
        return _existing_session(call, request, request.principal, now)
    arn, who = find_principal(view, region, call.caller, request.principal or request.resource or "")
    if account_of(arn) != call.caller.account:
        action = call.operation.action
        raise AccessDeniedException(
            f"User: {call.caller.principal} is not authorized to perform: {action} on resource: {arn} because no "
            f"resource-based policy allows the {action} action"
        )
    call.authorise_on(arn, _values_of(call, arn))
    if who is None:
        raise NoSuchEntityException(f"There is no {arn}.")
    terms = _session_terms(call, request)
    if terms is not None:
        if request.principal is None or who.subject.principal.type != "AssumedRole":
            raise ValidationException("Session policies and session tags can only be simulated for a role")
        check_session_policies(view, region.version, call.caller.account, terms)
        return find_principal(view, region, call.caller, request.principal, terms)[1] or who
    if request.certificate is not None:
        return certificate_holder_for(call, request.certificate, arn, now)
    if request.web_identity_token is None:
        return who
    token = verify_for_account(request.web_identity_token, view, call.caller.account, now)
    check_token_accepted(view, call.caller.account, token.identity)
    tags = SessionTermsRecord(tags=token.tags, transitive_tag_keys=token.transitive_tag_keys)
    session_terms(tags, version=region.version)  # Rejects invalid tags, as the real request would.
    return bearer(region, call.caller, token.identity, tags, token.session_name)


def _existing_session(
    call: Invocation, request: access.SimulateAccessRequest, access_key_id: str, now: ClusterTime
) -> SimulatedCaller:
    region, account = call.node.region_record, call.caller.account
    who = find_session(call.node.view, region, now, call.caller, access_key_id)
    arn = f"arn:{region.partition}:iam::{account}:role/" if who is None else who.subject.principal.identity_arn
    with owner_hidden(call.caller.principal, call.operation.action, access_key_id):
        call.authorise_on(arn, _values_of(call, arn))
    if who is None:
        raise NoSuchEntityException(
            f"The account has no session with the access key id {access_key_id}. It may have expired or been revoked."
        )
    if _session_terms(call, request) is not None:
        raise ValidationException("An existing session has its own session policies and session tags")
    return who


def _session_terms(call: Invocation, request: access.SimulateAccessRequest) -> SessionTermsRecord | None:
    refuse_void_restrictions(call, request.session_policy, PolicyKind.IDENTITY)
    tags = tuple((request.session_tags or {}).items())
    asked = SessionTermsRecord(request.session_policy or "", request.session_policy_arns or (), tags)
    return session_terms(asked, version=call.node.region_record.version)


def _hidden(found: SimulationResult) -> access.SimulateAccessResponse:
    request = found.request
    return access.SimulateAccessResponse(
        allowed=False,
        principal=request.principal.arn,
        resource=request.resource,
        reason=HIDDEN,
        message=unseen(request.principal.arn, request.action).message,
    )


def _explained(
    call: Invocation, found: SimulationResult, who: SimulatedCaller, near_misses: tuple[Decision, ...], may: _MayOnKey
) -> access.SimulateAccessResponse:
    request, decision = found.request, found.decision
    reads_policy = _may_read_role(call, found) if found.role else may("kms:GetKeyPolicy")
    groups = _groups_by_policy(call, who)
    near = (_statement(miss, groups, reads_policy=reads_policy) for miss in near_misses)
    return access.SimulateAccessResponse(
        allowed=decision.allowed,
        principal=request.principal.arn,
        subject=(None if who.certificate is None else who.certificate.name)
        if who.token is None
        else who.token.values("sub")[0],
        resource=request.resource,
        reason=decision.reason.value,
        message=None if decision.allowed else denial(request, decision).message,
        statement=_statement(decision, groups, reads_policy=reads_policy),
        grant_id=decision.grant if decision.grant and may("kms:ListGrants") else None,
        missing=_missing(found),
        near_misses=tuple(statement for statement in near if statement is not None),
        denied_action=request.action
        if request.action in (TAG_SESSION, SET_SOURCE_IDENTITY) and not decision.allowed
        else None,
    )


def _groups_by_policy(call: Invocation, who: SimulatedCaller) -> dict[str, str]:
    """Maps the ARN of each managed policy that a user has only through groups to the name of one of them."""
    name = who.subject.principal.user_name
    user = load_user(call.node.view, who.caller.account, name) if name else None
    if user is None:
        return {}
    groups = groups_of_user(call.node.view, user)
    return {arn: group.name for group in groups for arn in group.attached if arn not in user.attached}


def _missing(found: SimulationResult) -> str | None:
    """Returns the type of policy whose lack of an Allow statement caused the denial, or None if there is no denial of
    this kind."""
    if found.decision.limit is not None and found.decision.reason is not Reason.DENIED:
        limit = found.decision.limit.value
        return None if found.decision.limit is LimitKind.GUARDRAIL else limit  # It has no Allow to lack.
    if found.decision.reason is Reason.NO_IDENTITY_POLICY:
        return PolicyKind.IDENTITY.value
    if found.decision.reason is not Reason.NO_RESOURCE_POLICY:
        return None
    return PolicyKind.TRUST.value if found.role else PolicyKind.KEY.value


def _may_read_role(call: Invocation, found: SimulationResult) -> bool:
    try:
        call.node.authoriser.check_on(
            call.caller, "iam:GetRole", found.role, None, of_resource=_values_of(call, found.role)
        )
    except AccessDeniedException:
        return False
    return True


def _may(call: Invocation, key: str, action: str) -> bool:
    """Whether the caller itself may perform `action` on the key."""
    try:
        return bool(key) and call.node.resolve(key, call.caller, action=action) is not None
    except KmsError:
        return False


def _statement(decision: Decision, groups: dict[str, str], *, reads_policy: bool) -> access.Statement | None:
    """Returns the deciding statement's location, or None if there is none or the caller may not read its policy."""
    if decision.kind is None or (decision.kind is not PolicyKind.IDENTITY and not reads_policy):
        return None
    return access.Statement(
        policy_type=(decision.limit or decision.kind).value,
        policy_name="" if decision.limit is LimitKind.GUARDRAIL else decision.policy,
        number=decision.statement,
        sid=decision.sid or None,
        group=groups.get(decision.policy) if decision.kind is PolicyKind.IDENTITY and decision.limit is None else None,
    )


HANDLERS: Final[dict[str, Handler]] = {"SimulateAccess": simulate_access}
