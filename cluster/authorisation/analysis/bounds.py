"""Decides whether a principal may perform an action on a resource always, never, or only under conditions.

A condition is *open* if its outcome depends on the request, or on facts about another account. A decision is monotonic
in each statement: one more matching Allow never denies a request, and one more matching Deny never allows it. So two
runs of the real `decide` bound the decisions of all possible requests:

    best case     open Allows and constrained grants match, open Denies don't.  If it denies, every request is denied.
    worst case    the opposite.                                                 If it allows, every request is allowed.

Anything else is conditional. That includes conditions that contradict each other, since each is assumed separately.
The guardrail then limits the result (`guardrail_bounds.py`).
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace as replace_field
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster.authorisation.analysis.candidates import ANY_SESSION, UNKNOWN_ACCOUNT, Candidate
from keycluster.cluster.authorisation.analysis.grant_bounds import NO_GRANTS, GrantBounds
from keycluster.cluster.authorisation.analysis.guardrail_bounds import (
    CONDITIONS_MAX,
    OF_ACCOUNT,
    RULE_STEPS,
    Guardrail,
    GuardrailAnalysis,
    keys_of_action,
    within,
)
from keycluster.cluster.authorisation.analysis.strangers import (
    fails_for_strangers,
    holds_for_strangers,
    names_only_other_accounts,
)
from keycluster.cluster.authorisation.policy import default_policy
from keycluster.cluster.authorisation.principals import Subject
from keycluster.cluster.authorisation.request_context import (
    FACTS_OF_CALLER,
    FACTS_OF_TOKEN,
    NO_VALUES,
    SOURCE_IDENTITY,
    TIME_KEYS,
    Values,
)
from keycluster.cluster.authorisation.resolve import key_arn
from keycluster.cluster.authorisation.sharing import EVERYBODY
from keycluster.cluster.policies import (
    BETWEEN_ACCOUNTS,
    KEYS,
    AccessRequest,
    ConditionKey,
    Context,
    Decision,
    Policy,
    PolicyKind,
    Principal,
    Reason,
    Source,
)
from keycluster.cluster.policies.budget import DECISION_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.compiling import Rule, Rules
from keycluster.cluster.policies.condition_keys import MFA_PRESENT
from keycluster.cluster.policies.conditions import Resources, Test, keys_tested
from keycluster.cluster.policies.deciding import Limit
from keycluster.cluster.policies.decision import LimitKind
from keycluster.cluster.policies.operators import Operator
from keycluster.cluster.policies.principals import SERVICE
from keycluster.cluster.schema.iam.services import ROLE_PREFIX
from keycluster.cluster.schema.keys.grants import OPERATIONS as GRANT_OPERATIONS
from keycluster.cluster.schema.keys.grants import operation_names, operations_of
from keycluster.cluster.schema.keys.records import AWS_KMS, KeyRecord
from keycluster.cluster.schema.operation import Service
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.region.records import RegionRecord
from keycluster.cluster.wire.access import ALLOWED, CONDITIONAL, DENIED, AccessCondition, AccessDecision, Statement
from keycluster.cluster.wire.policy_statements import statements_of

TEXT_CHARACTERS_MAX: Final = 500
QUOTED_TESTS_MAX: Final = 50
"""More tests than fit into `TEXT_CHARACTERS_MAX`."""
ACTION_STEPS: Final = 1_500
"""The cost of looking up one action's rules in one policy. Steps are those of `policies/budget.py`."""
RUN_STEPS: Final = 10_000

