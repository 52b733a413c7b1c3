"""Simulates a request, to report whether a principal may perform an action, and why.

The decision is made by the same functions as for real requests. Condition values are derived from the principal, the
action and the resource, and the caller may supply more (`SimulatedAction`). Everything else is as in the simplest
request of its kind, sent now, from the caller's own address and connection.

This module doesn't check that the caller may see the result: `node/kms/serving/handlers/iam/simulation.py` does.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Final

from msgspec.structs import replace

from keycluster.cluster.authorisation.action_names import ACTIONS, suggestion
from keycluster.cluster.authorisation.assuming import TAG_SESSION, decide_on_role, trust_policy_of, values_of_assuming
from keycluster.cluster.authorisation.authorise import judge_on, judge_on_key
from keycluster.cluster.authorisation.certificate_logins import decide_certificate_login
from keycluster.cluster.authorisation.denials import HiddenKeyDenied
from keycluster.cluster.authorisation.grants import allowing_grant, given_by, grantee_in, use
from keycluster.cluster.authorisation.policy import policy_for_handler, policy_of
from keycluster.cluster.authorisation.principal_policies import load_identity_policies, load_session_policies
from keycluster.cluster.authorisation.principals import (
    Subject,
    compile_subject,
    principal_for,
    subject_of,
    token_context,
    token_subject,
)
from keycluster.cluster.authorisation.request_context import (
    CONTEXT_PAIR,
    NO_VALUES,
    REQUEST_ALIAS,
    ContextLoader,
    Sender,
    Values,
    condition_fields,
    values_of_command,
    values_of_key,
    values_of_request,
)
from keycluster.cluster.authorisation.resolve import NO_KEY, alias_arn, key_arn, resolve
from keycluster.cluster.authorisation.simulated_conditions import Conditions
from keycluster.cluster.policies import (
    AccessRequest,
    Context,
    Decision,
    Policy,
    Reason,
    near_misses,
    root,
)
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.policies.deciding import Limit
from keycluster.cluster.policies.principal_element import InvalidPrincipal, read_named
from keycluster.cluster.policies.principals import certificate_holder
from keycluster.cluster.schema.accounts.records import suspended_source
from keycluster.cluster.schema.command_parts import Body, NewBackingKey
from keycluster.cluster.schema.commands import Caller, certificate_caller, web_identity_caller
from keycluster.cluster.schema.iam.credentials import LoginCertificate, WebIdentity, load_access_key
from keycluster.cluster.schema.iam.identities import (
    RoleRecord,
    Tags,
    load_role,
    load_user,
    role_arn,
    session_arn,
    user_arn,
)
from keycluster.cluster.schema.iam.instance_profiles import PASS_ROLE, PASSED_TO_INSTANCES
from keycluster.cluster.schema.iam.sessions import NO_TERMS, SessionTermsRecord, load_session_terms
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.keys.grants import CreateGrant
from keycluster.cluster.schema.keys.lifecycle import CreateKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.operation import Operation, Plane, Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.roles_anywhere.logins import CREATE_SESSION
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.errors import NoSuchEntityException, ValidationException

SESSION: Final = "simulated"
"""The session name that is used if the caller names only a role."""

_ACTIONS: Final[dict[str, Operation]] = {
    action: operation
    # If a native operation shares the action of one of AWS's, such as kms:DisableKey, the latter stands for it.
    for operation in sorted(OPERATIONS.values(), key=lambda one: one.is_aws)
    for action in (operation.action, operation.destination_action)
    if action and operation.plane is not Plane.OPERATOR and operation.service is not Service.STS
}
_ASSUME_ROLE: Final = "sts:AssumeRole"
_ASSUME_AS_BEARER: Final = "sts:AssumeRoleWithWebIdentity"
_NO_KEY_POLICY: Final = frozenset({"kms:ListAliases"})
"""Actions that only identity policies decide, although their requests may name a key."""
_LISTS: Final = {
    "iam:ListUsers": "user/",
    "iam:ListRoles": "role/",
    "iam:ListGroups": "group/",
    "iam:ListPolicies": "policy/",
    "iam:ListInstanceProfiles": "instance-profile/",
}
"""Maps each IAM list action to the last part of the resource ARN that it is authorised against."""
_PLAIN: Final[dict[str, Body]] = {
    "kms:CreateKey": CreateKey(NO_KEY, NewBackingKey(b"", b""), "", None, ()),
    "kms:PutKeyPolicy": PutKeyPolicy("", ""),
    "kms:ScheduleKeyDeletion": ScheduleKeyDeletion("", 30),
    "kms:EnableKeyRotation": EnableKeyRotation("", 365),
}
"""The simplest command for each action that has condition keys of its own."""


@dataclass(frozen=True, slots=True)
class SimulatedCaller:
    """The principal whose request is simulated."""

    caller: Caller
    subject: Subject
    token: WebIdentity | None = None
    """The identity token's claims, if the request has a token instead of a signature."""
    passed_tags: SessionTermsRecord = NO_TERMS
    """The tags that the token or the caller's session passes to a role that it assumes."""
    session_begin: ClusterTime | None = None
    """The start of the session, if an existing one is simulated."""
    session_name: str = ""
    """The name that the token gives the new session, if it has one."""
    certificate: LoginCertificate | None = None


