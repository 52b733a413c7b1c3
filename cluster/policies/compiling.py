"""Compiles a validated policy document into the form that `decide` evaluates.

A policy has at most hundreds of statements, and few of them apply to any one action. The statements for an action are
selected when it is first requested, and then cached. The cache never affects a decision.
"""

from collections.abc import Mapping
from copy import copy
from typing import Final

from msgspec import Struct

from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.policies.budget import Meter
from keycluster.cluster.policies.condition_keys import fold
from keycluster.cluster.policies.conditions import Test
from keycluster.cluster.policies.decision import Decision, Reason
from keycluster.cluster.policies.document import Document, Statement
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


class _ByAction(dict[str, Rules]):
    """Maps an action to its rules, which are selected on the first lookup."""

    def __init__(self, statements: list[tuple[Statement, Rule]]) -> None:
        super().__init__()
        self._lists = list(dict.fromkeys(statement.actions.matches for statement, _ in statements))
        """One matcher for each distinct Action list among the statements."""
        self._statements = [
            (statement.actions.matches, statement.are_actions_excluded, rule) for statement, rule in statements
        ]
        self._by_outcomes: dict[bytes, Rules] = {}
        """Actions that match the same action lists share their rules."""

    @property
    def memory_bytes_max(self) -> int:
        """An upper bound on the memory that the cached actions use."""
        kinds = min(ACTIONS_MAX, 1 << len(self._lists))
        return 32 * ACTIONS_MAX + kinds * (250 + len(self._lists) + 8 * len(self._statements))

    def __missing__(self, action: str) -> Rules:
        folded = fold(action)
        outcomes = bytes(matches(folded) for matches in self._lists)
        rules = self._by_outcomes.get(outcomes)
        if rules is None:
            is_on = dict(zip(self._lists, outcomes, strict=True))
            about = [rule for matches, excluded, rule in self._statements if is_on[matches] != excluded]
            allowing = tuple(rule for rule in about if rule.verdict.allowed)
            rules = tuple(rule for rule in about if not rule.verdict.allowed), allowing
        if len(self) < ACTIONS_MAX:
            self[action] = self._by_outcomes[outcomes] = rules
        return rules


class Policy:
    """A compiled policy. It is immutable, so it can be shared and cached."""

    __slots__ = ("is_static", "kind", "memory_bytes", "name", "read_steps", "rules", "steps")

    def __init__(self, document: Document, name: str, statements: list[tuple[Statement, Rule]]) -> None:
        self.kind: Final = document.kind
        self.name: Final = name
        self.steps: Final = document.steps
        self.read_steps: Final = document.read_steps
        self.is_static: Final = all(statement.is_static for statement, _ in statements)
        """Whether no statement has a condition or variable. If all relevant policies are static, a decision depends
        only on principal, action and resource, so it can be cached until the policies change."""
        by_action = _ByAction(statements)
        self.rules: Mapping[str, Rules] = by_action
        """The rules for each action, such as `kms:Encrypt`."""
        self.memory_bytes: Final = 8 * document.characters + document.read_steps // 5 + by_action.memory_bytes_max
        """An upper bound on the policy's memory use, including its text."""

    def with_rules(self, rules: Mapping[str, Rules]) -> "Policy":
        """Returns a copy that has other rules, for analyses that make assumptions about conditions."""
        other = copy(self)
        other.rules = rules
        return other

    def __repr__(self) -> str:
        return f"Policy({self.kind.value} {self.name})"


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
