"""Finds trust policies that are valid, but admit strangers or test a condition key that no request has.

Each statement is checked alone, so a Deny doesn't excuse an open Allow, and for each issuer that it names. A condition
counts as a restriction only if it has one of a few forms that are known to be safe. The rules and messages are
part of the replicated format.
"""

import re
from collections.abc import Iterator
from typing import Final

from keycluster.cluster.policies.condition_keys import KEYS, Source, fold
from keycluster.cluster.policies.conditions import ALL, ANY, IF_EXISTS, WrittenCondition
from keycluster.cluster.policies.document import Document, Statement
from keycluster.cluster.policies.principal_element import issuer
from keycluster.cluster.policies.shared_issuers import SHARED_ISSUERS, TenantClaim

_VARIABLE: Final = re.compile(r"\$\{")
_OPENINGS: Final = {
    "StringEquals": _VARIABLE,
    "StringEqualsIgnoreCase": _VARIABLE,
    "StringLike": re.compile(r"[*?]|\$\{"),
}
"""The operators that can restrict a claim. Each finds the first part of a value that the caller may choose."""
_ANCHOR_ARN: Final = re.compile(r"arn:[a-z-]+:rolesanywhere:[a-z0-9-]+:[0-9]{12}:trust-anchor/[0-9a-f-]{36}")
_IN_EVERY_TOKEN: Final = frozenset({"oidc:aud", "oidc:exp", "oidc:iss", "oidc:sub"})
CLAIMS_OF_NO_SUBJECT: Final = frozenset(
    {"oidc:aud", "oidc:azp", "oidc:exp", "oidc:iat", "oidc:iss", "oidc:nbf", "oidc:oaud"}
)
_SPELLED_OUT: Final = {"oidc:audience": "aud", "oidc:issuer": "iss", "oidc:subject": "sub"}
_OF_SIGNED_REQUESTS: Final = frozenset(
    {
        "aws:FederatedProvider",
        "aws:PrincipalAccount",
        "aws:PrincipalOrgID",
        "aws:PrincipalOrgPaths",
        "aws:PrincipalTag",
        "aws:SourceAccount",
        "aws:SourceArn",
        "aws:TokenIssueTime",
        "aws:userid",
        "aws:username",
        "sts:ExternalId",
    }
)


def trust_problem(document: Document) -> str:
    """Returns the cause and the remedy of a trust policy's most serious problem, or "" if it has none."""
    for find in (_open_issuers, _optional_claims, _absent_keys):
        for number, statement in enumerate(document.statements, 1):
            for problem in find(statement):
                return f"Statement {number} {problem}."
    return ""


def anchor_problem(document: Document) -> str:
    """Like `trust_problem`, for a statement that admits the certificates of every trust anchor (rule M3).

    Whoever may create an anchor could otherwise assume the role, with a CA of their own.
    """
    for number, statement in enumerate(document.statements, 1):
        if statement.admits_certificates and not any(map(_names_anchors, statement.conditions)):
            return (
                f"Statement {number} admits certificates from any trust anchor. Add an ArnEquals condition on "
                "aws:SourceArn with the anchor's ARN, without wildcards."
            )
    return ""


def named_anchors(document: Document) -> list[str]:
    """Returns the ARNs of the trust anchors that a trust policy may admit."""
    admitting = () if anchor_problem(document) else (one for one in document.statements if one.admits_certificates)
    return [arn for one in admitting for test in filter(_names_anchors, one.conditions) for arn in test.values]


def _names_anchors(condition: WrittenCondition) -> bool:
    is_exact = condition.operator.removeprefix(ANY) in (*_OPENINGS, "ArnEquals", "ArnLike")
    return is_exact and condition.key.name == "aws:SourceArn" and all(map(_ANCHOR_ARN.fullmatch, condition.values))


def _issuers(statement: Statement) -> list[str]:
    return list(dict.fromkeys(fold(issuer(provider)) for provider in statement.named.providers))


def _tenant_claims(name: str) -> tuple[TenantClaim, ...]:
    return SHARED_ISSUERS.get(name.removesuffix("/"), ())


def _open_issuers(statement: Statement) -> Iterator[str]:
    for name in _issuers(statement) if statement.admits_tokens else ():
        claims = _tenant_claims(name)
        if claims and not any(_restricts(one, name, claim) for one in statement.conditions for claim in claims):
            remedy = ", or on ".join(f'{one.key.replace("oidc", name)}, such as "{one.example}"' for one in claims)
            yield (
                f"lacks the required customer test for the shared issuer {name}. Add a StringEquals or StringLike "
                f"condition on {remedy}. As at AWS, conditions on other claims may stay, but don't replace it. Each "
                "value must name the customer in full before any wildcard or variable. IfExists, Null and negated "
                "operators don't count"
            )


