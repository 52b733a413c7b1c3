"""Completes and checks the trust policy of a new account's first administrator (rule A1).

An account's name is permanent, and that role is the only way in. So a policy that nobody can use wastes the name, and
one that admits everybody gives the account away. The check runs before the command is proposed, and never in `apply`.
"""

import re
from collections.abc import Callable, Iterator
from typing import Final

from keycluster.cluster.authorisation.stored_policies import read_new_trust_policy
from keycluster.cluster.authorisation.void_restrictions import check_restrictions
from keycluster.cluster.policies import PolicyKind
from keycluster.cluster.policies.budget import DECISION_STEPS_MAX, Meter
from keycluster.cluster.policies.conditions import ANY, WrittenCondition
from keycluster.cluster.policies.document import Statement
from keycluster.cluster.policies.principal_element import issuer
from keycluster.cluster.policies.trust import CLAIMS_OF_NO_SUBJECT
from keycluster.cluster.versions import KNOWN
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.errors import KmsError, MalformedPolicyDocumentException

_OWN_PROVIDER: Final = re.compile(r"arn:aws[a-z-]*:iam:::oidc-provider")
_OF_PRINCIPALS: Final = frozenset({"aws:PrincipalAccount", "aws:PrincipalArn", "aws:PrincipalOrgID"})
_NAMING_OPERATORS: Final = frozenset({"StringEquals", "StringEqualsIgnoreCase", "StringLike", "ArnEquals", "ArnLike"})


def with_account(text: str, partition: str, account: str) -> str:
    """Puts the account into each provider's ARN that has none. A caller can't know a random id in advance."""
    return _OWN_PROVIDER.sub(f"arn:{partition}:iam::{account}:oidc-provider", text)


def check_first_administrator(text: str, account: str, is_registered: Callable[[str], bool]) -> None:
    """Raises a `KmsError` that names the faulty element. `is_registered` takes an issuer's URL."""
    try:
        document = read_new_trust_policy(text, KNOWN.newest)
    except KmsError as error:
        raise type(error)(error.explained) from None
    check_restrictions(text, PolicyKind.TRUST)
    allows = [(number, one) for number, one in enumerate(document.statements, 1) if not one.is_deny]
    for number, statement in allows:
        for element, problem in _faults(statement, account, is_registered):
            raise MalformedPolicyDocumentException(f"Statement {number}, element '{element}': {problem}")
    denies = [one for one in document.statements if one.is_deny and one.named.everybody and not one.conditions]
    if not any(_admits_somebody(statement, account, denies) for _, statement in allows):
        raise MalformedPolicyDocumentException(
            "Nobody could assume the administrator's role. The elements 'Principal' and 'Action' of an Allow need "
            "another account's principal with sts:AssumeRole, or an issuer with sts:AssumeRoleWithWebIdentity. "
            "No list of a condition may be empty, and no Deny may apply to everybody"
        )


def _faults(statement: Statement, account: str, is_registered: Callable[[str], bool]) -> Iterator[tuple[str, str]]:
    conditions = statement.conditions
    if statement.unknown_keys:
        yield "Condition", f"no request meets it, because no node knows {statement.unknown_keys[0]}"
    if statement.named.everybody and not any(map(_selects_principals, conditions)):
        yield "Principal", "it makes every account an administrator of the new one. Name the principals"
    for provider in statement.named.providers:
        name = issuer(provider)
        if account_of(provider) != account:
            yield (
                "Principal",
                f"it names another account's provider. Write arn:aws:iam:::oidc-provider/{name}",
            )
        if not is_registered(f"https://{name}"):
            yield "Principal", f"https://{name} isn't a registered issuer: run `keycluster iam issuer register`"
    if statement.named.providers and statement.admits_tokens and not any(map(_selects_subjects, conditions)):
        yield "Condition", "it makes every holder of the issuer's tokens an administrator. Name the subjects"


def _selects_principals(condition: WrittenCondition) -> bool:
    is_exact = not any("*" in value or "?" in value or "${" in value for value in condition.values)
    return condition.key.name in _OF_PRINCIPALS and _requires_a_value(condition) and is_exact


def _selects_subjects(condition: WrittenCondition) -> bool:
    name, is_partial = condition.key.name, all(value.strip("*?") for value in condition.values)
    return name.startswith("oidc:") and name not in CLAIMS_OF_NO_SUBJECT and _requires_a_value(condition) and is_partial


def _requires_a_value(condition: WrittenCondition) -> bool:
    """Negated operators, IfExists, ForAllValues and Null also hold for callers that the condition doesn't name."""
    return condition.operator.removeprefix(ANY) in _NAMING_OPERATORS


def _has_action(statement: Statement, action: str) -> bool:
    return statement.actions.matches(action, Meter(DECISION_STEPS_MAX)) != statement.are_actions_excluded


def _admits_somebody(statement: Statement, account: str, denies: list[Statement]) -> bool:
    """`denies` apply to everybody. The new account has no principal yet that its own id could stand for."""

    def allows(action: str) -> bool:
        return _has_action(statement, action) and not any(_has_action(one, action) for one in denies)

    named = statement.named
    if named.providers and allows("sts:assumerolewithwebidentity"):
        return True
    has_principal = named.everybody or named.identities or named.services or named.accounts - {account}
    return bool(has_principal) and allows("sts:assumerole")
