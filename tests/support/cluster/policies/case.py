"""Authorisation test cases, and the loader for those taken from AWS's documentation (`cases/`)."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from keycluster.cluster.policies import Decision, PolicyKind
from tests.support.cluster.policies.context import DEFAULT, ISSUER, KEY, ROLE, cases, decide, identity, policy, question


@dataclass(frozen=True, kw_only=True)
class Case:
    who: str
    """A name in `context.WHO`."""
    action: str
    resource: str = KEY
    on_resource: Any = None
    """Statements of the resource policy, or None if the resource has no policy."""
    own: list[Any] = field(default_factory=list)
    """Statements of the identity policy."""
    context: dict[str, Any] = field(default_factory=dict)
    kind: PolicyKind = PolicyKind.KEY
    version: str = "2012-10-17"
    grant: str = ""

    def decide(self) -> Decision:
        on_resource = self.on_resource
        return decide(
            question(self.who, self.action, self.resource, **self.context),
            resource_policy=None if on_resource is None else policy(on_resource, self.kind, version=self.version),
            identity_policies=identity(*self.own),
            grant=lambda: self.grant,
        )


@dataclass(frozen=True)
class Documented:
    """A case with its expected decision."""

    rule: str
    number: int
    case: Case
    allowed: bool
    why: str = ""
    """Name of the expected reason. Empty if the file gives none."""


FILES: Final = ("conditions", "variables", "evaluation", "trust")


def documented() -> Iterator[Documented]:
    """Yields each case in `FILES`, except those whose policy is rejected."""
    for name in FILES:
        for group in cases(name):
            for number, ask in enumerate(group["asks"], 1):
                asked = {**group, **ask}
                if "refused" not in asked:
                    yield Documented(group["rule"], number, _READ[name](asked), asked["allowed"], asked.get("why", ""))


def _of_condition(asked: dict[str, Any]) -> Case:
    statement = {"Effect": "Allow", "Action": asked["does"], "Resource": "*", "Condition": asked["condition"]}
    return Case(who="alice", action=asked["does"], on_resource=DEFAULT, own=[statement], context=asked["context"])


def _of_variable(asked: dict[str, Any]) -> Case:
    resource, on_key = asked.get("resource", KEY), asked.get("on_key", False)
    on_resource = asked["statement"] if on_key else DEFAULT
    return Case(
        who=asked.get("who", "alice"),
        action=asked["does"],
        resource=resource,
        on_resource=on_resource if resource == KEY else None,
        own=[] if on_key else [asked["statement"]],
        context=asked.get("context", {}),
        version=asked.get("version", "2012-10-17"),
    )


def _of_evaluation(asked: dict[str, Any]) -> Case:
    resource = asked.get("resource", KEY)
    return Case(
        who=asked["who"],
        action=asked["does"],
        resource=resource,
        on_resource=asked.get("key_policy", DEFAULT) if ":key/" in resource else None,
        own=asked.get("identity_policy", []),
        context=asked.get("context", {}),
        grant=asked.get("grant", ""),
    )


def _of_trust(asked: dict[str, Any]) -> Case:
    claims = {f"{ISSUER}:{claim}": value for claim, value in asked.get("token", {}).items()}
    return Case(
        who=asked.get("who", "token"),
        action=asked.get("does", "sts:AssumeRole"),
        resource=ROLE,
        on_resource=asked["trust_policy"],
        own=asked.get("identity_policy", []),
        context=asked.get("context", {}) | claims,
        kind=PolicyKind.TRUST,
    )


_READ: Final = {
    "conditions": _of_condition,
    "variables": _of_variable,
    "evaluation": _of_evaluation,
    "trust": _of_trust,
}
