"""Sample values for the fields of IAM and STS requests."""

from typing import Any

ROLE = "arn:aws:iam::123456789012:role/backup"

VALUES: dict[str, tuple[Any, Any]] = {
    "ProvidedContextsListType": ([{"ProviderArn": ROLE, "ContextAssertion": "text"}], [{"ProviderArn": "arn"}]),
    "DeletionTaskIdType": ("task/1", ""),
    "accessKeyIdType": ("AKIAIOSFODNN7EXAMPLE", "AKIA IOSFODNN7EXAMPLE"),
    "arnType": (ROLE, "arn:aws:iam"),
    "clientTokenType": ("head.claims.signature", "x" * 20_001),
    "customSuffixType": ("blue", "a b"),
    "existingUserNameType": ("ann@team", "ann/b"),
    "externalIdType": ("shared:7", "?"),
    "groupNameType": ("objects.amazonaws.com", "a b"),
    "markerType": ("AAAé", ""),
    "maxItemsType": (1_000, 1_001),
    "minimumSessionTokenSizeType": (1, 4_097),
    "pathPrefixType": ("/team", "team"),
    "pathType": ("/team/red/", "/team"),
    "policyDescriptorListType": ([{"arn": ROLE}], [{"arn": "arn"}]),
    "policyDocumentType": ('{"Version": "2012-10-17"}\n', "Ā"),
    "policyNameType": ("use-keys", "use keys"),
    "roleDescriptionType": ("what & why", "x" * 1_001),
    "roleDurationSecondsType": (43_200, 899),
    "roleMaxSessionDurationType": (3_600, 43_201),
    "roleNameType": ("backup", "x" * 65),
    "roleSessionNameType": ("nightly", "a/b"),
    "serialNumberType": ("GAHT12345678", "GAHT"),
    "sessionPolicyDocumentType": ("{}", "x" * 2_049),
    "sourceIdentityType": ("ann", "a b"),
    "statusType": ("Inactive", "Off"),
    "tagKeyListType": (["größe"], ["a", "b", "!"]),
    "tagListType": ([{"Key": "team", "Value": "rot/blau é"}], [{"Key": "", "Value": "red"}]),
    "tokenCodeType": ("123456", "12345x"),
    "unrestrictedSessionPolicyDocumentType": ("{}", ""),
    "urlType": ("www.amazon.com", "www"),
    "userNameType": ("ann", ""),
}
"""A valid and an invalid value for each type of request field."""