_NO_KEY_POLICY: Final = frozenset({"kms:ListAliases", "kms:RetireGrant"})
_OF_IMPORTS: Final = frozenset({"kms:GetParametersForImport", "kms:ImportKeyMaterial", "kms:DeleteImportedKeyMaterial"})
_OF_FOREIGN_PRINCIPAL: Final = frozenset(
    key.name for key in KEYS.values() if key.source is Source.QUESTION and not key.name.startswith("aws:Resource")
) - {*OF_ACCOUNT, "kms:TrailingDaysWithoutKeyUsage"}
_OF_REQUEST: Final = frozenset({*FACTS_OF_CALLER, *TIME_KEYS}) - {*FACTS_OF_TOKEN, SOURCE_IDENTITY}
_OF_SESSION: Final = frozenset({*FACTS_OF_TOKEN, SOURCE_IDENTITY, "aws:PrincipalTag"})
_OF_RESOURCE: Final = frozenset(
    {"iam:PermissionsBoundary", *(key.name for key in KEYS.values() if ":Resource" in key.name)}
)
_FOREIGN: Final = AccessCondition(effect="Allow", text="the principal's own account allows it")
_TOKEN: Final = AccessCondition(effect="Allow", text="the account's provider accepts the identity token")
_CERTIFICATE: Final = AccessCondition(
    effect="Allow", text="the anchor accepts the certificate, and a profile lists the role"
)
_SESSION_POLICY: Final = AccessCondition(effect="Allow", text="the session's own policies, if any, allow it")
_ALIAS: Final = AccessCondition(effect="Allow", text="an identity policy allows it on the alias too")
_TOO_COMPLEX: Final = AccessDecision(
    access=CONDITIONAL, reason="the policies are too complex to analyse", has_more_conditions=True
)
_NO_ALLOWS: Final = frozenset[int]()


_DISPLAY_ORDER: Final = (
    "Encrypt", "Decrypt", "ReEncrypt", "GenerateDataKey", "GenerateDataKeyWithoutPlaintext", "GenerateDataKeyPair",
    "GenerateDataKeyPairWithoutPlaintext", "GetPublicKey", "Sign", "Verify", "GenerateMac", "VerifyMac",
    "DeriveSharedSecret", "Encapsulate", "Decapsulate", "DescribeKey", "ListAliases", "ListResourceTags",
    "GetKeyPolicy", "ListKeyPolicies", "GetKeyRotationStatus", "ListKeyRotations", "GetKeyLastUsage", "EnableKey",
    "DisableKey", "ScheduleKeyDeletion", "CancelKeyDeletion", "UpdateKeyDescription", "PutKeyPolicy", "TagResource",
    "UntagResource", "CreateAlias", "UpdateAlias", "DeleteAlias", "EnableKeyRotation", "DisableKeyRotation",
    "RotateKeyOnDemand", "GetParametersForImport", "ImportKeyMaterial", "DeleteImportedKeyMaterial", "ReplicateKey",
    "UpdatePrimaryRegion", "CreateGrant", "ListGrants", "RetireGrant", "RevokeGrant",
)  # fmt: skip
"""The order of operations in responses: uses, reads, writes and grants. Any others come last."""


def actions_on(key: KeyRecord) -> tuple[str, ...]:
    """Returns the actions that the key's policy decides, except those that a key of its type can't perform."""
    usable = operation_names(operations_of(key.spec, key.usage))
    impossible = {f"kms:{name}" for name in GRANT_OPERATIONS if name not in usable} | _NO_KEY_POLICY
    if key.origin == AWS_KMS:
        impossible |= _OF_IMPORTS
    ordered = (OPERATIONS[name] for name in (*_DISPLAY_ORDER, *OPERATIONS))
    on_keys = (one for one in ordered if one.service is Service.KMS and one.key_states is not None)
    actions = (action for one in on_keys for action in (one.action, one.destination_action) if action)
    return tuple(action for action in dict.fromkeys(actions) if action not in impossible)


def _strings(values: object) -> list[str]:
    """Returns a condition's values, which a policy may write as one value or as a list."""
    return [str(value) for value in (values if isinstance(values, list) else [values])]


class Work:
    """Adds up the steps of an analysis, so that its caller can end a page. Each part has its own limited `Meter`."""

    def __init__(self) -> None:
        self.used = 0

    def spend(self, steps: int) -> None:
        self.used += steps


class KnownRequest(NamedTuple):
    """The known part of a request. Conditions on it aren't open."""

    values: Values = NO_VALUES
    names: frozenset[str] = frozenset()
    """The known condition keys, including those known to be absent."""
    encryption_context: Mapping[str, str] | None = None


ANY_REQUEST: Final = KnownRequest()


