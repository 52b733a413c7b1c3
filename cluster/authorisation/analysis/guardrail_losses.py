"""Finds the access that a new guardrail would end, in all of a region's accounts.

An *access* is a principal with some actions on one resource. An account has all actions on its own keys, and others
have those that a key policy, a grant or a trust policy allows them. Those policies' conditions and Deny statements are
ignored, so the result errs towards listing too much. An access is *lost* if a new statement may deny it, unless the
present guardrail always does. A grant's retiring principal has no access, and isn't listed.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import chain, takewhile
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from keycluster.cluster.authorisation.action_names import GUARDED_ACTIONS, proper_case
from keycluster.cluster.authorisation.analysis.bounds import actions_on
from keycluster.cluster.authorisation.analysis.candidates import UNKNOWN_ACCOUNT, Candidate, Candidates, named_in
from keycluster.cluster.authorisation.analysis.grant_bounds import load_grant_bounds
from keycluster.cluster.authorisation.analysis.guardrail_bounds import (
    OF_CALLERS_ACCOUNT,
    OF_OWNER,
    Guardrail,
    GuardrailAnalysis,
    may_match_in,
)
from keycluster.cluster.authorisation.assuming import TAG_SESSION, trust_policy_of
from keycluster.cluster.authorisation.certificate_logins import SET_SOURCE_IDENTITY
from keycluster.cluster.authorisation.guardrail import compile_guardrail
from keycluster.cluster.authorisation.guardrail_changes import new_statements
from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.request_context import (
    FACTS_OF_TOKEN,
    SOURCE_IDENTITY,
    Sender,
    Values,
    context_of,
    named_values,
    values_of_key,
)
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.policies import BETWEEN_ACCOUNTS, AccessRequest, ConditionKey, Policy, Source, root
from keycluster.cluster.policies.budget import DECISION_STEPS_MAX, IN_THREAD, Meter, OverBudget
from keycluster.cluster.policies.compiling import Rules
from keycluster.cluster.schema.accounts.records import is_account, is_erased, keys_of
from keycluster.cluster.schema.iam.identities import RoleRecord, load_role, role_arn, roles_of
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import Table, account_of_row, account_row
from keycluster.cluster.schema.region.quotas import load_account
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.schema.roles_anywhere.logins import CREATE_SESSION
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.access import ASSUME_ROLE, DENIED
from keycluster.cluster.wire.admin import GuardrailLoss
from keycluster.cluster.wire.arn import account_of

SLICE_STEPS: Final = 3_000_000
"""The work after which a slice ends: a few milliseconds."""
ACCESS_STEPS: Final = 200_000

_LOGIN: Final = "sts:AssumeRoleWithWebIdentity"
_RETIRE: Final = "kms:RetireGrant"
_OF_CERTIFICATES: Final = (ASSUME_ROLE, TAG_SESSION, SET_SOURCE_IDENTITY, CREATE_SESSION)
_ON_ROLES: Final = (_LOGIN, *_OF_CERTIFICATES)
_ON_KEYS: Final = frozenset(
    action
    for one in OPERATIONS.values()
    if one.service is Service.KMS and one.key_states is not None and "Alias" not in one.name
    for action in (one.action, one.destination_action)
)
_ON_ACCOUNT: Final = tuple(
    action for action in map(proper_case, GUARDED_ACTIONS) if action not in (*_ON_KEYS, *_ON_ROLES)
)
_KEY_REPORTS: Final = tuple(
    one.action
    for one in OPERATIONS.values()
    if one.service is Service.KEYCLUSTER and one.key_states is not None and one.action not in _ON_KEYS
)
_OF_IDENTITY: Final = frozenset(
    {"aws:PrincipalArn", "aws:PrincipalType", "aws:username", "aws:ViaAWSService", "kms:ViaService"}
)
_KNOWN_OF_CALLER: Final = {
    "user": _OF_IDENTITY | {*FACTS_OF_TOKEN, SOURCE_IDENTITY},
    "anchor": _OF_IDENTITY | {*FACTS_OF_TOKEN},
    "provider": _OF_IDENTITY | {"aws:FederatedProvider"},
    **dict.fromkeys(("role", "session", "service", "external"), _OF_IDENTITY),
}
"""The condition keys that are known for each type of candidate. The other types stand for many principals."""
_KNOWN_OF_RESOURCE: Final = {
    "key": frozenset({"aws:ResourceTag", "kms:MultiRegionKeyType"}),
    "role": frozenset({"aws:ResourceTag", "iam:ResourceTag"}),
    "account": frozenset[str](),
}
"""The condition keys that are known even if the resource has no value for them."""


class Position(NamedTuple):
    """The last access that was checked. Each account has itself, then its roles, and then its keys."""

    account: str = ""
    role: str = ""
    key_id: str = ""
    entry: Annotated[str, Meta(pattern=r"\A(|1.*|4([0-9a-f]{2})*)\Z")] = ""
    """A position of `Candidates`, or "" for the resource's own account."""


