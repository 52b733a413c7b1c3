"""The catalogue of condition keys: what policies can ask of a request.

A key that no node can ever know is in no request. A Deny that asks for it would never match, and an Allow with
`…IfExists`, `Null`, `ForAllValues` or a negated operator always would: both promise what nobody keeps. So a policy with
such a key is refused when it is stored, whatever the operator. It is another thing to know that there is nothing: no
service calls for a resource of its own, so `aws:SourceArn` is in no request, and that is the truth.

The catalogue belongs to the log's format: a key can be added only with a new version of the region.

Sources: AWS KMS developer guide, "AWS KMS condition keys"; Service Authorization Reference, "Actions, resources, and
condition keys for AWS KMS"; IAM User Guide, "AWS global condition context keys", "IAM and AWS STS condition context
keys".
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from keycluster.cluster.policies.access_request import AccessRequest


class ValueType(Enum):
    STRING = "String"
    ARN = "ARN"
    BOOL = "Bool"
    NUMBER = "Numeric"
    DATE = "Date"
    SECONDS = "Epoch"
    """Seconds since 1970. For operators on dates and on numbers."""
    ADDRESS = "IPAddress"


class Source(Enum):
    """Who knows the key's values."""

    REQUEST = "the request's context has them, if there are any"
    QUESTION = "they follow from the principal or the resource"
    FIXED = "they are the same in every request to a region"
    NOBODY = "no node can know them"


@dataclass(frozen=True, slots=True)
class ConditionKey:
    name: str
    """As AWS spells it, without the part that a policy's author chooses."""
    type: ValueType = ValueType.STRING
    actions: tuple[str, ...] = ()
    """The actions whose requests can have it. Empty: all that act on a key, or all there are if `is_global`."""
    separator: str = ""
    """Before the part that a policy's author chooses. Empty for keys without one."""
    is_multi_valued: bool = False
    """Whether a request can have several values. A condition then needs `ForAllValues` or `ForAnyValue`."""
    source: Source = Source.REQUEST
    fixed: tuple[str, ...] = ()
    answer: Callable[[AccessRequest], str] | None = None

    @property
    def is_global(self) -> bool:
        return self.name.startswith("aws:")

    def values(self, question: AccessRequest, part: str) -> tuple[str, ...]:
        """What this request has. Empty if the key isn't in it."""
        if self.answer is not None:
            value = self.answer(question)
            return (value,) if value else ()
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
_WRAPPING: Final = ("kms:GetParametersForImport",)
_TAGGING: Final = ("kms:CreateKey", "kms:TagResource")
_IN_ROLE: Final = ("sts:AssumeRole", "sts:AssumeRoleWithWebIdentity")


def _service(question: AccessRequest) -> str:
    return question.principal.service


def _via_service(question: AccessRequest) -> str:
    """As in `objects.us-east-1.amazonaws.com`."""
    service, _, domain = question.principal.service.partition(".")
    if not service:
        return ""
    (region,) = question.context("aws:RequestedRegion", "") or ("",)
    return f"{service}.{region}.{domain}"