class LoadedPrincipal(NamedTuple):
    """A principal, with everything from the state that its analysis needs."""

    candidate: Candidate
    known: KnownRequest
    context: Context
    grants: Mapping[str, GrantBounds]
    guardrail: Guardrail | None = None
    guardrail_bounds: Mapping[str, AccessDecision] = frozendict()
    """By action. A review has these in place of the guardrail."""


class EvaluatedTest(NamedTuple):
    test: Test
    written: tuple[str, Any]
    """Its name and its values in the policy's text."""
    holds: bool
    is_of_resource: bool
    """Whether it is in the resource's policy."""


class _OpenStatement(NamedTuple):
    allows: bool
    is_exception: bool
    names: frozenset[str]
    tests: str


class _Deferred:
    """Replaces the tests of a rule, and lets the analysis choose their outcome."""

    __slots__ = ("ask", "policy", "rule")

    def __init__(self, rule: Rule, policy: Policy, ask: Callable[[_Deferred, AccessRequest], bool]) -> None:
        self.rule, self.policy, self.ask = rule, policy, ask

    def holds(self, question: AccessRequest, meter: Meter) -> bool:  # The analysis has its own.
        return self.ask(self, question)


class _DeferredRules:
    """A policy's rules by action, with `_Deferred` in place of their tests."""

    def __init__(self, policy: Policy, ask: Callable[[_Deferred, AccessRequest], bool], work: Work) -> None:
        self._by_action: dict[str, Rules] = {}
        self._policy, self._ask, self._work = policy, ask, work
        self._rules: dict[int, Rule | None] = {}

    def __call__(self, action: str, meter: Meter) -> Rules:
        denies, allows = self._policy.rules(action, meter)
        if action not in self._by_action:
            before = meter.used
            try:
                self._by_action[action] = self._deferred(denies, meter), self._deferred(allows, meter)
            finally:
                self._work.spend(meter.used - before)
        return self._by_action[action]

    def _deferred(self, rules: tuple[Rule, ...], meter: Meter) -> tuple[Rule, ...]:
        for rule in rules:
            if rule.tests and id(rule) not in self._rules:
                found = rule.compiled(meter)
                if found is not None and found.tests:
                    found = replace(found, tests=(_Deferred(found, self._policy, self._ask),))
                self._rules[id(rule)] = found
        return tuple(filter(None, (self._rules.get(id(rule), rule) for rule in rules)))


class ResourceAnalysis:
    """Analyses access to one resource, for one principal at a time. It reads no state."""

    is_any = False
    """Whether it stands for many resources. Tests of the resource are then open."""
    hidden_keys = frozenset[str]()
    """The condition keys whose values the caller may not learn. Tests of them are open."""
    noun, policy_name = "resource", "the resource's policy"

    def __init__(
        self, arn: str, account: str, policy: Policy | None, text: str, work: Work, *, shared_with: Sequence[str] = ()
    ) -> None:
        """`policy` is the resource's compiled policy, and `text` its source. All steps are added to `work`."""
        self.arn, self.account, self.policy, self.text, self.work = arn, account, policy, text, work
        self.shared_with = shared_with
        statements = () if policy is None else policy.document.statements
        self.services = frozenset(name for one in statements for name in one.named.services)
        self.current: PrincipalAnalysis
        """The analysis that is running `decide`."""
        self._selected: set[tuple[Policy, str]] = set()
        self._views: dict[Policy, Policy] = {}
        self._statements: dict[str, list[dict[str, Any]]] = {}

    def may_match(self, _patterns: Sequence[str], _action: str, _principal: Principal) -> bool:
        """If `is_any`, whether a `Resource` element can match one of the resources."""
        return True

    def view(self, policy: Policy) -> Policy:
        if policy not in self._views:
            self._views[policy] = policy.with_rules(_DeferredRules(policy, self._holds, self.work))
        return self._views[policy]

    def _holds(self, deferred: _Deferred, question: AccessRequest) -> bool:
        return self.current.assumed(deferred, question)

    def statement(self, text: str, number: int) -> dict[str, Any]:
        """Returns a statement of a policy as JSON."""
        if text not in self._statements:
            self._statements[text] = statements_of(text)
        return self._statements[text][number - 1]

    def rules(self, policies: Sequence[Policy], action: str) -> list[Rules] | None:
        """Returns each policy's rules for the action, or None if selecting them exceeds the budget of a decision."""
        new = {(policy, action) for policy in policies} - self._selected
        self._selected |= new
        self.work.spend(ACTION_STEPS * len(policies) + sum(policy.document.selection_steps for policy, _ in new))
        meter = Meter(DECISION_STEPS_MAX)
        try:
            return [policy.rules(action, meter) for policy in policies]
        except OverBudget:
            return None


