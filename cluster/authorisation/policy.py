"""Key policies: the default policy, loading a key's policy, and the restrictions of version 1 regions.

From version 2 on, a key accepts any policy that the evaluator can read (`cluster/policies/`). Version 1 evaluates no
policies, and storing one without enforcing it would mislead its author. In version 1, `check_policy` therefore rejects
all but the default policy and equivalent documents. A document is equivalent if it allows the account's root, and
nobody else, all KMS actions on the key it is attached to. `Id` and `Sid` may be any string. Where IAM's grammar allows
a value or a list of one value, both forms are accepted.

`apply` must reach the same result for a document at every node. Its nesting is therefore limited before `json` parses
it, so that the result never depends on how much stack is left.

Source: AWS KMS developer guide, "Default key policy"; IAM User Guide, "Grammar of the IAM JSON policy language".
"""

import json
from functools import partial
from typing import Any

from keycluster.cluster import features
from keycluster.cluster.authorisation.stored_policies import NotCompiledYet, compiled
from keycluster.cluster.policies import Policy, PolicyKind
from keycluster.cluster.policies.budget import EVENT_LOOP_STEPS_MAX, SERVING, Budget, Meter, OverBudget
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.limits import check_policy_size
from keycluster.cluster.types import AccountId
from keycluster.cluster.wire.errors import MalformedPolicyDocumentException, UnsupportedOperationException

POLICY_NAME = "default"  # The only name a key policy can have.
DEPTH_MAX = 16  # IAM's grammar needs seven levels.
VERSIONS = ("2012-10-17", "2008-10-17")


def default_policy(account: AccountId, partition: str) -> str:
    """The policy of a key that was created without one, with AWS's layout."""
    return (
        "{\n"
        '  "Version" : "2012-10-17",\n'
        '  "Id" : "key-default-1",\n'
        '  "Statement" : [ {\n'
        '    "Sid" : "Enable IAM User Permissions",\n'
        '    "Effect" : "Allow",\n'
        '    "Principal" : {\n'
        f'      "AWS" : "{_root(account, partition)}"\n'
        "    },\n"
        '    "Action" : "kms:*",\n'
        '    "Resource" : "*"\n'
        "  } ]\n"
        "}"
    )


def policy_of(key: KeyRecord, partition: str, budget: Budget, allowance: Meter | None = None) -> Policy:
    """Returns the key's compiled policy.

    A policy stored by version 1 is equivalent to the default policy, even if the current, stricter parser rejects it.
    """
    if key.policy is not None:
        try:
            return compiled(
                key.account, key.policy, PolicyKind.KEY, budget, unique_ids=key.policy_names, allowance=allowance
            )
        except MalformedPolicyDocumentException:
            check_policy(key.policy, key.account, partition)
    return compiled(key.account, default_policy(key.account, partition), PolicyKind.KEY, budget)


def policy_for_handler(key: KeyRecord, partition: str, account: AccountId) -> Policy:
    """Like `policy_of`, but raises NotCompiledYet instead of compiling a large policy on the event loop.

    Only a calling `account` that owns the key, or that its policy names, waits like that. The wait could outlast the
    fixed delay of a denial, and so tell a stranger that the key exists.
    """
    if account != key.account and account not in key.shared_with:
        return policy_of(key, partition, SERVING)
    try:
        return policy_of(key, partition, SERVING, Meter(EVENT_LOOP_STEPS_MAX))
    except OverBudget:
        raise NotCompiledYet(partial(policy_of, key, partition, SERVING)) from None


def check_policy(policy: str, account: AccountId, partition: str) -> None:
    """Checks that `policy` is equivalent to the default policy.

    Raises LimitExceededException if it is too large, MalformedPolicyDocumentException if it is not a policy document,
    and UnsupportedOperationException if it grants anything else.
    """
    check_policy_size(policy)
    document = _parse(policy)
    if not _says_default(document, account, partition):
        raise UnsupportedOperationException(
            "Only the default key policy is supported: it gives the account's root full access to the key"
        )


def _root(account: AccountId, partition: str) -> str:
    return f"arn:{partition}:iam::{account}:root"


def _parse(policy: str) -> dict[str, Any]:
    if _depth(policy) > DEPTH_MAX:
        raise MalformedPolicyDocumentException("The policy document is nested too deeply")
    try:
        document = json.loads(policy, object_pairs_hook=_unique, parse_constant=_no_constant)
    except ValueError:
        # AWS sends no message here.
        raise MalformedPolicyDocumentException(
            "", until=(features.AWS_POLICY_JSON_ERROR.since, "The policy document is not valid JSON")
        ) from None
    if not isinstance(document, dict):
        raise MalformedPolicyDocumentException("The policy document is not a JSON object")
    if "Statement" not in document:
        raise MalformedPolicyDocumentException("The policy document has no Statement")
    return document


def _depth(text: str) -> int:
    """The deepest nesting of brackets outside strings, found without recursion."""
    depth = deepest = 0
    in_string = escaped = False
    for letter in text:
        if in_string:
            in_string = escaped or letter != '"'
            escaped = letter == "\\" and not escaped
        elif letter == '"':
            in_string = True
        elif letter in "{[":
            depth += 1
            deepest = max(deepest, depth)
        elif letter in "}]":
            depth -= 1
    return deepest


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Rejects duplicate names in a JSON object: some parsers would use the first value, others the last."""
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError
    return members


def _no_constant(_: str) -> Any:
    """Rejects NaN and Infinity, which Python's `json` accepts although JSON has neither."""
    raise ValueError


def _says_default(document: dict[str, Any], account: AccountId, partition: str) -> bool:
    if not document.keys() <= {"Version", "Id", "Statement"}:
        return False
    if document.get("Version") not in VERSIONS or not isinstance(document.get("Id", ""), str):
        return False
    statement = _only(document["Statement"])
    if not isinstance(statement, dict) or not statement.keys() <= {"Sid", "Effect", "Principal", "Action", "Resource"}:
        return False
    action = _only(statement.get("Action"))
    return (
        isinstance(statement.get("Sid", ""), str)
        and statement.get("Effect") == "Allow"
        and _names_root(statement.get("Principal"), account, partition)
        and isinstance(action, str)
        and action.lower() == "kms:*"
        and _only(statement.get("Resource")) == "*"
    )


def _names_root(principal: Any, account: AccountId, partition: str) -> bool:
    if not isinstance(principal, dict) or principal.keys() != {"AWS"}:
        return False
    return _only(principal["AWS"]) in (_root(account, partition), account)


def _only(value: Any) -> Any:
    """Unwraps a one-element list. Returns None for any other list, and a value that isn't a list unchanged."""
    if isinstance(value, list):
        return value[0] if len(value) == 1 else None
    return value
