"""Finds the far-reaching permissions in an identity policy, for the review of a change that gives it to somebody."""

import json
from typing import Any, Final

from keycluster.cluster.policies import PolicyKind, read_policy
from keycluster.cluster.policies.budget import SERVING, UNLIMITED, Meter
from keycluster.cluster.policies.document import Statement
from keycluster.cluster.wire.errors import KmsError

_RISKS: Final = {
    "The policy allows changing identities or their policies, which can lead to any other permission.": (
        *(f"iam:{verb}{kind}Policy" for verb in ("Put", "Attach") for kind in ("User", "Group", "Role")),
        *("iam:CreateAccessKey", "iam:AddUserToGroup", "iam:UpdateAssumeRolePolicy", "iam:CreatePolicyVersion"),
    ),
    "The policy allows giving others access to keys.": ("kms:PutKeyPolicy", "kms:CreateGrant"),
    "The policy allows deleting keys.": ("kms:ScheduleKeyDeletion", "kms:DeleteImportedKeyMaterial"),
}
_ALL_KEYS: Final = "The policy allows decrypting or signing with any key whose key policy delegates to IAM."


def identity_policy_risks(text: str | None) -> tuple[str, ...]:
    """Ignores conditions and Deny statements, so it may warn needlessly. None stands for a hidden policy."""
    if text is None:
        return ("You may not read a policy that this gives, so its risks weren't checked.",)
    try:
        statements = read_policy(text, PolicyKind.IDENTITY, SERVING.for_stored_policy()).statements
    except KmsError as error:  # The region decides, because it may run a later release.
        return (f"The console can't read the policy, and the region may reject it: {error.explained}",)
    on_all = [
        statement
        for statement, written in zip(statements, _listed(json.loads(text)["Statement"]), strict=True)
        if any(resource.endswith("*") for resource in _listed(written.get("Resource", "*")))
    ]
    risks = [risk for risk, actions in _RISKS.items() if any(_allows(each, actions) for each in statements)]
    if any(_allows(each, ("kms:Decrypt", "kms:Sign")) for each in on_all):
        risks.append(_ALL_KEYS)
    return tuple(risks)


def _allows(statement: Statement, actions: tuple[str, ...]) -> bool:
    meter = Meter(UNLIMITED)  # Reading the policy has bounded the cost of its patterns.
    matches = statement.actions.each([action.lower() for action in actions], meter)
    return not statement.is_deny and any(match != statement.are_actions_excluded for match in matches)


def _listed(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value]
