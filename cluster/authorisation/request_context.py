"""What conditions may ask of a request: what it says, which key it is about, who sent it, and when.

Everything here follows from applied rows and from the request or command, so all members come to the same.

Source: AWS KMS developer guide, "AWS KMS condition keys"; IAM User Guide, "AWS global condition context keys".
"""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final, NamedTuple

from keycluster.cluster.key_specs import RAW, SYMMETRIC_DEFAULT
from keycluster.cluster.policies import Context, fold
from keycluster.cluster.schema import commands
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.grant_commands import CreateGrant, Pairs
from keycluster.cluster.schema.import_commands import GetParametersForImport, ImportKeyMaterial
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.records import AccessKeyRecord, KeyRecord
from keycluster.cluster.types import SECOND, ClusterTime

Values = Mapping[tuple[str, str], tuple[str, ...]]
"""By a condition key's name and the part of it that a policy's author chose, folded: `("aws:RequestTag", "team")`."""

NO_VALUES: Final[Values] = {}

_PREFIXES: Final = {"kms:ReEncryptFrom": "source_", "kms:ReEncryptTo": "destination_"}
"""ReEncrypt's request is about two keys. Its members for each begin alike."""
_MISSING: Final = object()


class Sender(NamedTuple):
    """Who sent a request, and when."""

    region: str
    now: ClusterTime
    caller: Caller
    session_begin: ClusterTime | None
    """None for credentials that last."""


def context_of(sender: Callable[[], Sender], *, of_request: Values = NO_VALUES, of_key: Values = NO_VALUES) -> Context:
    """One request, as a question's context. This is on the hot path, and few policies ask for the sender."""
    find_of_request, find_of_key = of_request.get, of_key.get

    def context(name: str, part: str) -> tuple[str, ...]:
        at = (name, part)
        values = find_of_request(at)
        if values is None:
            values = find_of_key(at)
        if values is None:
            find = _OF_SENDER.get(name)
            return () if find is None else find(sender())
        return values

    return context


