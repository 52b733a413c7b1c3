"""AWS managed policies (`arn:aws:iam::aws:policy/…`), reduced to the services that exist here: KMS, IAM, STS,
CloudTrail, the tagging API and IAM Roles Anywhere.

`apply` evaluates these documents, so they are part of the replicated format. Changing one needs a new region version.
"""

import json
from collections.abc import Callable
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.versions import KNOWN

AWS: Final = "aws"
"""The account field of their ARNs."""


def _document(*statements: tuple[str, str, str]) -> str:
    """Writes a policy on all resources. Each statement is an effect, `Action` or `NotAction`, and the actions."""
    written = [{"Effect": effect, element: actions.split(), "Resource": "*"} for effect, element, actions in statements]
    return json.dumps({"Version": "2012-10-17", "Statement": written})


def _allowing(actions: str) -> str:
    return _document(("Allow", "Action", actions))


_READ_IAM: Final = "iam:Get* iam:List* iam:Simulate*"
_READ_KMS: Final = "kms:Describe* kms:Get* kms:List*"

BUILT_IN: Final = {
    "AdministratorAccess": _allowing("*"),
    "AWSDenyAll": _document(("Deny", "Action", "*")),
    "AWSKeyManagementServicePowerUser": _allowing(
        "kms:CreateAlias kms:CreateKey kms:DeleteAlias kms:GenerateRandom kms:TagResource kms:UntagResource "
        f"{_READ_KMS} iam:ListGroups iam:ListRoles iam:ListUsers"
    ),
    "IAMFullAccess": _allowing("iam:*"),
    "IAMReadOnlyAccess": _allowing(_READ_IAM),
    "PowerUserAccess": _document(
        ("Allow", "NotAction", "iam:*"),
        ("Allow", "Action", "iam:CreateServiceLinkedRole iam:DeleteServiceLinkedRole iam:ListRoles"),
    ),
    "ReadOnlyAccess": _allowing(f"{_READ_IAM} {_READ_KMS} cloudtrail:LookupEvents"),
    "SecurityAudit": _allowing(f"{_READ_IAM} {_READ_KMS} cloudtrail:LookupEvents"),
    "job-function/ViewOnlyAccess": _allowing("iam:GetLoginProfile iam:List* kms:ListKeys kms:ListResourceTags"),
}
"""The documents of the policies that allow or deny something here, by the part of their ARN after `policy/`."""

_READ_TRAIL: Final = "cloudtrail:Describe* cloudtrail:Get* cloudtrail:List* cloudtrail:LookupEvents"
_LIST_TRAIL: Final = "cloudtrail:DescribeTrails cloudtrail:LookupEvents"
OWN_READS: Final = (
    "keycluster:GetKeyAccess keycluster:GetUsage keycluster:ListHsmClusters keycluster:PreviewKeyPolicy "
    "keycluster:VerifyTrail"
)
"""Keycluster's own actions for auditors. No wildcard stands for them, so a new operation allows nobody more."""
REVISED: Final = {
    "AWSCloudTrail_FullAccess": _allowing(
        "cloudtrail:* iam:GetRolePolicy iam:GetUser iam:ListRoles kms:CreateAlias kms:CreateKey kms:ListAliases "
        "kms:ListKeys keycluster:VerifyTrail"
    ),
    "AWSCloudTrail_ReadOnlyAccess": _allowing(f"{_READ_TRAIL} keycluster:VerifyTrail"),
    "ReadOnlyAccess": _allowing(
        f"{_READ_IAM} {_READ_KMS} {_READ_TRAIL} sts:GetCallerIdentity sts:GetSessionToken tag:GetResources {OWN_READS}"
    ),
    "SecurityAudit": _allowing(f"{_READ_IAM} {_READ_KMS} {_LIST_TRAIL} tag:GetResources {OWN_READS}"),
    "job-function/ViewOnlyAccess": _allowing(
        f"iam:GetLoginProfile iam:List* kms:ListKeys kms:ListResourceTags {_LIST_TRAIL}"
    ),
}
"""The documents that replace or extend `BUILT_IN` from `features.REVISED_AWS_POLICIES` on."""


def _extended(path: str, actions: str) -> str:
    [statement] = json.loads(REVISED[path])["Statement"]
    return _allowing(" ".join((*statement["Action"], actions)))


WITH_CERTIFICATES: Final = {
    path: _extended(path, actions)
    for path, actions in (
        ("ReadOnlyAccess", "rolesanywhere:Get* rolesanywhere:List*"),
        ("SecurityAudit", "rolesanywhere:Get* rolesanywhere:List*"),
        ("job-function/ViewOnlyAccess", "rolesanywhere:List*"),
    )
}
"""The documents that replace those of `REVISED` from `features.CERTIFICATE_LOGINS` on."""
ALLOWS_NOTHING: Final = _document(("Allow", "NotAction", "*"))


def is_aws_policy(arn: str) -> bool:
    # Not `Arn.parse`: this also accepts some malformed ARNs, and the errors that `apply` gives for them must stay.
    return arn.split(":", 5)[2:5] == ["iam", "", AWS]


def aws_policy_document(arn: str, version: Callable[[], int] = lambda: KNOWN.newest) -> str:
    """Returns the policy's document in a region version. That of a policy which isn't built in allows nothing.

    `version` is called only if it matters, because a cache must then depend on the region's row.
    """
    path = arn.partition(":policy/")[2]
    if path in WITH_CERTIFICATES and version() >= features.CERTIFICATE_LOGINS.since:
        return WITH_CERTIFICATES[path]
    if path in REVISED and version() >= features.REVISED_AWS_POLICIES.since:
        return REVISED[path]
    return BUILT_IN.get(path, ALLOWS_NOTHING)
