"""Compiles a validated policy document into the form that `decide` evaluates.

A policy has at most hundreds of statements, and few of them apply to any one action. The statements for an action are
selected when it is first requested, and then cached. The cache never affects a decision or its steps.
"""

from collections.abc import Callable, Mapping
from copy import copy
from math import ceil
from typing import Final

from msgspec import Struct

from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import (
    ACTION_CHARACTERS,
    POLICY_STEPS_MAX,
    STORED_READ_STEPS_MAX,
    UNLIMITED,
    Meter,
    OverBudget,
)
from keycluster.cluster.policies.condition_keys import fold
from keycluster.cluster.policies.conditions import Test
from keycluster.cluster.policies.decision import Decision, Reason
from keycluster.cluster.policies.document import CURRENT, Document, PolicyKind, Statement
from keycluster.cluster.policies.patterns import Matcher
from keycluster.cluster.policies.principal_element import known_as

ACTIONS_MAX: Final = 128
"""The most actions that a policy caches statements for. KMS, IAM and STS together have fewer."""


class Rule(Struct, frozen=True, gc=False):
    """A compiled statement, whose principals are unique ids instead of names."""

    names: frozenset[str]
    """The principals that it applies to, in the form of `Principal.itself`. Empty in an identity policy."""
    is_exception: bool
    """True for NotPrincipal: the rule applies to everybody except `names`."""
    tests: tuple[Test, ...]
    """The tests that must all pass: the resource first, then the conditions."""
    verdict: Decision
    """The decision that results if this rule decides the request."""
    steps: int
    """The worst-case cost of `tests`, in steps, for a request of the size that `budget.py` assumes."""

    def holds(self, question: AccessRequest, meter: Meter) -> bool:
        """Whether the resource and all conditions match. Raises OverBudget."""
        for test in self.tests:  # noqa: SIM110  # A generator costs more than most tests.
            if not test.holds(question, meter):
                return False
        return True


Rules = tuple[tuple[Rule, ...], tuple[Rule, ...]]
"""The Deny rules and the Allow rules for an action, each in the policy's order."""


class _ByAction:
    """Selects the rules for an action, and caches them."""

    def __init__(self, statements: list[tuple[Statement, Rule]], steps: int) -> None:
        self._steps = steps
        lists: dict[Matcher, int] = {}
        self._statements = [
            (lists.setdefault(statement.actions, len(lists)), statement.are_actions_excluded, rule)
            for statement, rule in statements
            if statement.has_own_actions
        ]
        self._lists = list(lists)
        """One matcher for each distinct Action list among the statements."""
        self._by_action: dict[str, Rules] = {}
        self._by_outcomes: dict[bytes, Rules] = {}
        """Actions that match the same action lists share their rules."""

    @property
    def memory_bytes_max(self) -> int:
        """An upper bound on the memory that the cached actions use."""
        kinds = min(ACTIONS_MAX, 1 << len(self._lists))
        return 32 * ACTIONS_MAX + kinds * (250 + len(self._lists) + 8 * len(self._statements))

    def select(self, action: str, meter: Meter) -> Rules:
        steps = self._steps * (ceil(len(action) / ACTION_CHARACTERS) or 1)
        meter.spend(steps)
        return self._by_action.get(action) or self._match(action, Meter(UNLIMITED if meter.is_legacy else steps))

    def _match(self, action: str, prepaid: Meter) -> Rules:
        folded = fold(action)
        outcomes = bytes([matcher.matches(folded, prepaid) for matcher in self._lists])
        rules = self._by_outcomes.get(outcomes)
        if rules is None:
            about = [rule for place, excluded, rule in self._statements if outcomes[place] != excluded]
            allowing = tuple(rule for rule in about if rule.verdict.allowed)
            rules = tuple(rule for rule in about if not rule.verdict.allowed), allowing
        if len(self._by_action) < ACTIONS_MAX:
            self._by_action[action] = self._by_outcomes[outcomes] = rules
        return rules


class Policy:
    """A compiled policy. It is immutable, so it can be shared and cached."""

    __slots__ = ("__weakref__", "document", "is_static", "kind", "memory_bytes", "name", "read_steps", "rules", "steps")

    def __init__(self, document: Document, name: str, statements: list[tuple[Statement, Rule]]) -> None:
        self.document: Final = document
        self.kind: Final = document.kind
        self.name: Final = name
        self.steps: Final = document.steps
        self.read_steps: Final = document.read_steps
        self.is_static: Final = all(statement.is_static for statement, _ in statements)
        """Whether no statement has a condition or variable. If all relevant policies are static, a decision depends
        only on principal, action and resource, so it can be cached until the policies change."""
        by_action = _ByAction(statements, document.selection_steps)
        self.rules: Callable[[str, Meter], Rules] = by_action.select
        """Returns the rules for an action, such as `kms:Encrypt`. Raises OverBudget."""
        self.memory_bytes: Final = 8 * document.characters + document.read_steps // 5 + by_action.memory_bytes_max
        """An upper bound on the policy's memory use, including its text."""

    def with_rules(self, rules: Callable[[str, Meter], Rules]) -> Policy:
        """Returns a copy that has other rules, for analyses that make assumptions about conditions."""
        other = copy(self)
        other.rules = rules
        return other

    def __repr__(self) -> str:
        return f"Policy({self.kind.value} {self.name})"


def unreadable_policy(kind: PolicyKind, characters: int, name: str) -> Policy:
    """Returns the stand-in for a stored policy that is too costly to read. Every decision with it is over budget."""
    document = Document(kind, (), (), POLICY_STEPS_MAX + 1, 0, STORED_READ_STEPS_MAX + 1, characters, CURRENT)
    return Policy(document, name, []).with_rules(_over_budget)


def _over_budget(_action: str, _meter: Meter) -> Rules:
    raise OverBudget


def compile_policy(document: Document, unique_ids: Mapping[str, str], *, name: str = "default") -> Policy:
    """Compiles a policy.

    `unique_ids` has the unique id for each ARN in `document.names`. A user or role without one has been deleted, and
    matches nobody. `name` is the policy's name, for explanations.
    """
    statements = []
    for place, statement in enumerate(document.statements, 1):
        reason = Reason.DENIED if statement.is_deny else Reason.ALLOWED
        rule = Rule(
            known_as(statement.named, unique_ids),
            statement.is_exception,
            statement.tests,
            Decision(not statement.is_deny, reason, document.kind, name, place, statement.sid),
            statement.steps,
        )
        statements.append((statement, rule))
    return Policy(document, name, statements)