_KEYS: Final = (
    # KMS's own. Those of a key's properties are in CreateKey's requests too.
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
    ConditionKey("kms:TrailingDaysWithoutKeyUsage", ValueType.NUMBER, source=Source.NOBODY),
    ConditionKey("kms:ValidTo", ValueType.DATE, _IMPORT),
    ConditionKey("kms:ViaService", source=Source.QUESTION, answer=_via_service),
    ConditionKey("kms:WrappingAlgorithm", actions=_WRAPPING),
    ConditionKey("kms:WrappingKeySpec", actions=_WRAPPING),
    # Of every request.
    ConditionKey("aws:CurrentTime", ValueType.DATE),
    ConditionKey("aws:EpochTime", ValueType.SECONDS),
    ConditionKey("aws:RequestedRegion"),
    ConditionKey("aws:SecureTransport", ValueType.BOOL),
    ConditionKey("aws:SourceIp", ValueType.ADDRESS),
    ConditionKey("aws:TokenIssueTime", ValueType.DATE),
    # Of the principal.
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
    # Of the resource.
    ConditionKey("aws:RequestTag", actions=_TAGGING, separator="/"),
    ConditionKey("aws:ResourceAccount", source=Source.QUESTION, answer=lambda question: question.account),
    ConditionKey("aws:ResourceTag", separator="/"),
    ConditionKey("aws:TagKeys", actions=(*_TAGGING, "kms:UntagResource"), is_multi_valued=True),
    # Of calls that a service makes for an account.
    ConditionKey("aws:CalledVia", is_multi_valued=True, source=Source.QUESTION, answer=_service),
    ConditionKey("aws:CalledViaFirst", source=Source.QUESTION, answer=_service),
    ConditionKey("aws:CalledViaLast", source=Source.QUESTION, answer=_service),
    ConditionKey(
        "aws:ViaAWSService",
        ValueType.BOOL,
        source=Source.QUESTION,
        answer=lambda question: "true" if question.principal.service else "false",
    ),
    # Of calls that a service makes for a resource of its own: there are none.
    ConditionKey("aws:PrincipalIsAWSService", ValueType.BOOL, source=Source.FIXED, fixed=("false",)),
    ConditionKey("aws:PrincipalServiceName", source=Source.FIXED),
    ConditionKey("aws:PrincipalServiceNamesList", is_multi_valued=True, source=Source.FIXED),
    ConditionKey("aws:SourceAccount", source=Source.FIXED),
    ConditionKey("aws:SourceArn", ValueType.ARN, source=Source.FIXED),
    # Organisations, VPCs, second factors, tags of principals and what a client says of itself: nobody knows them here.
    *(
        ConditionKey(name, source=Source.NOBODY)
        for name in (
            "aws:Ec2InstanceSourcePrivateIPv4",
            "aws:Ec2InstanceSourceVpc",
            "aws:FederatedProvider",
            "aws:MultiFactorAuthAge",
            "aws:MultiFactorAuthPresent",
            "aws:PrincipalOrgID",
            "aws:PrincipalOrgPaths",
            "aws:ResourceOrgID",
            "aws:ResourceOrgPaths",
            "aws:SourceIdentity",
            "aws:SourceOrgID",
            "aws:SourceOrgPaths",
            "aws:SourceVpc",
            "aws:SourceVpce",
            "aws:UserAgent",
            "aws:VpcSourceIp",
            "aws:referer",
        )
    ),
    ConditionKey("aws:PrincipalTag", separator="/", source=Source.NOBODY),
    # Of requests for a role.
    ConditionKey("sts:ExternalId", actions=_IN_ROLE[:1]),
    ConditionKey("sts:RoleSessionName", actions=_IN_ROLE),
)

KEYS: Final = {key.name.lower(): key for key in _KEYS}
"""All condition keys but the claims, by lower-case name."""

CLAIMS: Final = {
    claim: ConditionKey(f"oidc:{claim}", actions=_IN_ROLE[1:], is_multi_valued=claim == "amr")
    for claim in ("sub", "aud", "amr")
}
"""What a trust policy can ask of an identity token. The policy has the issuer's address where we have `oidc`."""

_LOWER: Final = {letter: letter + 32 for letter in (*range(0x41, 0x5B), *range(0xC0, 0xDF)) if letter != 0xD7}


def fold(text: str) -> str:
    """Lower case for comparisons that ignore it, in the letters that a policy may have: those of Latin-1.

    Python's own `lower` changes with Unicode's tables, and so from one release of Python to the next.
    """
    return text.lower() if text.isascii() else text.translate(_LOWER)


def find_key(written: str, issuers: Iterable[str] = ()) -> tuple[ConditionKey, str]:
    """The key that a policy means, and the part that its author chose, folded.

    `issuers` are those that a trust policy names as principals, folded. Raises UnknownKey.
    """
    name = fold(written)
    key = KEYS.get(name)
    part = ""
    if key is None or key.separator:
        key, part = _with_part(name, issuers)
    if key is None or key.source is Source.NOBODY:
        raise UnknownKey(f"The condition key {written} is never known here, so a policy with it can't keep its promise")
    return key, part


def _with_part(name: str, issuers: Iterable[str]) -> tuple[ConditionKey | None, str]:
    for separator in "/:":
        # The first separator behind the service's: an encryption context's names have colons themselves.
        service, _, rest = name.partition(":")
        beginning, found, part = rest.partition(separator)
        key = KEYS.get(f"{service}:{beginning}")
        if found and part and key is not None and key.separator == separator:
            return key, part
    issuer, _, claim = name.rpartition(":")
    return (CLAIMS.get(claim), issuer) if issuer in issuers else (None, "")
