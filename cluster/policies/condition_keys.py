"""The catalogue of condition keys: the properties of a request that policies can test.

Some of AWS's keys have values that no node can know, so they would be missing from every request. A Deny that tests
such a key would never match, and an Allow with `…IfExists`, `Null`, `ForAllValues` or a negated operator would always
match. Either would mislead the author, so such a policy is rejected when it is stored (`statement_keys.py`).
Keys that are known to be absent are accepted: no service calls on behalf of its own resources, so
`aws:SourceOrgID` is correctly missing from every request.

The catalogue is part of the log's format: a key can be added only with a new region version.

Sources: AWS KMS developer guide, "AWS KMS condition keys"; Service Authorization Reference, "Actions, resources, and
condition keys for AWS KMS"; IAM User Guide, "AWS global condition context keys", "IAM and AWS STS condition context
keys".
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from keycluster.cluster import features
from keycluster.cluster.policies.access_request import AccessRequest
from keycluster.cluster.versions import FIRST, KNOWN
from keycluster.cluster.wire.arn import account_of

MFA_PRESENT: Final = "aws:MultiFactorAuthPresent"
MFA_AGE: Final = "aws:MultiFactorAuthAge"

ORGANISATION_ID: Final = "organisation:id"
ORGANISATION_PATH: Final = "organisation:path"
"""The names under which a `Context` gives an account's organisation and its path there. The suffix is the account."""

SUSPENSION: Final = "account:suspension"
"""The name under which a `Context` has a value if an account is suspended. The suffix is the account."""

UNUSED_DAYS: Final = "key:unused days"
"""The name under which a `Context` gives the whole days since a key's last use. The suffix is the key's id."""


class ValueType(Enum):
    STRING = "String"
    ARN = "ARN"
    BOOL = "Bool"
    NUMBER = "Numeric"
    DATE = "Date"
    SECONDS = "Epoch"
    """Seconds since 1970, which both date and numeric operators accept."""
    ADDRESS = "IPAddress"


class Source(Enum):
    """The origin of a condition key's values."""

    REQUEST = "the request's context has them, if there are any"
    QUESTION = "they follow from the principal or the resource"
    SESSION = "the request's context has the issuer of the session's token, followed by the values"
    FIXED = "they are the same in every request to a region"
    NOBODY = "no node can know them"


@dataclass(frozen=True, slots=True)
class ConditionKey:
    name: str
    """AWS's spelling, without any suffix that a policy's author chooses, such as a tag key."""
    type: ValueType = ValueType.STRING
    actions: tuple[str, ...] = ()
    """The actions whose requests can have this key. If empty: all actions on a key, or all for an `aws:` key."""
    separator: str = ""
    """The character before the suffix that a policy's author chooses. Empty for keys without a suffix."""
    is_multi_valued: bool = False
    """Whether a request can have several values. A condition then needs `ForAllValues` or `ForAnyValue`."""
    source: Source = Source.REQUEST
    fixed: tuple[str, ...] = ()
    answer: Callable[[AccessRequest], str] | None = None
    since: int = FIRST
    """The region version from which a policy with this key can be stored."""
    issuer: str = ""
    """The issuer of a token's claim, as a trust policy spells it (`fold_host`). Empty for other keys."""

    def values(self, question: AccessRequest, part: str) -> tuple[str, ...]:
        """Returns the key's values in a request, or an empty tuple if the key is absent."""
        if self.answer is not None:
            value = self.answer(question)
            return (value,) if value else ()
        if self.issuer and question.exact_issuer not in ("", self.issuer):
            return ()
        if self.source is Source.SESSION:
            found = question.context(self.name, "")
            return found[1:] if found[:1] == (part,) else ()
        return question.context(self.name, part) if self.source is Source.REQUEST else self.fixed


class UnknownKey(ValueError):
    """A condition key that no node can know."""


