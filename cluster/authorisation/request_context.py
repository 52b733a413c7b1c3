"""Computes the values of condition keys for a request: from its parameters, its key, its sender and the time.

Everything here is derived from applied rows and from the request or command, so all nodes get the same result. The
values describe the request's effect: one that it inherits or gets by default counts like one that it states.

Source: AWS KMS developer guide, "AWS KMS condition keys"; IAM User Guide, "AWS global condition context keys".
"""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, NoReturn

from keycluster.cluster import features
from keycluster.cluster.key_specs import RAW, SYMMETRIC_DEFAULT
from keycluster.cluster.policies import KEYS, Context, fold
from keycluster.cluster.policies.condition_keys import (
    MFA_PRESENT,
    ORGANISATION_ID,
    ORGANISATION_PATH,
    SESSION_CLAIMS,
    SUSPENSION,
    UNUSED_DAYS,
)
from keycluster.cluster.schema.accounts.records import is_suspended
from keycluster.cluster.schema.command_parts import Body
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, WebIdentity, load_access_key
from keycluster.cluster.schema.iam.issuers import issuer_arn, issuer_name
from keycluster.cluster.schema.iam.organisations import load_membership
from keycluster.cluster.schema.keys.grants import CreateGrant, Pairs
from keycluster.cluster.schema.keys.imports import GetParametersForImport, ImportKeyMaterial
from keycluster.cluster.schema.keys.last_use import load_key_use
from keycluster.cluster.schema.keys.lifecycle import CreateKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import KeyRecord, load_key
from keycluster.cluster.schema.keys.rotation import EnableKeyRotation
from keycluster.cluster.schema.keys.tags import TagResource, UntagResource
from keycluster.cluster.schema.limits import ALIAS_PREFIX
from keycluster.cluster.schema.multi_region.records import PRIMARY, key_type
from keycluster.cluster.schema.multi_region.replicas import ReplicateKey, UpdatePrimaryRegion
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.records import load_region, region_version
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, KeyId
from keycluster.cluster.wire.arn import Arn

Values = Mapping[tuple[str, str], tuple[str, ...]]
"""Condition values, keyed by the condition key's name and its case-folded suffix: `("aws:RequestTag", "team")`."""

NO_VALUES: Final[Values] = {}
SOURCE_IDENTITY: Final = "aws:SourceIdentity"


_PREFIXES: Final = {"kms:ReEncryptFrom": "source_", "kms:ReEncryptTo": "destination_"}
"""The prefix of the ReEncrypt request fields that belong to each of its two keys."""


class Sender(NamedTuple):
    """The sender of a request, and the region and time at which it was received."""

    region: str
    now: ClusterTime
    caller: Caller
    session_begin: ClusterTime | None
    """The time when the session started, or None for long-term credentials."""
    state: StateReader
    """The applied rows, which have the accounts' organisations and the keys' last uses."""


def context_of(sender: Callable[[], Sender], *, of_request: Values = NO_VALUES, of_key: Values = NO_VALUES) -> Context:
    """Combines a request's condition values into a `Context`.

    `sender` is called lazily, because this is on the hot path and few policies need it.
    """
    find_of_request, find_of_key = of_request.get, of_key.get
    of_state: dict[tuple[str, str], tuple[str, ...]] = {}  # A policy may test one in hundreds of statements.

    def context(name: str, part: str) -> tuple[str, ...]:
        at = (name, part)
        values = find_of_request(at)
        if values is None:
            values = find_of_key(at)
        if values is None:
            if name in _OF_STATE:
                if at not in of_state:
                    of_state[at] = _OF_STATE[name](sender(), part)
                return of_state[at]
            find = _OF_SENDER.get(name)
            return () if find is None else find(sender())
        return values

    return context


