"""Compiles a validated policy document into the form that `decide` evaluates.

A policy has at most hundreds of statements, and few of them apply to any one action. The statements for an action are
selected when it is first requested, and then cached. The cache never affects a decision or its steps.
"""

from collections.abc import Callable, Mapping
from copy import copy
from math import ceil
from typing import Final, Self, override

from msgspec import Struct
from msgspec.structs import replace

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
from keycluster.cluster.policies.document import CURRENT, Document, LazyStatement, LazyTests, PolicyKind, Statement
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

    def compiled(self, meter: Meter) -> Rule | None:
        """Replaces `LazyTests` with the tests themselves. Returns None if the rule never matches. Raises OverBudget."""
        if not self.tests or not isinstance(lazy := self.tests[0], LazyTests):
            return self
        try:
            statement = lazy.read(meter)
        except ValueError:
            return replace(self, tests=()) if lazy.is_deny else None
        return replace(self, tests=statement.tests) if statement.has_own_actions else None


Rules = tuple[tuple[Rule, ...], tuple[Rule, ...]]
"""The Deny rules and the Allow rules for an action, each in the policy's order."""


class _ByAction(Struct, eq=False, gc=False):
    """Selects the rules for an action, and caches them."""

    _steps: int
    _statements: tuple[tuple[int, bool, Rule], ...]
    """For each statement: the position of its matcher in `_lists`, whether that excludes actions, and its rule."""
    _lists: tuple[Matcher, ...]
    """One matcher for each distinct Action list among the statements."""
    _lazy: tuple[tuple[LazyStatement, Rule], ...]
    """The statements that name IAM Roles Anywhere."""
    _cached: tuple[tuple[str, ...], tuple[tuple[bytes, Rules], ...]] = (), ()
    """The actions so far, and for each the outcomes of `_lists` and the rules. Actions with equal outcomes share one
    entry. Threads use it too, so it is replaced as a whole."""

    @classmethod
    def of(cls, statements: list[tuple[Statement, Rule]], steps: int) -> Self:
        lists: dict[Matcher, int] = {}
        own = tuple(
            (lists.setdefault(statement.actions, len(lists)), statement.are_actions_excluded, rule)
            for statement, rule in statements
            if statement.has_own_actions
        )
        lazy = tuple(
            (lazy, replace(rule, tests=(lazy.tests,)))
            for statement, rule in statements
            if (lazy := statement.of_roles_anywhere) is not None
        )
        return cls(steps, own, tuple(lists), lazy)

    @property
    def memory_bytes_max(self) -> int:
        """An upper bound on the memory that the cached actions use."""
        kinds = min(ACTIONS_MAX, 1 << len(self._lists))
        return 32 * ACTIONS_MAX + kinds * (250 + len(self._lists) + 8 * len(self._statements))

    def __call__(self, action: str, meter: Meter) -> Rules:
        steps = self._steps * (ceil(len(action) / ACTION_CHARACTERS) or 1)
        meter.spend(steps)
        actions, entries = self._cached
        if action in actions:
            return entries[actions.index(action)][1]
        return self._match(action, Meter(UNLIMITED if meter.is_legacy else steps))

    def _match(self, action: str, prepaid: Meter) -> Rules:
        folded = fold(action)
        outcomes = bytes([matcher.matches(folded, prepaid) for matcher in self._lists])
        if self._lazy and folded.startswith("rolesanywhere:"):
            return self._with_lazy(folded, outcomes)
        actions, entries = self._cached
        entry = next((one for one in entries if one[0] == outcomes), None)
        if entry is None:
            about = [rule for place, excluded, rule in self._statements if outcomes[place] != excluded]
            entry = outcomes, _by_effect(about)
        if len(entries) < ACTIONS_MAX:
            self._cached = (*actions, action), (*entries, entry)
        return entry[1]

    def _with_lazy(self, action: str, outcomes: bytes) -> Rules:
        """The result isn't cached. Such actions are rare, and the cache would need an entry for each."""
        replaced = {rule.verdict.statement for _, rule in self._lazy}
        about = [
            *(
                rule
                for place, excluded, rule in self._statements
                if outcomes[place] != excluded and rule.verdict.statement not in replaced
            ),
            *(rule for lazy, rule in self._lazy if lazy.has_action(action)),
        ]
        return _by_effect(sorted(about, key=lambda rule: rule.verdict.statement))


def _by_effect(rules: list[Rule]) -> Rules:
    return tuple(one for one in rules if not one.verdict.allowed), tuple(one for one in rules if one.verdict.allowed)


class Policy:
    """A compiled policy. It is immutable, so it can be shared and cached.

    A node may cache one for each of 40,000 keys, and pauses while the garbage collector scans them. So a policy's parts
    are tuples and structs that the collector doesn't track, and none of them may refer back to the policy. The
    collector also reads the object in each slot, so numbers that requests rarely need are properties.
    """

    __slots__ = ("__weakref__", "document", "is_static", "kind", "name", "rules")

    def __init__(self, document: Document, name: str, statements: list[tuple[Statement, Rule]]) -> None:
        self.document: Final = document
        self.kind: Final = document.kind
        self.name: Final = name
        self.is_static: Final = all(statement.is_static for statement, _ in statements)
        """Whether no statement has a condition or variable. If all relevant policies are static, a decision depends
        only on principal, action and resource, so it can be cached until the policies change."""
        self.rules: Callable[[str, Meter], Rules] = _ByAction.of(statements, document.selection_steps)
        """Returns the rules for an action, such as `kms:Encrypt`. Raises OverBudget."""

    @property
    def steps(self) -> int:
        return self.document.steps

    @property
    def read_steps(self) -> int:
        return self.document.read_steps

    @property
    def memory_bytes(self) -> int:
        """An upper bound on the policy's memory use, including its text."""
        selection = self.rules.memory_bytes_max if isinstance(self.rules, _ByAction) else 0
        return 8 * self.document.characters + self.read_steps // 5 + selection

    def with_rules(self, rules: Callable[[str, Meter], Rules]) -> Policy:
        """Returns a copy that has other rules, for analyses that make assumptions about conditions."""
        other = copy(self)
        other.rules = rules
        return other

    @override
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