class KeyAnalysis(ResourceAnalysis):
    noun, policy_name = "key", "the key policy"
    policy: Policy

    def __init__(self, region: RegionRecord, key: KeyRecord, policy: Policy, work: Work, *, hides_tags: bool) -> None:
        arn = key_arn(region, key.account, key.key_id)
        text = key.policy or default_policy(key.account, region.partition)
        super().__init__(arn, key.account, policy, text, work, shared_with=key.shared_with)
        self.hidden_keys = frozenset({"aws:ResourceTag"} if hides_tags else ())


class PrincipalAnalysis:
    """Analyses one principal's access to a resource."""

    def __init__(self, on: ResourceAnalysis, loaded: LoadedPrincipal, subject: Subject) -> None:
        """`subject` has the candidate's compiled policies."""
        self._on, self._loaded, self._real_subject, self._work = on, loaded, subject, on.work
        self._candidate, self._known, self._context, self._grants = loaded[:4]
        candidate, principal = loaded.candidate, subject.principal
        self._is_foreign = principal.account != on.account
        self._open_keys = {*_OF_REQUEST, *(_OF_RESOURCE if on.is_any else on.hidden_keys)}
        if principal.is_web_identity or principal.anchor:
            self._open_keys |= _OF_SESSION
        elif self._is_foreign:
            self._open_keys |= _OF_FOREIGN_PRINCIPAL | _OF_SESSION
            # A service's role in that account may be the caller. Only the key's policy or a grant lets it find the key.
            is_shared = principal.account in on.shared_with or EVERYBODY in on.shared_with
            services = on.services if (is_shared if principal.is_root else ROLE_PREFIX in principal.arn) else ()
            # Its account may allow it anything. A service is the type of principal that needs no identity policy.
            names = (*principal.itself, principal.account, *sorted(services))
            principal = replace_field(principal, type=SERVICE, itself=names)
        elif principal.type == "AssumedRole":
            self._open_keys |= _OF_SESSION | ({"aws:userid"} if principal.user_id.endswith(ANY_SESSION) else set())
        own = (*subject.policies, *(policy for limit in subject.limits for policy in limit.policies))
        self._policies = own if on.policy is None else (on.policy, *own)
        self._texts = dict(zip(own, (record.document for record in candidate.records), strict=False))
        self._is_static = all(policy.is_static for policy in self._policies)
        self._subject = replace_field(
            subject,
            principal=principal,
            policies=tuple(map(on.view, subject.policies)),
            limits=tuple(Limit(limit.kind, tuple(map(on.view, limit.policies))) for limit in subject.limits),
        )
        self._testing = Meter(2 * DECISION_STEPS_MAX)
        self._guardrail: GuardrailAnalysis | None = None
        if loaded.guardrail is not None:
            self._guardrail = GuardrailAnalysis(
                loaded.guardrail, self._is_open, (lambda _: True) if on.is_any else None
            )
        self._open: dict[tuple[_Deferred, frozenset[str]], frozenset[int]] = {}
        self._outcomes: dict[int, tuple[_Deferred, int, bool]] = {}
        self._decisions: dict[tuple[object, ...], tuple[AccessDecision, list[Rules]]] = {}
        # The assumptions of the current run of `decide`, and the open rules that it has consulted.
        self._denies_match = self._is_stranger = False
        self._failing: frozenset[int] | None = None
        self._consulted: dict[int, _Deferred] = {}

    def under(self, on: ResourceAnalysis) -> PrincipalAnalysis:
        """Returns the analysis under another policy of the same resource. Identity policies aren't evaluated again."""
        other = PrincipalAnalysis(on, self._loaded, self._real_subject)
        other._outcomes = self._outcomes
        return other

    def decision(self, action: str) -> AccessDecision:
        return self._guarded(self._unguarded(action), action)

    def _guarded(self, decision: AccessDecision, action: str) -> AccessDecision:
        bound = self._loaded.guardrail_bounds.get(action)
        if self._guardrail is not None and decision.access != DENIED:
            before = self._guardrail.steps
            bound = self._guardrail.bound(self._question(action))
            self._work.spend(self._guardrail.steps - before)
        return within(decision, bound, is_anyone=self._candidate.type == "anyone")

    def _unguarded(self, action: str) -> AccessDecision:
        """Returns the same object for actions that the same statements and grants decide in the same way."""
        rules = self._on.rules(self._policies, action)
        if rules is None:  # The decision ends before it tests any condition.
            verdict = self._real_subject.decide(self._question(action), self._on.policy)
            return self._decided(ALLOWED if verdict.allowed else DENIED, verdict)
        inputs = (
            *map(id, rules),
            self._is_foreign and action in BETWEEN_ACCOUNTS,
            action.endswith("KeyPolicy"),  # `decide` has special cases for repairing a policy, and for roles.
            action == "sts:AssumeRole",
            action.endswith("Alias"),
            self._is_static or keys_of_action(action),
            (action in self._grants or (self._on.is_any and any(allows for _, allows in rules))) and action,
        )
        if inputs not in self._decisions:
            self._on.current, before = self, self._testing.used
            decision = self._bounded(action, sum(len(denies) + len(allows) for denies, allows in rules))
            self._work.spend(self._testing.used - before)
            self._decisions[inputs] = decision, rules  # Keeps the rules alive, so that their ids aren't reused.
        return self._decisions[inputs][0]

    def compare(self, after: PrincipalAnalysis, action: str) -> tuple[AccessDecision, AccessDecision, bool]:
        """Returns the decisions in `after`, a result of `under`, and here, and whether they are certain to agree."""
        will, was, is_same = self._compare_unguarded(after, action)
        will, was = self._guarded(will, action), self._guarded(was, action)
        return will, was, is_same or will.access == was.access == DENIED

    def _compare_unguarded(self, after: PrincipalAnalysis, action: str) -> tuple[AccessDecision, AccessDecision, bool]:
        will, was = after._unguarded(action), self._unguarded(action)
        is_session = self._subject.principal.type == "AssumedRole"
        is_widened = is_session and (was.access, will.access) == (CONDITIONAL, ALLOWED)
        is_plain = will.access != was.access or was.access == DENIED or (was.access == ALLOWED and not is_session)
        if is_plain and not is_widened:
            return will, was, will.access == was.access
        try:
            new, old = after._open_statements(action), self._open_statements(action)
        except OverBudget:
            return will, was, False
        if will.access == CONDITIONAL:
            return will, was, new == old
        # Only a statement that names everybody or the session itself allows more than a session's own policies do.
        direct = {EVERYBODY, self._subject.principal.user_id}
        new, old = ({one for one in each if one.allows and one.names & direct} for each in (new, old))
        limited = partial(replace, access=CONDITIONAL, conditions=(_SESSION_POLICY,))
        if is_widened:
            return limited(will) if old - new and all(one.tests for one in new) else will, was, False
        return limited(will) if old - new else will, limited(was) if new - old else was, new == old

    def _open_statements(self, action: str) -> set[_OpenStatement]:
        """Returns all that `decide` can learn from the resource's policy. Raises OverBudget.

        That is the effect, the names and the open tests of each statement that can match a request of this principal.
        """
        policy, principal, question = self._on.policy, self._subject.principal, self._question(action)
        assert policy is not None
        names, found = {*principal.itself, *principal.chain, principal.account}, set[_OpenStatement]()
        denies, allows = self._on.view(policy).rules(action, Meter(DECISION_STEPS_MAX))
        for rule in (*denies, *allows):
            self._work.spend(RULE_STEPS)
            named, tests = rule.names & names, ""
            if not named and not rule.is_exception:
                continue
            for deferred in rule.tests:
                assert isinstance(deferred, _Deferred)
                if not self._may_match(deferred, question):
                    break
                if written := self._written_tests(deferred, action):
                    tests = json.dumps((policy.document.language_version, sorted(written, key=lambda one: one[0])))
                    self._work.spend(10 * len(tests))
            else:
                found.add(_OpenStatement(rule.verdict.allowed, rule.is_exception, named, tests))
        return found

    def _question(self, action: str) -> AccessRequest:
        return self._subject.request(action, self._on.arn, self._on.account, self._context)

    def _bounded(self, action: str, rules: int) -> AccessDecision:
        surely, possibly, constraint, has_more_grants, _ = self._grants.get(action, NO_GRANTS)
        run = partial(self._run, self._question(action), rules)

        # The best case: if even that is denied, every request is.
        best, consulted = run(possibly, _NO_ALLOWS, denies_match=False)
        if not best.allowed:
            return _TOO_COMPLEX if best.reason is Reason.OVER_BUDGET else self._decided(DENIED, best)

        # The worst case differs only if an open condition or a constrained grant was involved.
        worst = run(surely, None, denies_match=True)[0] if consulted or surely != possibly else best
        further = [_TOKEN if self._subject.principal.is_web_identity else _FOREIGN] if self._is_foreign else []
        if self._subject.principal.anchor:
            further.append(_CERTIFICATE)
        if action.endswith("Alias") and not self._subject.principal.is_root:
            further.append(_ALIAS)
        if worst.allowed:
            decision = self._decided(CONDITIONAL if further else ALLOWED, worst)
            return replace(decision, conditions=tuple(further))

        # Access depends on the request. Report the open Denies and, if access needs them, the open Allows and grants.
        found = {id(one): one for one in consulted if not one.rule.verdict.allowed}
        conditions, has_more = [], False
        if not run(surely, None, denies_match=False)[0].allowed:
            has_more = self._find_allows(partial(run, surely, denies_match=False), found)
            if constraint is not None and run(possibly, _NO_ALLOWS, denies_match=False, only_grant=True)[0].allowed:
                conditions.append(constraint)
                has_more |= has_more_grants
                found |= {id(one): one for one in self._consulted.values() if self._is_boundary(one.policy)}
        listed = sorted(found.values(), key=lambda one: not one.rule.verdict.allowed)[:CONDITIONS_MAX]
        conditions += [self._condition(one, action) for one in listed]

        is_limited = False
        if self._candidate.type == "anyone":
            for_stranger = run(possibly, _NO_ALLOWS, denies_match=False, is_stranger=True)[0]
            is_limited = not for_stranger.allowed and for_stranger.reason is not Reason.OVER_BUDGET
        return replace(
            self._decided(CONDITIONAL, best),
            conditions=(*conditions, *further),
            has_more_conditions=has_more or len(found) > CONDITIONS_MAX,
            is_limited=is_limited,
        )

    def _find_allows(
        self, run: Callable[[frozenset[int]], tuple[Decision, list[_Deferred]]], found: dict[int, _Deferred]
    ) -> bool:
        """Adds the open Allows that can lead to access, by making those found so far fail. True if it gave up."""
        queue, limit = [_NO_ALLOWS], self._work.used + DECISION_STEPS_MAX
        for number, failing in enumerate(queue):
            if number > 2 * CONDITIONS_MAX or self._work.used > limit:
                return True
            verdict, consulted = run(failing)
            for one in consulted if verdict.allowed else ():
                own = one.rule.verdict
                is_bypassed = verdict.kind is not PolicyKind.IDENTITY and own is not verdict
                if own.allowed and id(one) not in failing and not (is_bypassed and not self._is_boundary(one.policy)):
                    found[id(one)] = one
                    if failing | {id(one)} not in queue:
                        queue.append(failing | {id(one)})
        return False

    def _run(
        self,
        question: AccessRequest,
        rules: int,
        grant: str,
        failing: frozenset[int] | None,
        *,
        denies_match: bool,
        only_grant: bool = False,
        is_stranger: bool = False,
    ) -> tuple[Decision, list[_Deferred]]:
        """Runs `decide`, assuming that all open Allows match except `failing`. If that is None, none matches.

        With `is_stranger`, the caller is none of the organisations and identities that conditions name.
        """
        self._is_stranger = is_stranger
        self._work.spend(RUN_STEPS + RULE_STEPS * rules)
        self._denies_match, self._failing, self._consulted = denies_match, failing, {}
        subject = replace_field(self._subject, policies=()) if only_grant else self._subject
        policy = self._on.policy
        verdict = subject.decide(question, None if policy is None else self._on.view(policy), lambda: grant)
        return verdict, list(self._consulted.values())

    def assumed(self, deferred: _Deferred, question: AccessRequest) -> bool:
        """Returns whether a rule matches in the current run. Raises OverBudget."""
        if not self._may_match(deferred, question):
            return False
        if not self._open_tests(deferred, question.action):
            return True
        if self._is_stranger:
            tests = [(name, _strings(values)) for name, values in self._written_tests(deferred, question.action)]
            if deferred.rule.verdict.allowed:
                return not any(fails_for_strangers(*test) for test in tests)
            return all(holds_for_strangers(*test) for test in tests)
        self._consulted[id(deferred)] = deferred
        if not deferred.rule.verdict.allowed:
            return self._denies_match
        return self._failing is not None and id(deferred) not in self._failing

    def _may_match(self, deferred: _Deferred, question: AccessRequest) -> bool:
        """Whether all of a rule's tests hold, except the open ones. Raises OverBudget."""
        if self._on.is_any and deferred.rule.verdict.allowed:
            patterns = self._source(deferred).get("Resource", "*")
            patterns = [patterns] if isinstance(patterns, str) else patterns
            self._work.spend(RULE_STEPS * len(patterns))
            if not self._on.may_match(patterns, question.action, question.principal):
                return False
        open_tests = self._open_tests(deferred, question.action)
        return all(
            place in open_tests or self._holds(deferred, place, question) for place in range(len(deferred.rule.tests))
        )

    def _holds(self, deferred: _Deferred, place: int, question: AccessRequest) -> bool:
        test = deferred.rule.tests[place]  # One that isn't open has the same outcome for all actions.
        if id(test) not in self._outcomes:
            if self._testing.used > 2 * DECISION_STEPS_MAX:
                raise OverBudget
            self._outcomes[id(test)] = deferred, place, test.holds(question, self._testing)
        return self._outcomes[id(test)][2]

    def evaluated_tests(self) -> Iterator[EvaluatedTest]:
        """Yields the tests that the decisions so far depend on, apart from the open ones."""
        for deferred, place, holds in self._outcomes.values():
            written = self._all_written_tests(deferred)[place]
            yield EvaluatedTest(deferred.rule.tests[place], written, holds, deferred.policy is self._on.policy)

    def _open_tests(self, deferred: _Deferred, action: str) -> frozenset[int]:
        """Returns the positions of a rule's open tests."""
        tests, at = deferred.rule.tests, (deferred, keys_of_action(action))
        self._work.spend(RULE_STEPS * len(tests))
        if at not in self._open:
            self._open[at] = frozenset(
                place
                for place, test in enumerate(tests)
                if (self._on.is_any and isinstance(test, Resources))
                or any(self._opens_test(deferred, place, key, operator, action) for key, operator in keys_tested(test))
            )
        return self._open[at]

    def _opens_test(
        self, deferred: _Deferred, place: int, key: ConditionKey, operator: Operator | None, action: str
    ) -> bool:
        """Whether a test's outcome depends on an unknown value of `key`. `operator` is None if it has variables."""
        if key.name in OF_ACCOUNT:
            return self._is_account_open(deferred, place)
        if not self._is_open(key, action):
            return False
        if key.name == "aws:PrincipalArn" and operator and self._candidate.type in ("anyone", "account", "external"):
            # The accounts in these patterns are candidates of their own (`named_in`), so `*` is none of them.
            name, values = self._all_written_tests(deferred)[place]
            return not names_only_other_accounts(name, _strings(values), self._subject.principal.account)
        return key.name != MFA_PRESENT or self._tells_sessions(deferred.rule.tests[place], action)

    def _tells_sessions(self, test: Test, action: str) -> bool:
        """Whether a test of MFA, which nobody has, tells temporary credentials from others. Raises OverBudget."""
        question = self._question(action)

        def holds(*values: str) -> bool:
            def context(name: str, part: str) -> tuple[str, ...]:
                return values if name == MFA_PRESENT else question.context(name, part)

            return test.holds(replace_field(question, context=context), self._testing)

        return holds() != holds("false")

    def _is_account_open(self, deferred: _Deferred, place: int) -> bool:
        """Whether a test of the caller's account is open. No outcome may depend on the text of `UNKNOWN_ACCOUNT`."""
        if self._subject.principal.account != UNKNOWN_ACCOUNT:
            return False
        name, values = self._all_written_tests(deferred)[place]
        if self._candidate.type != "anyone" or "String" not in name.rpartition(" ")[2]:
            return True
        # Accounts that a condition lists are candidates of their own (`named_in`), so `*` is none of them.
        return not all(value.isdigit() or value == "${aws:ResourceAccount}" for value in _strings(values))

    def _is_open(self, key: ConditionKey, action: str) -> bool:
        is_of_request = action in key.actions and key.source is not Source.FIXED  # Includes tokens' claims.
        return key.name not in self._known.names and (key.name in self._open_keys or is_of_request)

    def _source(self, deferred: _Deferred) -> dict[str, Any]:
        text = self._on.text if deferred.policy is self._on.policy else self._texts[deferred.policy]
        return self._on.statement(text, deferred.rule.verdict.statement)

    def _written_tests(self, deferred: _Deferred, action: str) -> list[tuple[str, Any]]:
        """Returns the name and the values of each open test, in the order of the statement's text."""
        written = self._all_written_tests(deferred)
        return [written[place] for place in sorted(self._open_tests(deferred, action))]

    def _all_written_tests(self, deferred: _Deferred) -> list[tuple[str, Any]]:
        statement = self._source(deferred)
        block = statement.get("Condition", {})
        written = [(f"{key} {operator}", values) for operator, keys in block.items() for key, values in keys.items()]
        if isinstance(deferred.rule.tests[0], Resources):
            element = "NotResource" if "NotResource" in statement else "Resource"
            written.insert(0, (f"the {self._on.noun} matches {element}", statement[element]))
        return written

    def _condition(self, deferred: _Deferred, action: str) -> AccessCondition:
        verdict, written = deferred.rule.verdict, self._written_tests(deferred, action)[:QUOTED_TESTS_MAX]
        quoted = " and ".join(f"{name} {json.dumps(values, ensure_ascii=False)}" for name, values in written)
        self._work.spend(RUN_STEPS + 10 * len(quoted))
        limit = LimitKind.BOUNDARY if self._is_boundary(deferred.policy) else None
        return AccessCondition(
            effect="Allow" if verdict.allowed else "Deny",
            text=quoted if len(quoted) <= TEXT_CHARACTERS_MAX else quoted[:TEXT_CHARACTERS_MAX] + "…",
            statement=self._statement(replace(verdict, limit=limit)),
        )

    def _is_boundary(self, policy: Policy) -> bool:
        return bool(self._subject.limits) and policy is self._policies[-1]

    def _decided(self, access: str, verdict: Decision) -> AccessDecision:
        reason = verdict.reason.value.replace("the resource's policy", self._on.policy_name)
        if access == CONDITIONAL:
            reason += " under conditions"
        statement = self._statement(verdict)
        return AccessDecision(access=access, reason=reason, statement=statement, grant_id=verdict.grant or None)

    def _statement(self, verdict: Decision) -> Statement | None:
        if verdict.kind is None:
            return None
        is_attached = verdict.kind is PolicyKind.IDENTITY and verdict.limit is None
        return Statement(
            policy_type=(verdict.limit or verdict.kind).value,
            policy_name=verdict.policy,
            number=verdict.statement,
            sid=verdict.sid[:TEXT_CHARACTERS_MAX] or None,
            group=dict(self._candidate.groups).get(verdict.policy) if is_attached else None,
        )