@dataclass(frozen=True, slots=True)
class SimulatedAction:
    action: str
    resource: str | None
    encryption_context: Mapping[str, str]
    conditions: Conditions
    target: tuple[str, Values] | None = None
    """The ARN and the condition values of an IAM action's resource, if the caller has looked them up."""


@dataclass(frozen=True, slots=True)
class SimulationResult:
    """The result of a simulation."""

    request: AccessRequest
    decision: Decision
    policies: tuple[Policy, ...]
    """The resource's policy and the identity policies."""
    limits: tuple[Limit, ...] = ()
    key: str = ""
    """The ARN of the key, for an action on a key."""
    role: str = ""
    """The ARN of the role, for a request to assume a role."""
    is_hidden: bool = False
    """Whether access to another account's key was denied. The response must not say why, or whether the key exists."""
    record: KeyRecord | None = None
    """The key, if its policy is the first of `policies`."""

    def near_misses(self) -> tuple[Decision, ...]:
        is_missing = self.decision.reason in (Reason.NO_RESOURCE_POLICY, Reason.NO_IDENTITY_POLICY)
        if is_missing:
            return near_misses(self.request, self.policies)
        if self.decision.reason is Reason.DENIED:
            return ()
        policies = [policy for limit in self.limits if limit.kind is self.decision.limit for policy in limit.policies]
        return tuple(replace(miss, limit=self.decision.limit) for miss in near_misses(self.request, policies))


Simulation = SimulationResult | Callable[[], SimulationResult]
"""A result, or a job that computes it without reading the state."""


def find_principal(
    state: StateReader, region: RegionRecord, asker: Caller, text: str, terms: SessionTermsRecord | None = None
) -> tuple[str, SimulatedCaller | None]:
    """Resolves a principal from its ARN, or from the ARN's last part in the caller's account, like `user/alice`.

    Returns the ARN by which identity policies refer to it (the role's, for a session) and the principal. The principal
    is None if it is in another account or doesn't exist. `terms` has the policies and tags for a role's
    session. Raises ValidationException.
    """
    partition, is_whole = region.partition, text.startswith("arn:")
    service = "sts" if text.startswith("assumed-role/") else "iam"
    arn = text if is_whole else f"arn:{partition}:{service}::{asker.account}:{text}"
    try:
        named = read_named({"AWS": (arn,)}, trust=False)
    except InvalidPrincipal:
        named = None
    if named is None or not arn.startswith(f"arn:{partition}:"):
        raise ValidationException(f"{text} is not a user, role, role session or account root")
    if named.accounts:
        itself = replace(asker, principal=arn, identity="")
        return arn, SimulatedCaller(
            itself, Subject(root(asker.account, partition), SERVING)
        ) if asker.account in named.accounts else None
    (identity,) = named.identities
    if identity.account != asker.account:
        return arn, None
    paths = (None,) if is_whole else (None, "/")  # The short form `user/alice` may omit the user's path.
    if not identity.is_role:
        user = load_user(state, asker.account, identity.name)
        if user is None or identity.path not in (*paths, user.path):
            return arn, None
        arn = user_arn(partition, user)
        caller = replace(asker, principal=arn, identity=user.unique_id)
        subject = compile_subject(
            principal_for(user, partition, arn), load_identity_policies(state, user), budget=SERVING
        )
        return arn, SimulatedCaller(caller, subject)
    role = load_role(state, asker.account, identity.name)
    if role is None or identity.path not in (*paths, role.path):
        return f"arn:{partition}:iam::{asker.account}:role/{identity.name}", None
    session = session_arn(partition, role, identity.session or SESSION)
    caller = replace(asker, principal=session, identity=role.unique_id)
    subject = compile_subject(
        principal_for(role, partition, session),
        load_identity_policies(state, role),
        load_session_policies(state, role.account, terms),
        budget=SERVING,
    )
    return role_arn(partition, role), SimulatedCaller(caller, subject)