class ContextLoader:
    """Builds contexts for decisions in a thread, by reading the values that come from rows in advance."""

    def __init__(self, sender: Sender) -> None:
        self._read = context_of(lambda: sender)
        self._detached = sender._replace(state=_NoState())

    def load(
        self, accounts: Iterable[str], key_id: str = "", *, of_request: Values = NO_VALUES, of_key: Values = NO_VALUES
    ) -> Context:
        """`accounts` are the principal's and the resource's. `key_id` is needed if the action may retire a key."""
        needed = [(name, account) for account in accounts for name in (ORGANISATION_ID, ORGANISATION_PATH, SUSPENSION)]
        needed += [(name, "") for name in (*FACTS_OF_TOKEN, MFA_PRESENT, SOURCE_IDENTITY)]
        if key_id:
            needed.append((UNUSED_DAYS, key_id))
        stored, sender = {at: self._read(*at) for at in needed}, self._detached
        return context_of(lambda: sender, of_request=of_request, of_key={**stored, **of_key})


class _NoState:
    """Fails a request that reads a row which `ContextLoader` should have read."""

    def get(self, table: int, _key: bytes, /) -> NoReturn:
        raise LookupError(f"a row of table {table} wasn't loaded in advance")

    def scan(self, table: int, **_range: object) -> NoReturn:
        self.get(table, b"")


def _organisation_id(sender: Sender, account: str) -> tuple[str, ...]:
    membership = load_membership(sender.state, AccountId(account))
    return () if membership is None else (membership.organisation_id,)


def _organisation_path(sender: Sender, account: str) -> tuple[str, ...]:
    membership = load_membership(sender.state, AccountId(account))
    return () if membership is None else (membership.full_path,)


def _suspension(sender: Sender, account: str) -> tuple[str, ...]:
    """Account rule A3: replication continues, so an internal command sees no suspension.

    `multi_region/consent.py` checks it for the two that carry a tenant's call.
    """
    return ("true",) if not sender.caller.is_region and is_suspended(sender.state, account) else ()