class _Resource(NamedTuple):
    type: str
    arn: str
    account: AccountId
    values: Values


class _Access(NamedTuple):
    position: Position
    resource: _Resource
    candidate: Candidate | None
    """None if this position has nobody to check."""
    actions: Sequence[str] = ()


class LossScan:
    """Checks a slice of the region's accesses at a time, and counts the losses."""

    def __init__(self, region: RegionRecord, present: str | None, proposed: str) -> None:
        """Both guardrails must be valid."""
        self._region, self._steps = region, 0
        self._present = None if present is None else Guardrail(compile_guardrail(present, IN_THREAD), present)
        policy, numbers = compile_guardrail(proposed, IN_THREAD), new_statements(present, proposed)

        @cache
        def new_rules(action: str) -> Rules:
            denies = policy.rules(action, Meter(DECISION_STEPS_MAX))[0]  # A valid guardrail stays below that.
            return tuple(rule for rule in denies if rule.verdict.statement in numbers), ()

        self._new = Guardrail(policy.with_rules(lambda action, _: new_rules(action)), proposed)
        self._affected = frozenset(action for action in map(proper_case, GUARDED_ACTIONS) if new_rules(action)[0])
        self._by_kind: dict[tuple[str, str, str], list[str]] = {}
        self.losses = Counter[GuardrailLoss]()
        """Each has the count 0, and is mapped to its number of resources."""

    def check_slice(self, sender: Sender, after: Position) -> Position | None:
        """Returns the new position, or None at the end."""
        self._steps = 0
        for access in self._accesses(sender, after) if self._affected else ():
            self._steps += ACCESS_STEPS
            if access.candidate is not None and access.actions:
                self.losses.update(self._losses(sender, access.resource, access.candidate, access.actions))
            if self._steps > SLICE_STEPS:
                return access.position
        return None

    # Listing the accesses

    def _accesses(self, sender: Sender, after: Position) -> Iterator[_Access]:
        account = AccountId(after.account)
        if account:
            yield from self._of_resources(sender, after)
        while rows := sender.state.scan(Table.ACCOUNTS, after=account_row(account) or None, limit=1):
            account = account_of_row(rows[0][0])
            exists = is_account(sender.state, account) and not is_erased(sender.state, account)
            resource, actions = _Resource("account", "*", account, {}), self._only_affected(_ON_ACCOUNT)
            yield _Access(Position(account), resource, self._owner(account) if exists else None, actions)
            yield from self._of_resources(sender, Position(account))

    def _of_resources(self, sender: Sender, after: Position) -> Iterator[_Access]:
        state, account, name, key_id = sender.state, AccountId(after.account), after.role, KeyId(after.key_id)
        if not key_id and not self._affected.isdisjoint(_ON_ROLES):
            if name and (role := load_role(state, account, name)):
                yield from self._of_role(sender, role, after.entry)
            while role := next(roles_of(state, account, after=name, limit=1), None):
                yield from self._of_role(sender, role, None)
                name = role.name
        if not any(action.startswith(("kms:", "keycluster:")) for action in self._affected):
            return
        if key_id and (key := load_key(state, key_id)):
            yield from self._of_key(sender, key, after.entry)
        while keys := keys_of(state, account, after=key_id, limit=1):
            yield from self._of_key(sender, keys[0], None)
            key_id = keys[0].key_id

    def _of_role(self, sender: Sender, role: RoleRecord, after: str | None) -> Iterator[_Access]:
        partition, policy = self._region.partition, trust_policy_of(role, IN_THREAD)
        self._steps += policy.read_steps
        tags = {**named_values("aws:ResourceTag", role.tags), **named_values("iam:ResourceTag", role.tags)}
        resource = _Resource("role", role_arn(partition, role), role.account, tags)

        def access(entry: str, candidate: Candidate | None) -> _Access:
            action = _LOGIN if candidate is not None and candidate.type == "provider" else ASSUME_ROLE
            actions = self._allowed(policy, candidate, self._only_affected([action, TAG_SESSION]))
            if candidate is not None and candidate.type == "anchor":  # Each of its logins needs them all.
                actions = self._only_affected(_OF_CERTIFICATES)
            return _Access(Position(role.account, role=role.name, entry=entry), resource, candidate, actions)

        if after is None:
            yield access("", self._owner(role.account))
        named = named_in(role.trust_policy, policy.document, role.trusted, partition)
        candidates = Candidates(sender.state, partition, role.account, named, only_named=True)
        for entry in candidates.entries(after or ""):
            yield access(entry.position, candidates.load(entry) if entry.arn else None)

    def _of_key(self, sender: Sender, key: KeyRecord, after: str | None) -> Iterator[_Access]:
        state, partition, at = sender.state, self._region.partition, partial(Position, key.account, "", key.key_id)
        resource = _Resource("key", key_arn(self._region, key.account, key.key_id), key.account, values_of_key(key))
        own = self._affected_on(key)
        if after is None:
            yield _Access(at(""), resource, self._owner(key.account), own)
        if not (shared := [action for action in own if action in BETWEEN_ACCOUNTS]):
            return
        policy, named = None, {}
        if key.policy is not None and key.shared_with:
            policy = policy_of(key, partition, IN_THREAD)
            named = named_in(key.policy, policy.document, key.policy_names, partition)
            self._steps += policy.read_steps
        # The sections between the named principals and the grantees have the account's own users and roles.
        candidates, start = Candidates(state, partition, key.account, named, key_id=key.key_id), after or "1"
        of_policy = takewhile(lambda entry: entry.position.startswith("1"), candidates.entries(start)) if named else ()
        for entry in chain(of_policy, candidates.entries(max(start, "4"))):
            candidate = candidates.load(entry) if entry.arn and account_of(entry.arn) != key.account else None
            granted = load_grant_bounds(state, key.key_id, candidate.principal, shared, None) if candidate else {}
            allowed = () if policy is None else self._allowed(policy, candidate, shared)
            actions = [action for action in shared if action in granted or action in allowed]
            yield _Access(at(entry.position), resource, candidate, actions)

    def _owner(self, account: AccountId) -> Candidate:
        principal = root(account, self._region.partition)
        return Candidate(principal.arn, "root", principal)

    def _only_affected(self, actions: Sequence[str]) -> list[str]:
        return [action for action in actions if action in self._affected]

    def _affected_on(self, key: KeyRecord) -> list[str]:
        kind = key.spec, key.usage, key.origin
        if kind not in self._by_kind:
            self._by_kind[kind] = self._only_affected((*actions_on(key), _RETIRE, *_KEY_REPORTS))
        return self._by_kind[kind]

    def _allowed(self, policy: Policy, candidate: Candidate | None, actions: list[str]) -> list[str]:
        """Returns the actions of the Allow statements that name the principal, or its account."""
        if candidate is None:
            return []
        names, allowed = {*candidate.principal.itself, candidate.principal.account}, []
        for action in actions:
            meter = Meter(DECISION_STEPS_MAX)
            with suppress(OverBudget):  # A real request is denied then.
                if any(rule.names & names for rule in policy.rules(action, meter)[1]):
                    allowed.append(action)
            self._steps += meter.used
        return allowed

    # Deciding one access

    def _losses(
        self, sender: Sender, resource: _Resource, candidate: Candidate, actions: Sequence[str]
    ) -> Iterator[GuardrailLoss]:
        principal = candidate.principal
        known = {*OF_OWNER, *_KNOWN_OF_RESOURCE[resource.type], *(name for name, _ in resource.values)}
        known |= _KNOWN_OF_CALLER.get(candidate.type, set())
        known |= OF_CALLERS_ACCOUNT if principal.account != UNKNOWN_ACCOUNT else set()
        if candidate.type == "external" and ":sts:" in candidate.arn:  # A session's ARN lacks its role's path.
            known.discard("aws:PrincipalArn")
        of_login: Values = {("aws:FederatedProvider", ""): (principal.arn,)} if principal.is_web_identity else {}
        context = context_of(lambda: sender, of_request=of_login, of_key=resource.values)

        def is_open(key: ConditionKey, _action: str) -> bool:
            return key.name not in known and key.source is not Source.FIXED

        may_match = partial(_may_match_no_key, resource.account) if resource.type == "account" else None
        new = GuardrailAnalysis(self._new, is_open, may_match)
        present = None if self._present is None else GuardrailAnalysis(self._present, is_open, may_match)
        lost: defaultdict[tuple[bool, tuple[int, ...]], list[str]] = defaultdict(list)
        for action in actions:
            question = AccessRequest(principal, action, resource.arn, resource.account, context)
            if (bound := new.bound(question)) is None:
                continue
            was = None if present is None else present.bound(question)
            if was is None or was.access != DENIED:
                statements = filter(None, (bound.statement, *(one.statement for one in bound.conditions)))
                lost[bound.access == DENIED, tuple(one.number for one in statements)].append(action)
        self._steps += new.steps + (0 if present is None else present.steps)

        account = AccountId(resource.account if principal.is_web_identity else principal.account)
        for (is_certain, numbers), names in lost.items():
            yield GuardrailLoss(
                principal=candidate.arn,
                account_name=load_account(sender.state, account).name or None,
                resource_type=resource.type,
                is_own=principal.account == resource.account,
                actions=tuple(names),
                is_certain=is_certain,
                statements=numbers,
                count=0,
            )


def _may_match_no_key(account: str, patterns: tuple[str, ...]) -> bool:
    """Whether a `Resource` element can match one of the account's aliases or IAM resources."""
    return may_match_in(account, tuple(pattern for pattern in patterns if ":key/" not in pattern))
