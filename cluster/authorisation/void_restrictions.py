"""Finds the restrictions of a policy that can never apply, and refuses new ones (safety rule 5).

A *restriction* is a Deny, or an exception in an Allow: `NotAction`, `NotResource` or a negated condition. It is *void*
if a slip keeps it from matching. Its author would take the stored policy for a protection, so the region refuses it.
Whatever could be meant, here or at AWS, is accepted.

`apply`, a replay and replication must not call this: the list of actions grows with each release, and a recovery must
not fail for a policy that was stored.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from keycluster.cluster.authorisation.action_names import GUARDED_ACTIONS, intended_action
from keycluster.cluster.authorisation.action_resources import fit_together, names_key
from keycluster.cluster.authorisation.guardrail import as_identity_policy
from keycluster.cluster.policies import PolicyKind, fold, read_policy
from keycluster.cluster.policies.budget import IN_THREAD, READ_STEPS_MAX, Meter, OverBudget
from keycluster.cluster.policies.elements import condition_values, own_actions, read_actions, strings
from keycluster.cluster.wire.errors import KmsError, LimitExceededException, MalformedPolicyDocumentException
from keycluster.cluster.wire.policy_statements import statements_of

_STEPS_MAX: Final = 10 * READ_STEPS_MAX
_ACCOUNT_KEYS: Final = frozenset({"aws:principalaccount", "aws:resourceaccount", "kms:calleraccount"})
_NOT_IN_LOGINS: Final = frozenset(
    {"aws:principalaccount", "aws:principalorgid", "aws:principalorgpaths", "kms:calleraccount"}
)
_LOGIN: Final = "sts:AssumeRoleWithWebIdentity"
_ARN_KEYS: Final = frozenset({"aws:principalarn", "kms:granteeprincipal", "kms:retiringprincipal"})
_ACCOUNT: Final = re.compile(r"[0-9]{12}|aws|anonymous|")
"""AWS gives the two words to its own resources and to unsigned requests."""
_ACCOUNT_PATTERN: Final = re.compile(r"[0-9]*[*?][0-9*?]*")
_ACCOUNT_OF_ARN: Final = re.compile(r"arn:[a-z-]+:(?:iam|sts)::([^:*?]+):")


class VoidRestriction(NamedTuple):
    number: int
    """The statement's position in the policy, counted from 1."""
    element: str
    problem: str
    content: str
    """The statement, without its Sid, its layout and the order of its lists. Tools such as Terraform change those."""

    @property
    def message(self) -> str:
        return f"Statement {self.number}, element '{self.element}': {self.problem}"


def may_restrict(text: str) -> bool:
    """False for most policies, which then needn't be parsed. JSON can spell any letter as an escape."""
    return "Deny" in text or "Not" in text or "\\u" in text


def check_restrictions(text: str, kind: PolicyKind, stored: str = "") -> None:
    """Raises MalformedPolicyDocumentException for a void restriction, unless the policy that it replaces has it too."""
    refuse_changed(proposed_restrictions(text, kind), stored)


def check_guardrail_restrictions(text: str, stored: str = "") -> None:
    """Like `check_restrictions`, for a valid guardrail. Each of its actions must also be one that it can deny.

    The error names all unusable actions, because a policy from AWS can have dozens. Raises LimitExceededException if
    they can't all be checked.
    """
    text, stored, meter = as_identity_policy(text), as_identity_policy(stored), Meter(_STEPS_MAX)
    kept, problems = _contents(stored), []
    for number, statement in enumerate(statements_of(text), 1):
        patterns = () if _content(statement) in kept else dict.fromkeys(strings(statement.get("Action", [])))
        if unusable := [_with_suggestion(pattern) for pattern in patterns if not _is_guarded(pattern, meter)]:
            verb = "matches" if len(unusable) == 1 else "match"
            problem = f"{', '.join(unusable)} {verb} no action that a guardrail can deny"
            problems.append(VoidRestriction(number, "Action", problem, "").message)
    if problems:
        raise MalformedPolicyDocumentException(". ".join(problems))
    check_restrictions(text, PolicyKind.IDENTITY, stored)


def _with_suggestion(pattern: str) -> str:
    intended = "kms:ReEncrypt*" if pattern.lower() == "kms:reencrypt" else intended_action(pattern)
    return _quoted(pattern) + (f" (did you mean {intended}?)" if intended else "")


def proposed_restrictions(text: str, kind: PolicyKind) -> tuple[VoidRestriction, ...]:
    """Like `void_restrictions`, for any text. It finds none in an invalid one, which the parser refuses later."""
    try:
        read_policy(text, kind, IN_THREAD.for_new_policy())
    except KmsError:
        return ()
    return void_restrictions(text, kind)


def refuse_changed(found: Sequence[VoidRestriction], stored: str) -> None:
    """An unchanged statement may stay. Otherwise an old slip would hold up a revocation in the same policy."""
    kept = _contents(stored) if found else set()
    for one in found:
        if one.content not in kept:
            raise MalformedPolicyDocumentException(one.message)