def find_session(
    state: StateReader, region: RegionRecord, now: ClusterTime, asker: Caller, access_key_id: str
) -> SimulatedCaller | None:
    """Returns the valid session of the caller's account that has this access key id, or None if there is none."""
    session = load_access_key(state, access_key_id)
    if (
        session is None
        or session.account != asker.account
        or session.expires <= now
        or not still_stands(state, session)
    ):
        return None
    subject = subject_of(state, region.partition, session, SERVING)
    if subject is not None and suspended_source(state, session) is not None:
        subject = Subject(subject.principal, SERVING, barred=Reason.SOURCE_UNUSABLE)
    caller = replace(asker, principal=session.principal, identity=session.identity, access_key_id=access_key_id)
    terms = load_session_terms(state, session) or NO_TERMS
    passed = SessionTermsRecord(tags=terms.transitive_tags, transitive_tag_keys=terms.transitive_tag_keys)
    return None if subject is None else SimulatedCaller(caller, subject, None, passed, session.created)


def bearer(
    region: RegionRecord, asker: Caller, token: WebIdentity, tags: SessionTermsRecord, session_name: str
) -> SimulatedCaller:
    """Returns the principal that presents this identity token to assume a role in the caller's account."""
    caller = replace(web_identity_caller(asker.account, token, asker.source), secure=asker.secure)
    return SimulatedCaller(
        caller,
        token_subject(region, asker.account, token, SERVING),
        token,
        tags,
        session_name=session_name,
    )


def holder(asker: Caller, certificate: LoginCertificate, tags: Tags) -> SimulatedCaller:
    """Returns the principal that presents this certificate to a trust anchor of the caller's account."""
    caller = replace(certificate_caller(certificate, asker.source), secure=asker.secure)
    subject = Subject(certificate_holder(certificate.anchor_arn), SERVING, tags=tags)
    return SimulatedCaller(caller, subject, certificate=certificate)