def _restricts(condition: WrittenCondition, name: str, claim: TenantClaim) -> bool:
    operator = condition.operator.removeprefix(ANY)
    opening = _OPENINGS.get(operator.removeprefix(ALL) if claim.key in _IN_EVERY_TOKEN else operator)
    if opening is None or condition.key.name != claim.key or condition.part not in ("", name):
        return False
    return all(_names_customer(value, opening.search(value), claim) for value in condition.values)


def _names_customer(value: str, opening: re.Match[str] | None, claim: TenantClaim) -> bool:
    if opening is None and not claim.is_customisable:
        return True
    fixed = f"{value}:" if opening is None else value[: opening.start()]
    return claim.prefix is not None and claim.prefix.match(fixed) is not None


def _optional_claims(statement: Statement) -> Iterator[str]:
    """Finds an Allow that a mistyped claim would open to all of an issuer's tokens. No list has all issuers' claims."""
    issuers = _issuers(statement) if statement.admits_tokens else []
    claims = [one for one in statement.conditions if _is_claim(one) and one.part in issuers]
    required = {(one.part, one.key.name) for one in claims if one.operator == "Null" and _needs_claim(one)}
    tested = [one for one in claims if one.operator != "Null" and one.key.name not in CLAIMS_OF_NO_SUBJECT]
    for name in issuers:
        # A token lacks all claims of other issuers, so a test that needs one keeps this issuer's tokens out.
        if not tested or _tenant_claims(name) or any(one.part != name and _needs_claim(one) for one in claims):
            continue  # `_open_issuers` covers shared issuers.
        if all(_is_optional(one) and (name, one.key.name) not in required for one in tested if one.part == name):
            first = next((one for one in tested if one.part == name), tested[0])
            remedy = (
                "Check its name. Then drop ForAllValues and IfExists, or require the claim with a Null condition"
                if first.part == name
                else "Give each issuer its own statement"
            )
            yield (
                f"admits every token that lacks {_quoted(first.name)} from {_quoted(name)}, because {first.operator} "
                f"matches a missing claim. {remedy}"
            )


def _needs_claim(condition: WrittenCondition) -> bool:
    """Whether the condition fails for every token that lacks its claim."""
    operator = condition.operator
    if operator == "Null":
        return "true" not in map(fold, condition.values)
    if operator.startswith(ALL) or operator.endswith(IF_EXISTS):
        return False
    return operator.startswith(ANY) or "Not" not in operator


def _is_claim(condition: WrittenCondition) -> bool:
    return condition.key.name.startswith("oidc:") and condition.key.source is Source.REQUEST


def _is_optional(condition: WrittenCondition) -> bool:
    operator = condition.operator
    return condition.key.name not in _IN_EVERY_TOKEN and (operator.startswith(ALL) or operator.endswith(IF_EXISTS))


def _absent_keys(statement: Statement) -> Iterator[str]:
    issuers = frozenset(_issuers(statement))
    for condition in statement.conditions:
        if cause := _why_absent(condition, statement, issuers):
            yield f"tests {_quoted(condition.name)}, which can never match: {cause}. Correct or remove the condition"


def _why_absent(condition: WrittenCondition, statement: Statement, issuers: frozenset[str]) -> str:
    key, named = condition.key, statement.named
    if key.source is Source.NOBODY:
        # Policies from AWS test MFA and VPCs. The parser accepts those keys only where they can't allow anything.
        is_of_aws = fold(key.name) in KEYS
        return "" if is_of_aws else "the key is unknown. A token's claim is written ISSUER:CLAIM, without https://"
    if _is_claim(condition):
        if condition.part not in issuers and not (statement.is_deny and named.everybody):
            return "the statement's Principal doesn't name that issuer"
        is_mistyped = key.name in _SPELLED_OUT and _tenant_claims(condition.part)
        return f"that claim is called {_SPELLED_OUT[key.name]}" if is_mistyped else ""
    is_of_keys = key.name.startswith("kms:") and key.source is not Source.QUESTION
    if is_of_keys or (key.actions and not any(action.startswith("sts:") for action in key.actions)):
        return "no request to assume a role has it"
    is_signed = named.everybody or named.accounts or named.identities or named.services
    return "no request with an identity token has it" if key.name in _OF_SIGNED_REQUESTS and not is_signed else ""


def _quoted(name: str) -> str:
    """Operators see a tenant's string in `status`, so control characters are escaped."""
    return ascii(name[:200])