_DATA_KEYS: Final = (
    "kms:GenerateDataKey",
    "kms:GenerateDataKeyWithoutPlaintext",
    "kms:GenerateDataKeyPair",
    "kms:GenerateDataKeyPairWithoutPlaintext",
)
_ENCRYPTION: Final = ("kms:Encrypt", "kms:Decrypt", "kms:ReEncryptFrom", "kms:ReEncryptTo", *_DATA_KEYS)
_IN_CONTEXT: Final = (*_ENCRYPTION, "kms:CreateGrant", "kms:RetireGrant")
_SIGNING: Final = ("kms:Sign", "kms:Verify")
_MAC: Final = ("kms:GenerateMac", "kms:VerifyMac")
_AGREEMENT: Final = ("kms:DeriveSharedSecret", "kms:Encapsulate", "kms:Decapsulate")
_BY_ALIAS: Final = (*_ENCRYPTION, *_SIGNING, *_MAC, *_AGREEMENT, "kms:DescribeKey", "kms:GetPublicKey")
_GRANT: Final = ("kms:CreateGrant",)
_IMPORT: Final = ("kms:ImportKeyMaterial",)
_RETIRING: Final = ("kms:DisableKey", "kms:ScheduleKeyDeletion")
_WRAPPING: Final = ("kms:GetParametersForImport",)
_TAGGED: Final = ("User", "Role", "Policy", "OpenIDConnectProvider", "InstanceProfile")
_TAGGING: Final = (
    "kms:CreateKey",
    "kms:TagResource",
    *(f"iam:{verb}{kind}" for verb in ("Create", "Tag") for kind in _TAGGED),
    "sts:AssumeRole",
    "sts:AssumeRoleWithWebIdentity",
    "sts:TagSession",
)
_UNTAGGING: Final = ("kms:UntagResource", *(f"iam:Untag{kind}" for kind in _TAGGED))
_ATTACHING: Final = tuple(
    f"iam:{verb}{kind}Policy" for verb in ("Attach", "Detach") for kind in ("User", "Group", "Role")
)
_IN_ROLE: Final = ("sts:AssumeRole", "sts:AssumeRoleWithWebIdentity")


def _service(question: AccessRequest) -> str:
    return question.principal.service


def _via_service(question: AccessRequest) -> str:
    """Returns the value of `kms:ViaService`, such as `objects.us-east-1.amazonaws.com`."""
    service, _, domain = question.principal.service.partition(".")
    if not service:
        return ""
    (region,) = question.context("aws:RequestedRegion", "") or ("",)
    return f"{service}.{region}.{domain}"


def _unused_days(question: AccessRequest) -> str:
    if question.action not in _RETIRING:
        return ""
    return "".join(question.context(UNUSED_DAYS, question.resource.rpartition("/")[2]))


def _organisation_keys(whose: str, account_of: Callable[[AccessRequest], str]) -> tuple[ConditionKey, ...]:
    def key(name: str, lookup: str, *, is_multi_valued: bool) -> ConditionKey:
        def answer(question: AccessRequest) -> str:
            return "".join(question.context(lookup, account_of(question)))

        return ConditionKey(
            name,
            is_multi_valued=is_multi_valued,
            source=Source.QUESTION,
            answer=answer,
            since=features.EXTENDED_POLICIES.since,
        )

    return (
        key(f"aws:{whose}OrgID", ORGANISATION_ID, is_multi_valued=False),
        key(f"aws:{whose}OrgPaths", ORGANISATION_PATH, is_multi_valued=True),
    )