@dataclass(frozen=True, slots=True)
class SimulatedRequest:
    """A simulated request, together with the state that it is evaluated against."""

    state: StateReader
    region: RegionRecord
    now: ClusterTime
    who: SimulatedCaller
    asked: SimulatedAction

    def load(self) -> Simulation:
        """Raises KmsError if the request is impossible: an unknown action or key, or an inapplicable condition key."""
        action, resource = self.asked.action, self.asked.resource
        if action == CREATE_SESSION or self.who.certificate is not None:
            if self.who.certificate is None or action not in (_ASSUME_ROLE, CREATE_SESSION):
                raise ValidationException(f"A certificate goes with {_ASSUME_ROLE} or {CREATE_SESSION}, and a role")
            return self._login(self.who.certificate, resource or "")
        return self._signed_or_with_token(action, resource)

    def _signed_or_with_token(self, action: str, resource: str | None) -> Simulation:
        if action != TAG_SESSION and (action == _ASSUME_AS_BEARER) is not (self.who.token is not None):
            raise ValidationException(f"{_ASSUME_AS_BEARER} needs an identity token, and no other action takes one")
        if action in (_ASSUME_ROLE, _ASSUME_AS_BEARER, TAG_SESSION):
            return self._on_role(resource or "")
        if action == PASS_ROLE:
            return self._on(self._resource())
        operation = _ACTIONS.get(action)
        if action not in ACTIONS:
            raise ValidationException(f"{action} can't be simulated: the region has no such action{suggestion(action)}")
        if operation is None or action == "kms:RetireGrant":
            raise ValidationException(f"{action} can't be simulated: it isn't decided by policies alone")
        if operation.service is Service.KEYCLUSTER and operation.key_states is not None and resource not in (None, "*"):
            return self._on_own_key(resource or "")
        is_on_key = operation.service is Service.KMS and operation.key_states is not None
        if not is_on_key or action in _NO_KEY_POLICY:
            return self._on(self._resource())
        if resource is None:
            raise ValidationException(f"{action} needs a key as its resource")
        if action.endswith("Alias") and ALIAS_PREFIX in resource:  # These need permissions on both alias and key.
            alias = resource[resource.index(ALIAS_PREFIX) :]
            return self._on(alias_arn(self.region, self.who.caller.account, alias))
        return self._on_key(resource)

    def _resource(self) -> str:
        """Returns the resource ARN for an action that no key policy applies to."""
        action, resource = self.asked.action, self.asked.resource
        if action in _LISTS:
            return f"arn:{self.region.partition}:iam::{self.who.caller.account}:{_LISTS[action]}"
        if action.startswith("rolesanywhere:") and self.asked.target is not None:
            return self.asked.target[0]
        if resource == "*" or (not action.startswith("iam:") and action != "kms:ListRetirableGrants"):
            return "*"
        if self.asked.target is not None:
            return self.asked.target[0]
        if resource is None:
            raise ValidationException(f"{action} needs a user, role, group or policy as its resource")
        return find_principal(self.state, self.region, self.who.caller, resource)[0]

    def _on(self, resource: str, of_key: Values = NO_VALUES) -> Simulation:
        """Simulates an action on a resource that has no policy of its own."""
        subject, action = self.who.subject, self.asked.action
        of_request = {**values_of_command(_PLAIN.get(action)), **self.asked.conditions.values_for(action, NO_VALUES)}
        of_request |= PASSED_TO_INSTANCES if action == PASS_ROLE else {}
        of_target = of_key if self.asked.target is None else self.asked.target[1]
        context = self._context(of_request, of_target)
        return lambda: SimulationResult(*judge_on(subject, action, resource, context), subject.policies, subject.limits)

    def _on_own_key(self, reference: str) -> Simulation:
        """Simulates an action on a key that only identity policies decide."""
        try:
            key = resolve(self.state, reference, self.who.caller, self.region, action=self.asked.action, aliases=True)
        except HiddenKeyDenied:
            return self._hidden(reference)
        return self._on(key_arn(self.region, key.account, key.key_id), values_of_key(key))

    def _role(self, reference: str) -> tuple[str, RoleRecord]:
        arn, _ = find_principal(self.state, self.region, self.who.caller, reference)
        role = load_role(self.state, self.who.caller.account, arn.rpartition("/")[2])
        if role is None or role_arn(self.region.partition, role) != arn:
            raise NoSuchEntityException(f"There is no role {reference}.")
        return arn, role

    def _login(self, certificate: LoginCertificate, reference: str) -> Simulation:
        arn, role = self._role(reference)
        said = self.asked.conditions.values_for(_ASSUME_ROLE, NO_VALUES)
        of_caller = self._context(NO_VALUES, NO_VALUES)

        def context_with(values: Values) -> Context:
            given = {**values, **said}
            return lambda name, part: given[name, part] if (name, part) in given else of_caller(name, part)

        def decide() -> SimulationResult:
            request, decision = decide_certificate_login(
                self.who.subject,
                role,
                arn=arn,
                session=certificate.serial,
                source_identity=certificate.source_identity,
                context_with=context_with,
            )
            return SimulationResult(request, decision, (trust_policy_of(role, SERVING),), role=arn)

        return decide

    def _on_role(self, reference: str) -> Simulation:
        """Simulates assuming a role, which depends on its trust policy and on the principal's identity policies."""
        subject, account = self.who.subject, self.who.caller.account
        arn, role = self._role(reference)
        if subject.principal.is_root:
            request = subject.request(self.asked.action, arn, account, _nothing)
            return SimulationResult(request, Decision(False, Reason.ROOT_TAKES_NO_ROLE), (), role=arn)
        token, passed = self.who.token, self.who.passed_tags
        said = self.asked.conditions.values_for(self.asked.action, NO_VALUES)
        given = tuple((part, values[0]) for (name, part), values in said.items() if name == "aws:RequestTag")
        asked = replace(passed, tags=passed.tags + given) if token is None else passed
        context = self._context(
            {**values_of_assuming(role, self.who.session_name or SESSION, "", asked), **said}, NO_VALUES
        )
        if token is not None:
            context = token_context(token, context)

        def decide() -> SimulationResult:
            request, decision = decide_on_role(
                subject,
                self.asked.action,
                role,
                arn=arn,
                context=context,
                has_tags=bool(given or passed.tags),
                version=self.region.version,
            )
            policies = trust_policy_of(role, SERVING), *subject.policies
            return SimulationResult(request, decision, policies, subject.limits, role=arn)

        return decide

    def _on_key(self, reference: str) -> Simulation:
        subject, action, asked = self.who.subject, self.asked.action, self.asked
        try:
            key = resolve(self.state, reference, self.who.caller, self.region, action=action, aliases=True)
        except HiddenKeyDenied:
            return self._hidden(reference)
        of_key, partition = values_of_key(key), self.region.partition
        body = _new_grant(asked) if action == "kms:CreateGrant" else _PLAIN.get(action)
        of_request = {
            **_values_of_use(asked, reference),
            **values_of_command(body),
            **asked.conditions.values_for(action, of_key),
        }
        wanted = given_by(body) if isinstance(body, CreateGrant) else use(action, asked.encryption_context)
        arn = key_arn(self.region, key.account, key.key_id)
        context = self._context(of_request, of_key, key)
        grant = allowing_grant(partial(grantee_in, self.state), key.key_id, subject.principal, wanted)

        def decide(policy: Policy) -> SimulationResult:
            judged = judge_on_key(subject, action, key, arn=arn, policy=policy, context=context, grant=lambda: grant)
            return SimulationResult(*judged, (policy, *subject.policies), subject.limits, arn, record=key)

        if key.account == self.who.caller.account:
            return lambda: decide(policy_of(key, partition, SERVING))
        # Waiting for a thread could outlast the response's fixed delay, and so tell a stranger that the key exists.
        found = decide(policy_for_handler(key, partition, self.who.caller.account))
        return found if found.decision.allowed else self._hidden(reference)

    def _hidden(self, reference: str) -> SimulationResult:
        """Returns the denial for another account's key, which is the same whether or not the key exists."""
        request = AccessRequest(self.who.subject.principal, self.asked.action, reference, "", _nothing)
        return SimulationResult(request, Decision(False, Reason.NO_RESOURCE_POLICY), (), is_hidden=True)

    def _context(self, of_request: Values, of_key: Values, key: KeyRecord | None = None) -> Context:
        now = self.asked.conditions.time or self.now
        begin = self.who.session_begin or (now if self.who.subject.principal.type == "AssumedRole" else None)
        sender = Sender(self.region.region, now, self.who.caller, begin, self.state)
        owner, key_id = (self.who.caller.account, "") if key is None else (key.account, key.key_id)
        accounts = self.who.subject.principal.account, owner
        return ContextLoader(sender).load(accounts, key_id, of_request=of_request, of_key=of_key)


