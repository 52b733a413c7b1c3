"""Makes of a checked document what `decide` needs.

A policy has hundreds of statements at most, and few are about one action. So it sorts them by action when one is asked
for the first time, and remembers that. What it answers never changes.
"""

from collections.abc import Mapping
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
"""How many actions a policy remembers. KMS, IAM and STS have fewer."""


class Rule(Struct, frozen=True, gc=False):
    """A statement with unique ids in the place of names."""

    names: frozenset[str]
    """Whom it is about, as `Principal` has it. Nobody in an identity policy, which is about its owner."""
    is_exception: bool
    """Whether it is about everybody else instead."""
    tests: tuple[Test, ...]
    """What must hold: the resource first."""
    verdict: Decision
    """What it gives where it decides."""
    steps: int
    """The most that the tests take for an ordinary request."""

    def holds(self, question: AccessRequest, meter: Meter) -> bool:
        """Raises OverBudget."""
        for test in self.tests:  # noqa: SIM110  # A generator costs more than most tests.
            if not test.holds(question, meter):
                return False
        return True


Rules = tuple[tuple[Rule, ...], tuple[Rule, ...]]
"""What denies and what allows an action, in the policy's order."""


class _ByAction(dict[str, Rules]):
    """Finds the statements about an action when it is first asked for."""

    def __init__(self, statements: list[tuple[Statement, Rule]]) -> None:
        super().__init__()
        self._lists = list(dict.fromkeys(statement.actions.matches for statement, _ in statements))
        """Each list of actions once, however many statements have it."""
        self._statements = [
            (statement.actions.matches, statement.are_actions_excluded, rule) for statement, rule in statements
        ]
        self._by_outcomes: dict[bytes, Rules] = {}
        """Actions that are on the same lists share their rules."""

    @property
    def memory_bytes_max(self) -> int:
        """The most that the remembered actions can come to."""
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
    """A compiled policy. It never changes, and may be shared and kept."""

    __slots__ = ("is_static", "kind", "memory_bytes", "name", "read_steps", "rules", "steps")

    def __init__(self, document: Document, name: str, statements: list[tuple[Statement, Rule]]) -> None:
        self.kind: Final = document.kind
        self.name: Final = name
        self.steps: Final = document.steps
        self.read_steps: Final = document.read_steps
        self.is_static: Final = all(statement.is_static for statement, _ in statements)
        """Whether no statement has a condition or variable. If all policies that count are static, a verdict depends on
        nothing but principal, action and resource, so it may be kept as long as they are."""
        by_action = _ByAction(statements)
        self.rules: Final[Mapping[str, Rules]] = by_action
        """By action, for example `kms:Encrypt`."""
        self.memory_bytes: Final = 8 * document.characters + document.read_steps // 5 + by_action.memory_bytes_max
        """An upper bound, including the policy's text."""

    def __repr__(self) -> str:
        return f"Policy({self.kind.value} {self.name})"


def compile_policy(document: Document, unique_ids: Mapping[str, str], *, name: str = "default") -> Policy:
    """Compiles a policy.

    `unique_ids` has the unique id for each ARN in `document.names`. A user or role without one is gone: it matches
    nobody. `name` is the policy's, for explanations.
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