def _unused_days(sender: Sender, key_id: str) -> tuple[str, ...]:
    """Counts from the key's last reported use, its creation or the start of tracking, whichever is latest."""
    state = sender.state
    key, use, region = load_key(state, KeyId(key_id)), load_key_use(state, KeyId(key_id)), load_region(state)
    if key is None or region is None:
        return ()
    since = max(key.created, region.uses_since, 0 if use is None else use.time)
    return (str(max(0, sender.now - since) // (86_400 * SECOND)),)


def _token_of(sender: Sender) -> WebIdentity | None:
    """Returns the identity token that started the caller's session. A chained session has none."""
    session = None if sender.session_begin is None else load_access_key(sender.state, sender.caller.access_key_id)
    return None if session is None or session.principal != sender.caller.principal else session.web_identity


def _federated_provider(sender: Sender, _part: str) -> tuple[str, ...]:
    token, caller = _token_of(sender), sender.caller
    return () if token is None else (issuer_arn(Arn.of(caller.principal).partition, caller.account, token.issuer),)


def _session_claim(claim: str, sender: Sender, _part: str) -> tuple[str, ...]:
    token = _token_of(sender)
    if token is None or region_version(sender.state) < features.SESSION_CONDITIONS.since:
        return ()
    return (issuer_name(token.issuer), *token.values(claim))


def _source_identity(sender: Sender, _part: str) -> tuple[str, ...]:
    """Only a chain of sessions that a certificate has started has one."""
    session = None if sender.session_begin is None else load_access_key(sender.state, sender.caller.access_key_id)
    certificate = session and session.origin and session.origin.certificate
    return (certificate.source_identity,) if certificate else ()


def _mfa_present(sender: Sender, _part: str) -> tuple[str, ...]:
    is_known = sender.session_begin is not None and region_version(sender.state) >= features.SESSION_CONDITIONS.since
    return ("false",) if is_known else ()


FACTS_OF_TOKEN: Final = ("aws:FederatedProvider", *(key.name for key in SESSION_CLAIMS.values()))
"""The condition keys that only a session from an identity token has."""

_OF_STATE: Final[dict[str, Callable[[Sender, str], tuple[str, ...]]]] = {
    ORGANISATION_ID: _organisation_id,
    ORGANISATION_PATH: _organisation_path,
    SUSPENSION: _suspension,
    UNUSED_DAYS: _unused_days,
    "aws:FederatedProvider": _federated_provider,
    MFA_PRESENT: _mfa_present,
    SOURCE_IDENTITY: _source_identity,
    **{key.name: partial(_session_claim, claim) for claim, key in SESSION_CLAIMS.items()},
}


@lru_cache(maxsize=4)  # Called again for every condition on a time.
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
    **dict.fromkeys((*FACTS_OF_TOKEN, MFA_PRESENT, SOURCE_IDENTITY), "access_key_id"),
    "aws:SecureTransport": "secure",
    "aws:SourceIp": "source",
    "aws:TokenIssueTime": "access_key_id",
}
REQUEST_ALIAS: Final = "kms:RequestAlias"
FACTS_OF_REQUEST: Final = {
    "kms:DataKeyPairSpec": "key_pair_spec",
    "kms:EncryptionAlgorithm": "encryption_algorithm",
    "kms:KeyAgreementAlgorithm": "key_agreement_algorithm",
    "kms:MacAlgorithm": "mac_algorithm",
    "kms:MessageType": "message_type",
    REQUEST_ALIAS: "key_id",
    "kms:SigningAlgorithm": "signing_algorithm",
}
REQUEST_FIELDS: Final = {**FACTS_OF_REQUEST, CONTEXT_PAIR: "encryption_context"}
"""The request field that gives each condition key its value, for the actions that `condition_keys.py` declares."""
_DEFAULTS: Final = {"kms:EncryptionAlgorithm": SYMMETRIC_DEFAULT, "kms:MessageType": RAW}
"""A Deny of the default must also apply if the field is omitted."""
TIME_KEYS: Final = frozenset({"aws:CurrentTime", "aws:EpochTime"})
"""The condition keys that change every second.

Those in `FACTS_OF_CALLER` and `FACTS_OF_REQUEST` each derive from one field of the caller, or of a request to use or
describe a key. All others derive from the key or the region, except `SAME_KEY` and those of the encryption context.
"""

SAME_KEY: Final = "kms:ReEncryptOnSameKey"
"""A condition key that the request alone doesn't determine, because an alias can be moved to another KMS key."""


def session_begin(access_key: AccessKeyRecord | None) -> ClusterTime | None:
    """Returns the time when a session started, or None for long-term credentials."""
    return access_key.created if access_key is not None and access_key.expires else None


def values_of_key(key: KeyRecord) -> Values:
    """Returns the condition values that derive from a key: its type, tags and aliases."""
    return {
        **_kind(key.spec, key.usage, key.origin, key_type(key)),
        **named_values("aws:ResourceTag", key.tags),
        ("kms:ResourceAliases", ""): key.aliases,
    }


def encryption_context_of(action: str, request: Any) -> Mapping[str, str] | None:
    """The encryption context that the request has for this action."""
    field = condition_fields(action).get(CONTEXT_PAIR)
    found: Mapping[str, str] | None = None if field is None or request is None else getattr(request, field)
    return found


def member_for(action: str, name: str) -> str:
    """Returns the name of a request field for this action. ReEncrypt's have `source_` or `destination_` prefixes."""
    return _PREFIXES[action] + name if action in _PREFIXES else name


@lru_cache(maxsize=512)
def condition_fields(action: str) -> Mapping[str, str]:
    """Returns the request field for each condition key of an action that uses or describes a key.

    A node checks these against the request types when it starts (`node/kms/serving/registry.py`). The field is "" if
    the condition always has its default.
    """
    if action not in KEYS[fold(REQUEST_ALIAS)].actions:  # A grant's encryption context comes from its constraint.
        return {}
    declared = (name for name in REQUEST_FIELDS if action in KEYS[fold(name)].actions)
    fields = {name: member_for(action, REQUEST_FIELDS[name]) for name in declared}
    return fields | {"kms:EncryptionAlgorithm": ""} if action.startswith("kms:GenerateDataKey") else fields


def values_of_request(action: str, request: Any) -> dict[tuple[str, str], tuple[str, ...]]:
    """Returns the condition values of a request to use or describe a key. `request` is a KMS wire type, or None."""
    values: dict[tuple[str, str], tuple[str, ...]] = {}
    for condition, field in condition_fields(action).items():
        given = getattr(request, field) if field and request is not None else None
        if condition == REQUEST_ALIAS:
            given = given[given.index(ALIAS_PREFIX) :] if given and ALIAS_PREFIX in given else None
        if condition != CONTEXT_PAIR and (given := given or _DEFAULTS.get(condition)):
            values[condition, ""] = (given,)
    if encryption_context := encryption_context_of(action, request):
        values["kms:EncryptionContextKeys", ""] = tuple(encryption_context)
        for name, value in encryption_context.items():
            at = ("kms:EncryptionContext", fold(name))
            if at in values:  # Two names differ only in case.
                return values | named_values("kms:EncryptionContext", encryption_context.items())
            values[at] = (value,)
    return values


def values_of_command(body: Body | None) -> Values:
    """Returns the condition values that derive from a command's parameters."""
    values: Values = NO_VALUES
    match body:
        case CreateKey():
            kind = _kind(body.key_spec, body.key_usage, body.origin, PRIMARY if body.lineage else "")
            values = {**kind, **request_tags(body.tags), **_bypass(body.bypasses_lockout_check)}
        case ReplicateKey():
            values = {("kms:ReplicaRegion", ""): (body.replica_region,)}
        case UpdatePrimaryRegion():
            values = {("kms:PrimaryRegion", ""): (body.primary_region,)}
        case CreateGrant():
            values = _values_of_grant(body)
        case PutKeyPolicy():
            values = _bypass(body.bypasses_lockout_check)
        case TagResource():
            values = request_tags(body.tags)
        case UntagResource():
            values = {("aws:TagKeys", ""): body.tag_keys}
        case ScheduleKeyDeletion():
            values = {("kms:ScheduleKeyDeletionPendingWindowInDays", ""): (str(body.window_days),)}
        case EnableKeyRotation():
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
    """Returns a grant constraint's condition values: it is the encryption context of CreateGrant and RetireGrant."""
    kinds = {"EncryptionContextEquals": equals, "EncryptionContextSubset": subset}
    pairs = equals or subset or ()
    return {
        ("kms:GrantConstraintType", ""): tuple(kind for kind, context in kinds.items() if context is not None),
        ("kms:EncryptionContextKeys", ""): tuple(name for name, _ in pairs),
        **named_values("kms:EncryptionContext", pairs),
    }


def _kind(spec: str, usage: str, origin: str, multi_region_type: str) -> Values:
    """Returns the condition values of a key's type. Spec and usage each have two names."""
    return {
        ("kms:KeySpec", ""): (spec,),
        ("kms:CustomerMasterKeySpec", ""): (spec,),
        ("kms:KeyUsage", ""): (usage,),
        ("kms:CustomerMasterKeyUsage", ""): (usage,),
        ("kms:KeyOrigin", ""): (origin,),
        ("kms:MultiRegion", ""): ("true" if multi_region_type else "false",),
        **({("kms:MultiRegionKeyType", ""): (multi_region_type,)} if multi_region_type else {}),
    }


def values_of_new_replica(replica: KeyRecord, *, bypasses_lockout_check: bool) -> Values:
    """Returns the condition values for `kms:CreateKey` in the region of a new replica."""
    return {
        **_kind(replica.spec, replica.usage, replica.origin, key_type(replica)),
        **request_tags(replica.tags),
        **_bypass(bypasses_lockout_check),
    }


def values_of_login(provider: str, token: WebIdentity) -> Values:
    """Returns the values of `FACTS_OF_TOKEN` for the session that a token is about to start."""
    claims = {
        (key.name, ""): (issuer_name(token.issuer), *token.values(claim)) for claim, key in SESSION_CLAIMS.items()
    }
    return {("aws:FederatedProvider", ""): (provider,), **claims}


def request_tags(tags: tuple[tuple[str, str], ...]) -> Values:
    return {**named_values("aws:RequestTag", tags), ("aws:TagKeys", ""): tuple(key for key, _ in tags)}


def _bypass(bypasses: bool) -> Values:
    return {("kms:BypassPolicyLockoutSafetyCheck", ""): ("true" if bypasses else "false",)}


def named_values(key: str, pairs: Iterable[tuple[str, str]]) -> dict[tuple[str, str], tuple[str, ...]]:
    """Groups values by case-folded name. Conditions ignore the case of names, so one name may have several values."""
    found: dict[tuple[str, str], list[str]] = {}
    for name, value in pairs:
        found.setdefault((key, fold(name)), []).append(value)
    return {at: tuple(values) for at, values in found.items()}
