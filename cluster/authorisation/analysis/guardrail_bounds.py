"""Bounds the guardrail's effect on a principal's access (accounts.md, A8).

The guardrail only denies, and does so whatever the other policies say. So it is analysed by itself, and its *bound*
then limits their decision: `denied` if it denies every request, `conditional` if it may deny some, and otherwise None.

Its text can name other customers. A bound therefore has a statement's number and Sid, and never its conditions.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from functools import cache, lru_cache, partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from keycluster.cluster.authorisation.analysis.candidates import UNKNOWN_ACCOUNT
from keycluster.cluster.authorisation.analysis.strangers import holds_for_strangers, names_only_other_accounts
from keycluster.cluster.policies import (
    BETWEEN_ACCOUNTS,
    KEYS,
    AccessRequest,
    ConditionKey,
    Context,
    Policy,
    Reason,
    Source,
    root,
)
from keycluster.cluster.policies.budget import DECISION_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.compiling import Rule
from keycluster.cluster.policies.conditions import Resources, Test, keys_tested
from keycluster.cluster.policies.decision import LimitKind
from keycluster.cluster.policies.document import LazyTests
from keycluster.cluster.wire.access import CONDITIONAL, DENIED, AccessCondition, AccessDecision, ActionAccess, Statement
from keycluster.cluster.wire.policy_statements import statements_of

CONDITIONS_MAX: Final = 8
SID_CHARACTERS_MAX: Final = 128
RULE_STEPS: Final = 1_000
OF_ACCOUNT: Final = frozenset({"kms:CallerAccount", "aws:PrincipalAccount"})
SUMMARISED_ACTIONS: Final = BETWEEN_ACCOUNTS | {"kms:PutKeyPolicy", "kms:ReplicateKey"}

OF_OWNER: Final = frozenset({"aws:RequestedRegion", "aws:ResourceAccount", "aws:ResourceOrgID", "aws:ResourceOrgPaths"})
OF_CALLERS_ACCOUNT: Final = OF_ACCOUNT | {"aws:PrincipalOrgID", "aws:PrincipalOrgPaths"}
_OWNER: Final = "${aws:ResourceAccount}"
_IN_ACCOUNT: Final = re.compile(r"arn:[^:]*:[^:]*:[^:]*:([0-9]{12}):")
_MAY_DENY: Final = AccessCondition(effect="Deny", text="the region's guardrail denies the request")
_UNDECIDED: Final = AccessDecision(access=CONDITIONAL, reason="the guardrail may deny it", conditions=(_MAY_DENY,))


@cache
def keys_of_action(action: str) -> frozenset[str]:
    """Returns the condition keys whose values come from the parameters of this action's requests."""
    return frozenset(key.name for key in KEYS.values() if action in key.actions and key.source is not Source.FIXED)


class Guardrail(NamedTuple):
    policy: Policy
    text: str


class _Condition(NamedTuple):
    name: str
    """The condition key, in lower case."""
    operator: str
    values: tuple[str, ...]


class _Written(NamedTuple):
    """A statement as the guardrail's text has it."""

    resources: tuple[str, ...]
    conditions: tuple[_Condition, ...]


@lru_cache(maxsize=2)
def _statements(text: str) -> list[_Written]:
    return [
        _Written(
            _strings(one.get("Resource", one.get("NotResource", "*"))),
            tuple(
                _Condition(name.lower(), operator, _strings(values))
                for operator, keys in one.get("Condition", {}).items()
                for name, values in keys.items()
            ),
        )
        for one in statements_of(text)
    ]


def _strings(values: object) -> tuple[str, ...]:
    return tuple(map(str, values if isinstance(values, list) else [values]))