_KEYS: Final = (
    # KMS's own keys. Those that describe a key's properties also apply to CreateKey.
    ConditionKey("kms:BypassPolicyLockoutSafetyCheck", ValueType.BOOL, ("kms:CreateKey", "kms:PutKeyPolicy")),
    ConditionKey("kms:CallerAccount", source=Source.QUESTION, answer=lambda question: question.principal.account),
    ConditionKey("kms:CustomerMasterKeySpec"),
    ConditionKey("kms:CustomerMasterKeyUsage"),
    ConditionKey("kms:DataKeyPairSpec", actions=_DATA_KEYS[2:]),
    ConditionKey("kms:EncryptionAlgorithm", actions=_ENCRYPTION),
    ConditionKey("kms:EncryptionContext", actions=_IN_CONTEXT, separator=":"),
    ConditionKey("kms:EncryptionContextKeys", actions=_IN_CONTEXT, is_multi_valued=True),
    ConditionKey("kms:ExpirationModel", actions=_IMPORT),
    ConditionKey("kms:GrantConstraintSourceArn", ValueType.ARN, _GRANT),
    ConditionKey("kms:GrantConstraintType", actions=("kms:CreateGrant", "kms:RetireGrant")),
    ConditionKey(
        "kms:GrantIsForAWSResource",
        ValueType.BOOL,
        ("kms:CreateGrant", "kms:ListGrants", "kms:RevokeGrant"),
        source=Source.FIXED,
        fixed=("false",),
    ),
    ConditionKey("kms:GrantOperations", actions=_GRANT, is_multi_valued=True),
    ConditionKey("kms:GranteePrincipal", actions=_GRANT),
    ConditionKey("kms:GranteeServicePrincipal", actions=_GRANT),
    ConditionKey("kms:KeyAgreementAlgorithm", actions=_AGREEMENT[:1]),
    ConditionKey("kms:KeyOrigin"),
    ConditionKey("kms:KeySpec"),
    ConditionKey("kms:KeyUsage"),
    ConditionKey("kms:MacAlgorithm", actions=_MAC),
    ConditionKey("kms:MessageType", actions=_SIGNING),
    ConditionKey("kms:MultiRegion", ValueType.BOOL),
    ConditionKey("kms:MultiRegionKeyType"),
    ConditionKey("kms:PrimaryRegion", actions=("kms:UpdatePrimaryRegion",)),
    ConditionKey("kms:ReEncryptOnSameKey", ValueType.BOOL, ("kms:ReEncryptFrom", "kms:ReEncryptTo")),
    ConditionKey("kms:RecipientAttestation", separator=":", source=Source.NOBODY),
    ConditionKey("kms:ReplicaRegion", actions=("kms:ReplicateKey",)),
    ConditionKey("kms:RequestAlias", actions=_BY_ALIAS),
    ConditionKey("kms:ResourceAliases", is_multi_valued=True),
    ConditionKey("kms:RetiringPrincipal", actions=_GRANT),
    ConditionKey("kms:RetiringServicePrincipal", actions=_GRANT),
    ConditionKey("kms:RotationPeriodInDays", ValueType.NUMBER, ("kms:EnableKeyRotation",)),
    ConditionKey("kms:ScheduleKeyDeletionPendingWindowInDays", ValueType.NUMBER, ("kms:ScheduleKeyDeletion",)),
    ConditionKey("kms:SigningAlgorithm", actions=_SIGNING),
    ConditionKey(
        "kms:TrailingDaysWithoutKeyUsage",
        ValueType.NUMBER,
        _RETIRING,
        source=Source.QUESTION,
        answer=_unused_days,
        since=features.EXTENDED_POLICIES.since,
    ),
    ConditionKey("kms:ValidTo", ValueType.DATE, _IMPORT),
    ConditionKey("kms:ViaService", source=Source.QUESTION, answer=_via_service),
    ConditionKey("kms:WrappingAlgorithm", actions=_WRAPPING),
    ConditionKey("kms:WrappingKeySpec", actions=_WRAPPING),
    # Properties of every request.
    ConditionKey("aws:CurrentTime", ValueType.DATE),
    ConditionKey("aws:EpochTime", ValueType.SECONDS),
    ConditionKey("aws:RequestedRegion"),
    ConditionKey("aws:SecureTransport", ValueType.BOOL),
    ConditionKey("aws:SourceIp", ValueType.ADDRESS),
    ConditionKey("aws:TokenIssueTime", ValueType.DATE),
    # Properties of the principal.
    ConditionKey("aws:PrincipalAccount", source=Source.QUESTION, answer=lambda question: question.principal.account),
    ConditionKey(
        "aws:PrincipalArn",
        ValueType.ARN,
        source=Source.QUESTION,
        answer=lambda question: question.principal.identity_arn,
    ),
    ConditionKey("aws:PrincipalType", source=Source.QUESTION, answer=lambda question: question.principal.type),
    ConditionKey("aws:userid", source=Source.QUESTION, answer=lambda question: question.principal.user_id),
    ConditionKey("aws:username", source=Source.QUESTION, answer=lambda question: question.principal.user_name),
    ConditionKey("aws:FederatedProvider", since=features.EXTENDED_POLICIES.since),
    ConditionKey("aws:PrincipalTag", separator="/", since=features.EXTENDED_POLICIES.since),
    ConditionKey("aws:SourceIdentity", since=features.EXTENDED_POLICIES.since),
    # Properties of the resource.
    ConditionKey("aws:RequestTag", actions=_TAGGING, separator="/"),
    ConditionKey("aws:ResourceAccount", source=Source.QUESTION, answer=lambda question: question.account),
    ConditionKey("aws:ResourceTag", separator="/"),
    ConditionKey("aws:TagKeys", actions=(*_TAGGING, *_UNTAGGING), is_multi_valued=True),
    # The organisations of the principal's account and of the resource's.
    *_organisation_keys("Principal", lambda question: question.principal.account),
    *_organisation_keys("Resource", lambda question: question.account),
    # Calls that a service makes on behalf of an account.
    ConditionKey("aws:CalledVia", is_multi_valued=True, source=Source.QUESTION, answer=_service),
    ConditionKey("aws:CalledViaFirst", source=Source.QUESTION, answer=_service),
    ConditionKey("aws:CalledViaLast", source=Source.QUESTION, answer=_service),
    ConditionKey(
        "aws:ViaAWSService",
        ValueType.BOOL,
        source=Source.QUESTION,
        answer=lambda question: "true" if question.principal.service else "false",
    ),
    # Calls that a service makes for its own resources, which never occur here.
    ConditionKey("aws:PrincipalIsAWSService", ValueType.BOOL, source=Source.FIXED, fixed=("false",)),
    ConditionKey("aws:PrincipalServiceName", source=Source.FIXED),
    ConditionKey("aws:PrincipalServiceNamesList", is_multi_valued=True, source=Source.FIXED),
    # Only a login with a certificate has these two.
    ConditionKey(
        "aws:SourceAccount", source=Source.FIXED, answer=lambda question: account_of(question.principal.anchor)
    ),
    ConditionKey(
        "aws:SourceArn", ValueType.ARN, source=Source.FIXED, answer=lambda question: question.principal.anchor
    ),
    ConditionKey("aws:SourceOrgID", source=Source.FIXED, since=features.EXTENDED_POLICIES.since),
    ConditionKey(
        "aws:SourceOrgPaths", is_multi_valued=True, source=Source.FIXED, since=features.EXTENDED_POLICIES.since
    ),
    # Nobody can use MFA. As at AWS, the first key is false for temporary credentials, and absent otherwise. Both are
    # strings, because older releases have stored them with every operator.
    ConditionKey(MFA_PRESENT, since=features.SESSION_CONDITIONS.since),
    ConditionKey(MFA_AGE, source=Source.FIXED, since=features.SESSION_CONDITIONS.since),
    # VPCs and a client's claims about itself: no node knows these.
    *(
        ConditionKey(name, source=Source.NOBODY)
        for name in (
            "aws:Ec2InstanceSourcePrivateIPv4",
            "aws:Ec2InstanceSourceVpc",
            "aws:SourceVpc",
            "aws:SourceVpce",
            "aws:UserAgent",
            "aws:VpcSourceIp",
            "aws:referer",
        )
    ),
    # Requests to assume a role.
    ConditionKey("sts:ExternalId", actions=_IN_ROLE[:1]),
    ConditionKey("sts:RoleSessionName", actions=_IN_ROLE),
    ConditionKey(
        "sts:SourceIdentity", actions=(*_IN_ROLE, "sts:SetSourceIdentity"), since=features.EXTENDED_POLICIES.since
    ),
    ConditionKey(
        "sts:TransitiveTagKeys",
        actions=(*_IN_ROLE, "sts:TagSession"),
        is_multi_valued=True,
        since=features.EXTENDED_POLICIES.since,
    ),
    # Requests to IAM.
    ConditionKey(
        "iam:AWSServiceName", actions=("iam:CreateServiceLinkedRole",), since=features.EXTENDED_POLICIES.since
    ),
    ConditionKey("iam:PermissionsBoundary", ValueType.ARN, since=features.EXTENDED_POLICIES.since),
    ConditionKey("iam:PolicyARN", ValueType.ARN, _ATTACHING, since=features.EXTENDED_POLICIES.since),
    ConditionKey("iam:ResourceTag", separator="/", since=features.EXTENDED_POLICIES.since),
    ConditionKey(
        "iam:PassedToService", actions=("iam:AddRoleToInstanceProfile",), since=features.EXTENDED_POLICIES.since
    ),
    # Only requests for operations that don't exist here have these.
    ConditionKey(
        "iam:AssociatedResourceArn", ValueType.ARN, source=Source.FIXED, since=features.EXTENDED_POLICIES.since
    ),
    ConditionKey("iam:OrganizationsPolicyId", source=Source.FIXED, since=features.EXTENDED_POLICIES.since),
    ConditionKey("sts:AWSServiceName", source=Source.FIXED, since=features.EXTENDED_POLICIES.since),
    ConditionKey(
        "sts:IdentityTokenAudience", is_multi_valued=True, source=Source.FIXED, since=features.EXTENDED_POLICIES.since
    ),
    ConditionKey(
        "sts:RequestContextProviders",
        ValueType.ARN,
        is_multi_valued=True,
        source=Source.FIXED,
        since=features.EXTENDED_POLICIES.since,
    ),
)