@lru_cache(maxsize=4)  # Every condition on a time asks again.
def _iso(time: ClusterTime) -> str:
    return datetime.fromtimestamp(time // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _token_issue_time(sender: Sender) -> tuple[str, ...]:
    return () if sender.session_begin is None else (_iso(sender.session_begin),)


_OF_SENDER: Final[dict[str, Callable[[Sender], tuple[str, ...]]]] = {
    "aws:CurrentTime": lambda sender: (_iso(sender.now),),
    "aws:EpochTime": lambda sender: (str(sender.now // SECOND),),
    "aws:RequestedRegion": lambda sender: (sender.region,),
    "aws:SecureTransport": lambda sender: ("true" if sender.caller.secure else "false",),
    "aws:SourceIp": lambda sender: (sender.caller.source,),
    "aws:TokenIssueTime": _token_issue_time,
}


CONTEXT_PAIR: Final = "kms:EncryptionContext"
CONTEXT_NAMES: Final = "kms:EncryptionContextKeys"

FACTS_OF_CALLER: Final = {
    "aws:SecureTransport": "secure",
    "aws:SourceIp": "source",
    "aws:TokenIssueTime": "access_key_id",
}
_MEMBERS: Final = {
    "kms:DataKeyPairSpec": "key_pair_spec",
    "kms:KeyAgreementAlgorithm": "key_agreement_algorithm",
    "kms:MacAlgorithm": "mac_algorithm",
    "kms:MessageType": "message_type",
    "kms:PrimaryRegion": "primary_region",
    "kms:ReplicaRegion": "replica_region",
    "kms:SigningAlgorithm": "signing_algorithm",
}
FACTS_OF_REQUEST: Final = {**_MEMBERS, "kms:EncryptionAlgorithm": "encryption_algorithm", "kms:RequestAlias": "key_id"}
FACTS_OF_TIME: Final = frozenset({"aws:CurrentTime", "aws:EpochTime"})
"""Condition keys whose values follow from one member of the caller or of a request to use or describe a key, and those
that change with each second. All others follow from the key or the region, but for the encryption context's and
`SAME_KEY`."""

SAME_KEY: Final = "kms:ReEncryptOnSameKey"
"""Its value follows from the state: an alias may name another key by now."""


def session_begin(access_key: AccessKeyRecord | None) -> ClusterTime | None:
    """None for credentials that last."""
    return access_key.created if access_key is not None and access_key.expires else None


def values_of_key(key: KeyRecord) -> Values:
    """What conditions may ask of a key."""
    return {
        **_kind(key.spec, key.usage, key.origin),
        **_named("aws:ResourceTag", key.tags),
        ("kms:ResourceAliases", ""): key.aliases,
    }


def encryption_context_of(action: str, request: Any) -> Mapping[str, str] | None:
    """The encryption context that the request has for this action."""
    found: Mapping[str, str] | None = getattr(request, member_for(action, "encryption_context"), None)
    return found


def member_for(action: str, name: str) -> str:
    """What the request's member is called that is about the key of this action."""
    return _PREFIXES[action] + name if action in _PREFIXES else name


def values_of_request(action: str, request: Any) -> dict[tuple[str, str], tuple[str, ...]]:
    """What a request to use or describe a key says. `request` is one of KMS's wire types, or None."""
    prefix = _PREFIXES.get(action, "")
    reference = getattr(request, prefix + "key_id", None)
    encryption_context: Any = getattr(request, prefix + "encryption_context", _MISSING)
    values: dict[tuple[str, str], tuple[str, ...]] = {}
    if reference and ALIAS_PREFIX in reference:
        values["kms:RequestAlias", ""] = (reference[reference.index(ALIAS_PREFIX) :],)
    if action in ("kms:Sign", "kms:Verify"):
        values["kms:MessageType", ""] = (RAW,)  # A Deny of the default must hold for whoever leaves the member out.
    for condition, member in _MEMBERS.items():
        if said := getattr(request, member, None):
            values[condition, ""] = (said,)
    if encryption_context is _MISSING:
        return values
    values["kms:EncryptionAlgorithm", ""] = (
        getattr(request, prefix + "encryption_algorithm", None) or SYMMETRIC_DEFAULT,
    )
    if encryption_context:
        values["kms:EncryptionContextKeys", ""] = tuple(encryption_context)
        for name, value in encryption_context.items():
            at = ("kms:EncryptionContext", fold(name))
            if at in values:  # One name in several spellings.
                return values | _named("kms:EncryptionContext", encryption_context.items())
            values[at] = (value,)
    return values


def values_of_command(body: Body | None) -> Values:
    """What a command says."""
    values: Values = NO_VALUES
    match body:
        case commands.CreateKey():
            kind = _kind(body.key_spec, body.key_usage, body.origin)
            values = {**kind, **_request_tags(body.tags), **_bypass(body.bypasses_lockout_check)}
        case CreateGrant():
            values = _values_of_grant(body)
        case commands.PutKeyPolicy():
            values = _bypass(body.bypasses_lockout_check)
        case commands.TagResource():
            values = _request_tags(body.tags)
        case commands.UntagResource():
            values = {("aws:TagKeys", ""): body.tag_keys}
        case commands.ScheduleKeyDeletion():
            values = {("kms:ScheduleKeyDeletionPendingWindowInDays", ""): (str(body.window_days),)}
        case commands.EnableKeyRotation():
            values = {("kms:RotationPeriodInDays", ""): (str(body.period_days),)}
        case GetParametersForImport():
            values = {
                ("kms:WrappingAlgorithm", ""): (body.wrapping_algorithm,),
                ("kms:WrappingKeySpec", ""): (body.wrapping_key_spec,),
            }
        case ImportKeyMaterial():
            valid_to = () if body.expires is None else (_iso(body.expires),)
            values = {("kms:ExpirationModel", ""): (body.expiration_model,), ("kms:ValidTo", ""): valid_to}
    return values


def _values_of_grant(body: CreateGrant) -> Values:
    single = {
        "kms:GranteePrincipal": body.grantee_principal,
        "kms:GranteeServicePrincipal": body.grantee_service_principal,
        "kms:RetiringPrincipal": body.retiring_principal,
        "kms:RetiringServicePrincipal": body.retiring_service_principal,
        "kms:GrantConstraintSourceArn": body.source_arn,
    }
    return {
        ("kms:GrantOperations", ""): body.operations,
        **{(name, ""): (value,) for name, value in single.items() if value is not None},
        **values_of_constraint(body.encryption_context_equals, body.encryption_context_subset),
    }


def values_of_constraint(equals: Pairs | None, subset: Pairs | None) -> Values:
    """To policies, a grant's constraint is the encryption context of the requests that make and retire the grant."""
    kinds = {"EncryptionContextEquals": equals, "EncryptionContextSubset": subset}
    pairs = equals or subset or ()
    return {
        ("kms:GrantConstraintType", ""): tuple(kind for kind, context in kinds.items() if context is not None),
        ("kms:EncryptionContextKeys", ""): tuple(name for name, _ in pairs),
        **_named("kms:EncryptionContext", pairs),
    }


def _kind(spec: str, usage: str, origin: str) -> Values:
    """KMS has two names for some of these. There are no multi-Region keys."""
    return {
        ("kms:KeySpec", ""): (spec,),
        ("kms:CustomerMasterKeySpec", ""): (spec,),
        ("kms:KeyUsage", ""): (usage,),
        ("kms:CustomerMasterKeyUsage", ""): (usage,),
        ("kms:KeyOrigin", ""): (origin,),
        ("kms:MultiRegion", ""): ("false",),
    }


def _request_tags(tags: tuple[tuple[str, str], ...]) -> Values:
    return {**_named("aws:RequestTag", tags), ("aws:TagKeys", ""): tuple(key for key, _ in tags)}


def _bypass(bypasses: bool) -> Values:
    return {("kms:BypassPolicyLockoutSafetyCheck", ""): ("true" if bypasses else "false",)}


def _named(key: str, pairs: Iterable[tuple[str, str]]) -> dict[tuple[str, str], tuple[str, ...]]:
    """Values by their names, in which conditions ignore case: so one may have several."""
    found: dict[tuple[str, str], list[str]] = {}
    for name, value in pairs:
        found.setdefault((key, fold(name)), []).append(value)
    return {at: tuple(values) for at, values in found.items()}