class GuardrailAnalysis:
    """Finds the bounds for one principal and one resource."""

    def __init__(
        self,
        guardrail: Guardrail,
        is_open: Callable[[ConditionKey, str], bool],
        may_match: Callable[[tuple[str, ...]], bool] | None = None,
    ) -> None:
        """`is_open` says whether a condition key's value is unknown for an action.

        `may_match` is given if the resource stands for many. It says whether resource patterns can match one of them.
        """
        self._guardrail, self._is_open, self._may_match = guardrail, is_open, may_match
        self._meter, self._rule_steps = Meter(DECISION_STEPS_MAX), 0
        self._outcomes: dict[int, bool] = {}
        self._compiled: dict[LazyTests, tuple[Test, ...]] = {}
        self._bounds: dict[tuple[object, ...], AccessDecision | None] = {}

    @property
    def steps(self) -> int:
        return self._meter.used + self._rule_steps

    def bound(self, question: AccessRequest) -> AccessDecision | None:
        try:
            rules = self._guardrail.policy.rules(question.action, Meter(DECISION_STEPS_MAX))[0]
            self._rule_steps += RULE_STEPS + 50 * len(rules)
            is_lazy = question.action.startswith("rolesanywhere:")  # The same statements then have other tests.
            at = tuple(rule.verdict.statement for rule in rules), keys_of_action(question.action), is_lazy
            if at not in self._bounds:
                self._bounds[at] = self._bound(rules, question)
        except OverBudget:
            return _UNDECIDED
        return self._bounds[at]

    def _bound(self, rules: tuple[Rule, ...], question: AccessRequest) -> AccessDecision | None:
        conditions, stops_strangers = [], False
        for rule in rules:
            self._rule_steps += RULE_STEPS * len(rule.tests)
            number, sid = rule.verdict.statement, rule.verdict.sid[:SID_CHARACTERS_MAX]
            resources, written = _statements(self._guardrail.text)[number - 1]
            compiled = self._tests(rule)
            places = [None] * (len(compiled) - len(written)) + [*written] if compiled else []
            tests = list(zip(compiled, places, strict=True))
            outcomes = [self._outcome(resources, *each, question) for each in tests]
            if False in outcomes:
                continue
            statement = Statement(policy_type=LimitKind.GUARDRAIL.value, policy_name="", number=number, sid=sid or None)
            if all(outcomes):
                return AccessDecision(access=DENIED, reason=Reason.DENIED.value, statement=statement)
            conditions.append(replace(_MAY_DENY, statement=statement))
            stops_strangers |= question.principal.account == UNKNOWN_ACCOUNT and all(
                outcome or self._holds_for_strangers(*each, question)
                for each, outcome in zip(tests, outcomes, strict=True)
            )
        if not conditions:
            return None
        return replace(
            _UNDECIDED,
            conditions=tuple(conditions[:CONDITIONS_MAX]),
            has_more_conditions=len(conditions) > CONDITIONS_MAX,
            is_limited=stops_strangers,
        )

    def _tests(self, rule: Rule) -> tuple[Test, ...]:
        """Compiles a lazy statement, and keeps its tests alive for `_outcomes`. An invalid Deny always matches."""
        if not rule.tests or not isinstance(lazy := rule.tests[0], LazyTests):
            return rule.tests
        if lazy not in self._compiled:
            try:
                self._compiled[lazy] = lazy.read(self._meter).tests
            except ValueError:
                self._compiled[lazy] = ()
        return self._compiled[lazy]

    def _outcome(
        self, resources: tuple[str, ...], test: Test, written: _Condition | None, question: AccessRequest
    ) -> bool | None:
        """Returns None if the test is open."""
        if isinstance(test, Resources) and self._may_match is not None:
            return None if self._may_match(resources) else test.are_excluded
        account = question.principal.account
        for key, operator in keys_tested(test):
            if key.name in OF_ACCOUNT and account == UNKNOWN_ACCOUNT:
                # An account that the guardrail names gets no entry of its own, so `*` may be that account.
                is_open = not _lists_accounts(written, lambda value: value == question.account)
            elif key.name == "aws:PrincipalArn" and operator and account != UNKNOWN_ACCOUNT:
                is_open = self._is_open(key, question.action) and not _lists_others_arns(written, account)
            else:
                is_open = self._is_open(key, question.action)
            if is_open:
                return None
        return self._holds(test, question)

    def _holds_for_strangers(self, test: Test, written: _Condition | None, question: AccessRequest) -> bool:
        if written is None:
            return False
        if _lists_accounts(written, str.isdigit) or _lists_others_arns(written, UNKNOWN_ACCOUNT):
            return self._holds(test, question)
        return holds_for_strangers(f"{written.name} {written.operator}", written.values)

    def _holds(self, test: Test, question: AccessRequest) -> bool:
        if id(test) not in self._outcomes:  # One that isn't open has the same outcome for all actions.
            self._outcomes[id(test)] = test.holds(question, self._meter)
        return self._outcomes[id(test)]


def _lists_accounts(written: _Condition | None, is_listed: Callable[[str], bool]) -> bool:
    """Whether a condition compares the caller's account only with the resource's, and with such ids."""
    if written is None or written.name not in map(str.lower, OF_ACCOUNT) or "String" not in written.operator:
        return False
    return all(value == _OWNER or is_listed(value) for value in written.values)


def _lists_others_arns(written: _Condition | None, account: str) -> bool:
    if written is None or written.name != "aws:principalarn":
        return False
    return names_only_other_accounts(f"{written.name} {written.operator}", written.values, account)


def within(decision: AccessDecision, bound: AccessDecision | None, *, is_anyone: bool) -> AccessDecision:
    """Returns the decision that results from the other policies' decision and the guardrail's bound."""
    if bound is None or decision.access == DENIED:
        return decision
    if bound.access == DENIED:
        return bound
    return replace(
        decision,
        access=CONDITIONAL,
        reason=decision.reason if decision.access == CONDITIONAL else f"{decision.reason} under conditions",
        conditions=(*decision.conditions, *bound.conditions),
        has_more_conditions=decision.has_more_conditions or bound.has_more_conditions,
        is_limited=decision.is_limited or (is_anyone and bound.is_limited),
    )


def summary(
    guardrail: Guardrail, account: str, partition: str, context: Context, *, of_outsiders: bool
) -> tuple[ActionAccess, ...]:
    """Returns bounds that hold on all of an account's keys and roles: for all of its principals, or for all others.

    A review runs in the client, which gets these in place of the guardrail.
    """
    known = OF_OWNER if of_outsiders else OF_OWNER | OF_CALLERS_ACCOUNT
    analysis = GuardrailAnalysis(
        guardrail,
        lambda key, _action: key.name not in known and key.source is not Source.FIXED,
        partial(may_match_in, account),
    )
    principal, grouped = root(UNKNOWN_ACCOUNT if of_outsiders else account, partition), defaultdict(list)
    for action in sorted(SUMMARISED_ACTIONS):
        if bound := analysis.bound(AccessRequest(principal, action, "*", account, context)):
            conditions = (_MAY_DENY,) if bound.conditions else ()
            grouped[replace(bound, statement=None, conditions=conditions, has_more_conditions=False)].append(action)
    return tuple(ActionAccess(actions=tuple(actions), decision=bound) for bound, actions in grouped.items())


def may_match_in(account: str, patterns: tuple[str, ...]) -> bool:
    return not all(found and found[1] != account for found in map(_IN_ACCOUNT.match, patterns))