KEYS: Final = {key.name.lower(): key for key in _KEYS}
"""All condition keys except token claims, by lower-case name."""

CLAIMS: Final = {
    claim: ConditionKey(f"oidc:{claim}", actions=_IN_ROLE[1:], is_multi_valued=claim == "amr")
    for claim in ("sub", "aud", "amr")
}
"""The claims of an identity token that a trust policy can test in every version. From `features.EXTENDED_POLICIES` on
it can test any claim. Policies write the issuer's address for `oidc`."""

SESSION_CLAIMS: Final = {claim: ConditionKey(f"ISSUER:{claim}", source=Source.SESSION) for claim in ("sub", "aud")}
"""The claims that a session keeps of the token that started it, for all policies except trust policies."""
_SERVICE_PREFIXES: Final = frozenset({"arn", "aws", "http", "https", "iam", "keycluster", "kms", "sts"})
_PLACEHOLDERS: Final = frozenset({"issuer", "oidc", "saml"})
"""Words that documentation uses in an issuer's place. A Deny with one of these would never match."""

_LOWER: Final = {letter: letter + 32 for letter in (*range(0x41, 0x5B), *range(0xC0, 0xDF)) if letter != 0xD7}
_LOWER_BYTES: Final = bytes(_LOWER.get(letter, letter) for letter in range(256))