def _values_of_use(asked: SimulatedAction, reference: str) -> Values:
    """Returns the condition values of a simulated request to use or describe a key."""
    given = {REQUEST_ALIAS: reference, CONTEXT_PAIR: asked.encryption_context}
    request = SimpleNamespace(**{field: given.get(name) for name, field in condition_fields(asked.action).items()})
    values = values_of_request(asked.action, request)
    if asked.action.startswith("kms:ReEncrypt"):
        values["kms:ReEncryptOnSameKey", ""] = ("false",)
    return values


def _new_grant(asked: SimulatedAction) -> CreateGrant:
    """Builds a CreateGrant command with just the fields that conditions can test."""
    pairs, said = tuple(sorted(asked.encryption_context.items())) or None, asked.conditions.first
    is_subset = said("kms:GrantConstraintType") == "EncryptionContextSubset"
    return CreateGrant(
        key="",
        grantee_principal=said("kms:GranteePrincipal"),
        retiring_principal=said("kms:RetiringPrincipal"),
        operations=asked.conditions.given.get(("kms:GrantOperations", ""), ()),
        encryption_context_subset=pairs if is_subset else None,
        encryption_context_equals=None if is_subset else pairs,
        source_arn=said("kms:GrantConstraintSourceArn"),
        name=None,
        grantee_service_principal=said("kms:GranteeServicePrincipal"),
        retiring_service_principal=said("kms:RetiringServicePrincipal"),
        drawn=b"",
    )


def _nothing(_name: str, _part: str) -> tuple[str, ...]:
    return ()
