"""Finds the conditions of a valid policy that can't work as written, for the warnings that its author gets.

Such conditions only allow less. A policy in which they would allow more is rejected.
"""

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from keycluster.cluster.policies.budget import DECISION_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.document import Document, LazyTests, Statement
from keycluster.cluster.wire.access import (
    CHECKED_ISSUER_CHARACTERS_MAX,
    CHECKED_ISSUERS_MAX,
    CheckSessionClaimsResponse,
)

QUOTED_CHARACTERS_MAX: Final = 200


class KeyWarning(NamedTuple):
    statement: int
    """The statement's position in the policy, counted from 1."""
    key: str
    message: str


def issuers_to_check(document: Document) -> tuple[str, ...]:
    """Returns the issuers in the policy's `ISSUER:sub` and `ISSUER:aud` keys, as many as one request can check."""
    named = (claim.issuer for statement, _ in compiled_statements(document) for claim in statement.session_claims)
    return tuple(dict.fromkeys(issuer[:CHECKED_ISSUER_CHARACTERS_MAX] for issuer in named))[:CHECKED_ISSUERS_MAX]


def key_warnings(document: Document, claims: CheckSessionClaimsResponse | None) -> Iterator[KeyWarning]:
    """`claims` is the region's response for `issuers_to_check`, or None if there is none."""
    checked = frozenset(issuers_to_check(document))
    for number, (statement, problem) in enumerate(compiled_statements(document), 1):
        if problem:
            yield KeyWarning(number, "", problem)
        for key in statement.unknown_keys:
            quoted = key[:QUOTED_CHARACTERS_MAX]
            yield KeyWarning(
                number, key, f"no request here has {quoted}, so access that depends on it is never allowed"
            )
        for key, issuer, _ in statement.session_claims:
            if message := _claim_problem(key[:QUOTED_CHARACTERS_MAX], issuer, checked, claims):
                yield KeyWarning(number, key, message)


def _claim_problem(key: str, issuer: str, checked: Collection[str], claims: CheckSessionClaimsResponse | None) -> str:
    issuer = issuer[:CHECKED_ISSUER_CHARACTERS_MAX]
    if claims is None or issuer not in checked:
        return f"the issuer in {key} wasn't checked. It must be registered in the policy's region"
    if issuer in claims.unregistered_issuers:
        return (
            f"no request here has {key}: https://{issuer} isn't a registered issuer. Compare the spelling, the path's "
            "case and any final slash with the tokens' iss claim"
        )
    return ""


def compiled_statements(document: Document) -> Iterator[tuple[Statement, str]]:
    """Yields the statements, and compiles those that the parser left for later. If that fails, the text says so."""
    meter = Meter(DECISION_STEPS_MAX)
    for statement in document.statements:
        compiled, problem = statement, ""
        if statement.tests and isinstance(lazy := statement.tests[0], LazyTests):
            try:
                compiled = lazy.read(meter)
                meter.spend(compiled.steps)
            except OverBudget:
                problem = "it is too complex, so tag:GetResources is always denied. Use fewer values or wildcards"
            except ValueError as error:
                effect = "denies every call of" if statement.is_deny else "never allows"
                problem = (
                    f"it can't be evaluated, so it {effect} tag:GetResources: {str(error)[:QUOTED_CHARACTERS_MAX]}"
                )
        yield compiled, problem