def fold(text: str) -> str:
    """Converts to lower case for case-insensitive comparison. Only Latin-1, the letters allowed in policies, is folded.

    Python's own `lower` depends on Unicode's tables, which change between releases of Python.
    """
    if text.isascii():
        return text.lower()
    try:
        return text.encode("latin-1").translate(_LOWER_BYTES).decode("latin-1")  # Many times faster than the next.
    except UnicodeEncodeError:
        return text.translate(_LOWER)


def fold_host(issuer: str) -> str:
    """Folds the host in an issuer's name. The path keeps its case, because two issuers may differ only in that."""
    host, slash, path = issuer.partition("/")
    return fold(host) + slash + path


def find_key(written: str, issuers: Iterable[str] = (), version: int = KNOWN.newest) -> tuple[ConditionKey, str]:
    """Returns the condition key for a name in a policy, and the case-folded suffix that its author chose.

    `issuers` are the case-folded issuers that a trust policy names as principals. Raises UnknownKey.
    """
    name = fold(written)
    key = KEYS.get(name)
    part = ""
    if key is None or key.separator:
        key, part = _with_part(name, issuers)
    if key is None and version >= features.EXTENDED_POLICIES.since:
        key, part = _any_claim(name, issuers)
    if key is None or key.source is Source.NOBODY or key.since > version:
        raise UnknownKey(f"The condition key {written} is never known here, so a policy with it can't keep its promise")
    if key.name.startswith("oidc:"):
        key = replace(key, issuer=fold_host(written[: len(part)]))
    return key, part


def find_session_claim(written: str) -> tuple[ConditionKey, str] | None:
    """Returns the key and the issuer's name if `written` has the form `ISSUER:sub` or `ISSUER:aud`.

    Unlike other keys, the issuer's path keeps its case: outside a trust policy, no principal tells issuers apart.
    """
    name, _, claim = written.rpartition(":")
    issuer, key = fold_host(name), SESSION_CLAIMS.get(fold(claim))
    if key is None or not issuer or issuer in _PLACEHOLDERS or issuer.partition(":")[0] in _SERVICE_PREFIXES:
        return None
    return key, issuer


def _with_part(name: str, issuers: Iterable[str]) -> tuple[ConditionKey | None, str]:
    for separator in "/:":
        # Split at the first separator after the service prefix: encryption context names can contain colons.
        service, _, rest = name.partition(":")
        beginning, found, part = rest.partition(separator)
        key = KEYS.get(f"{service}:{beginning}")
        if found and part and key is not None and key.separator == separator:
            return key, part
    issuer, _, claim = name.rpartition(":")
    return (CLAIMS.get(claim), issuer) if issuer in issuers else (None, "")


def _any_claim(name: str, issuers: Iterable[str]) -> tuple[ConditionKey | None, str]:
    """Splits a name into issuer and claim. Both may contain colons, so the longest issuer that fits is chosen."""
    issuer = max((issuer for issuer in issuers if name.startswith(f"{issuer}:")), key=len, default="")
    claim = name[len(issuer) + 1 :]
    return (ConditionKey(f"oidc:{claim}", actions=_IN_ROLE[1:]), issuer) if issuer and claim else (None, "")