def void_restrictions(text: str, kind: PolicyKind) -> tuple[VoidRestriction, ...]:
    """Returns the first slip in each statement of a valid policy."""
    if not may_restrict(text):
        return ()
    found, meter = [], Meter(_STEPS_MAX)
    for number, statement in enumerate(statements_of(text), 1):
        for element, problem in _slips(statement, kind, meter):
            found.append(VoidRestriction(number, element, problem, _content(statement)))
            break
    return tuple(found)


def _slips(statement: dict[str, Any], kind: PolicyKind, meter: Meter) -> Iterator[tuple[str, str]]:
    """Yields elements and their problems."""
    is_deny = statement["Effect"] == "Deny"
    of_actions, of_resources = ("Action", "Resource") if is_deny else ("NotAction", "NotResource")
    for pattern in dict.fromkeys(strings(statement.get(of_actions, []))):
        if intended := intended_action(pattern):
            yield of_actions, f"there is no action {_quoted(pattern)} (did you mean {intended}?)"
    actions = strings(statement.get("Action", "*"))
    if is_deny and {action.lower() for action in actions} == {_LOGIN.lower()}:
        yield from (("Condition", one) for one in _login_slips(statement.get("Condition", {})))
    with suppress(OverBudget):  # Then it isn't certain.
        if _misses_re_encrypt(strings(statement.get(of_actions, [])), meter):
            yield of_actions, 'there is no action "kms:ReEncrypt" (did you mean kms:ReEncrypt*?)'
        if own_actions(actions, meter)[0]:  # Other services' statements mean nothing here.
            yield from (("Condition", one) for one in _account_slips(statement.get("Condition", {}), is_deny=is_deny))
        if resources := strings(statement.get(of_resources, [])):
            yield from ((of_resources, one) for one in _resource_slips(actions, resources, kind, meter))


def _misses_re_encrypt(patterns: Sequence[str], meter: Meter) -> bool:
    """ReEncrypt is an operation, but no action. A policy from AWS may list it beside the two that it needs."""
    if "kms:reencrypt" not in map(str.lower, patterns):
        return False
    matcher = read_actions(patterns, meter)
    return not any(matcher.matches(action, meter) for action in ("kms:reencryptfrom", "kms:reencryptto"))


def _is_guarded(pattern: str, meter: Meter) -> bool:
    """A guardrail is written for this region, so it has no reason to name another service's action."""
    try:
        matcher = read_actions([pattern], meter)
        return any(matcher.matches(action, meter) for action in GUARDED_ACTIONS)
    except OverBudget:
        raise LimitExceededException("The guardrail has too many actions with wildcards") from None


def _login_slips(block: dict[str, dict[str, Any]]) -> Iterator[str]:
    """The holder of an identity token has no account, so a condition that needs one never holds."""
    for operator, tested in block.items():
        if not any(word in operator for word in ("Not", "IfExists", "ForAllValues", "Null")):
            for key in (key for key in tested if fold(key) in _NOT_IN_LOGINS):
                yield f"{_LOGIN} never has {key}. Test aws:ResourceAccount or aws:ResourceOrgID"


def _account_slips(block: dict[str, dict[str, Any]], *, is_deny: bool) -> Iterator[str]:
    for operator, tested in block.items():
        if not (is_deny or "Not" in operator) or not ("String" in operator or "Arn" in operator):
            continue
        for key, values in tested.items():
            for account in _accounts(fold(key), condition_values(values)):
                if not (_ACCOUNT.fullmatch(account) or ("Like" in operator and _ACCOUNT_PATTERN.fullmatch(account))):
                    yield f"{_quoted(account)} is not an account id: {key} has an account's 12 digits, never its name"


def _accounts(key: str, values: Iterable[str]) -> Iterable[str]:
    fixed = (value for value in values if "${" not in value)
    if key in _ARN_KEYS:
        return (found[1] for found in map(_ACCOUNT_OF_ARN.match, fixed) if found)
    return fixed if key in _ACCOUNT_KEYS else ()


def _resource_slips(actions: Sequence[str], resources: Sequence[str], kind: PolicyKind, meter: Meter) -> Iterator[str]:
    first = _quoted(resources[0])
    if kind is PolicyKind.KEY:
        if not any(map(names_key, resources)):
            yield f'a key policy applies only to its key, and {first} is not a key\'s ARN. Use "*"'
    elif not fit_together(actions, resources, meter):
        is_alias = ":alias/" in resources[0]
        advice = " To name a key by its alias, use the condition key kms:ResourceAliases" if is_alias else ""
        yield f"none of its actions is performed on a resource like {first}{'.' * is_alias}{advice}"


def _contents(stored: str) -> set[str]:
    return set(map(_content, statements_of(stored))) if stored else set()


def _content(statement: dict[str, Any]) -> str:
    return json.dumps(_normal({name: value for name, value in statement.items() if name != "Sid"}), sort_keys=True)


def _normal(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _normal(member) for name, member in value.items()}
    return sorted(set(condition_values(value)))


def _quoted(text: str) -> str:
    return json.dumps(text[:200])
