"""The spooled form of an audit record: all the data that its CloudTrail record shows, and no secrets.

A record is created for every request, so it holds only values that already exist, in positional fields. Field names,
dates and JSON are produced at delivery (`cloudtrail.py`), in another process.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Final

from msgspec import Struct

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.types import ClusterTime
from keycluster.cluster.wire.denial import Denial

BACKING_KEY: Final = slice(19, 35)
"""Position of the backing key's id in a ciphertext blob (docs/internals/formats.md). The id is public."""

VERSION: Final = 2
"""The record format version that this release writes."""

IMPLIED_PARAMETERS: Final = frozenset({"principal_tags", "transitive_tag_keys", "incoming_transitive_tags"})
"""Recorded parameters that a request may lack. `writes.with_implied` takes them from the command."""

CERTIFICATE_USER: Final = "CertificateUser"
"""The type of caller that has presented a certificate. CloudTrail has none, and says `Unknown`."""

LOG_IN: Final = "LogIn"
JOIN: Final = "JoinRegion"
PREVIEW_JOIN: Final = "PreviewJoin"
REFUSALS: Final = "RefusedRequests"
"""The `eventName` of a record that counts rejected requests. Like the names above, it doesn't exist in AWS."""
INVENTORY: Final = "KeyInventory"
"""The `eventName` of the records that list an account's keys (`key_inventory.py`)."""
MADE_UP: Final = "?"
"""Prefix for the name of an unsupported operation, so that a caller can't pass it off as a real event."""
DESCRIBE_TRAILS: Final = "DescribeTrails"
LOOKUP_EVENTS: Final = "LookupEvents"
LIST_PUBLIC_KEYS: Final = "ListPublicKeys"
"""The CloudTrail operations that the AWS API serves."""
GET_RESOURCES: Final = "GetResources"
"""The one operation of the tagging API that it serves."""


class RequestOrigin(Struct, frozen=True, array_like=True):
    """The source address, user agent and TLS parameters of a connection's requests."""

    source: str = ""
    user_agent: str = ""
    tls_version: str = ""
    """Empty without TLS."""
    cipher: str = ""


class EarlierCaller(Struct, frozen=True, array_like=True):
    """A caller that a session descends from (`session_origins.py`)."""

    known_to: str
    """The only account whose records may show it."""
    type: str
    """`IAMUser`, `Role`, `AssumedRole`, `AWSAccount`, `WebIdentityUser`, `CertificateUser` or `Unknown`."""
    name: str = ""
    """An ARN, an account id, or a token's subject."""
    identity: str = ""
    """A user's or role's unique id, a token's issuer, or `LoginCertificate.identity`."""
    access_key_id: str = ""


class RoleSession(Struct, frozen=True, array_like=True):
    """The start of a session, and the role from which it gets its permissions."""

    role: str
    """The role's ARN. Empty for credentials from GetSessionToken."""
    begun: ClusterTime
    issuer: str = ""
    """Issuer of the identity token with which the role was assumed, if any."""
    origin: tuple[EarlierCaller, ...] = ()
    """Oldest first. Empty before region version 5."""


class RecordedCaller(Struct, frozen=True, array_like=True):
    """The identity of a caller other than an account's root."""

    principal: str
    identity: str
    """`principal` and `identity` are the same as in `Caller`."""
    session: RoleSession | None = None


class AuditRecord(Struct, frozen=True, array_like=True, gc=False):
    """One audited event. Only `parameters` and `shown` have types that depend on the operation."""

    account: str
    """The account whose trail gets the record. Empty for unauthenticated requests and region-wide events."""
    number: int
    """Sequence number, counted from 1 for each account and each run of the writing process."""
    time: int
    """Cluster time in nanoseconds, or 0 if the node didn't know it."""
    operation: str
    request_id: str
    """The request id that the caller sees: a UUID or 32 hexadecimal digits. Empty if there is none."""
    access_key_id: str
    origin: RequestOrigin
    parameters: tuple[Any, ...] = ()
    """The values of `Operation.recorded`. Spooled records outlive an upgrade, so that list is append-only."""
    resource: str = ""
    """The ARN of the first key or role that the call was authorised for or denied on."""
    material: Any = ""
    """The key material that was used: AWS's key material id, or the id of our backing key. For ReEncrypt,
    the source's and the destination's."""
    shown: Any = None
    """The response fields that the record shows."""
    error: str = ""
    message: str = ""
    event: bytes = b""
    """A write's event id (`state_machine/audit/journal.py`). If it is empty, an id is derived from the record."""
    count: int = 1
    """Number of requests that the record stands for. Similar rejections are aggregated for a minute."""
    is_region: bool = False
    """Whether the region itself, rather than a caller, initiated the event."""
    caller: RecordedCaller | None = None
    """The caller, or None for the account's root."""
    shared_by: str = ""
    """The caller's account if this is the resource owner's copy of a record, or else empty. In a copy, `shared_number`
    is the `number` of the original in the caller's trail. The region's copy of a custody change has no `account`."""
    shared_number: int = 0
    version: int = 1
    """The record's format version.

    Release 0.2.0 wrote version 1, whose fields end here. Its records are rendered exactly as that release did, because
    it may already have delivered part of their segment.
    """
    other_resources: tuple[str, ...] = ()
    """ARNs of keys and roles besides `resource`."""
    is_applied: bool = False
    """Whether `time` is the timestamp of the write's Raft log entry, rather than the time of the response."""
    repeat_of: bytes = b""
    """The event id of another caller's write, whose result this request received by reusing its request id."""
    truncated: tuple[str, ...] = ()
    """Names of the fields that were truncated (`truncation.py`)."""
    is_minimal: bool = False
    """Whether the details are missing because they couldn't be encoded or decoded."""
    unique_ids: tuple[tuple[str, str], ...] = ()
    """The ARN and unique id of each user, role and group that a write named."""
    era: int = 0
    """With `is_applied`: orders writes across corrections of cluster time."""
    denial: Denial | None = None
    """The cause of a denial, if this account owns the deciding policy."""
    approved_by: tuple[str, ...] = ()
    """The officers who approved a write. A tenant's copy doesn't show them."""

    @property
    def is_tenants_copy(self) -> bool:
        """Whether it is a copy for an account other than the caller's. The region's copy is like the original."""
        return bool(self.shared_by and self.account)


def _nothing(_request: object) -> tuple[Any, ...]:
    return ()


def _getter(names: Sequence[str]) -> Callable[[Any], tuple[Any, ...]]:
    if not names:
        return _nothing
    if IMPLIED_PARAMETERS.intersection(names):
        return lambda request: tuple(getattr(request, name, None) for name in names)
    if len(names) == 1:
        get = attrgetter(names[0])
        return lambda request: (get(request),)
    return attrgetter(*names)


PARAMETERS: Final[dict[str, Callable[[Any], tuple[Any, ...]]]] = {
    name: _getter(operation.recorded) for name, operation in OPERATIONS.items()
}
"""Functions that extract `AuditRecord.parameters` from a request, by operation name."""

_WITH_MATERIAL: Final = (
    "Decrypt", "GenerateDataKey", "GenerateDataKeyWithoutPlaintext", "GenerateDataKeyPair",
    "GenerateDataKeyPairWithoutPlaintext", "ImportKeyMaterial", "DeleteImportedKeyMaterial",
)  # fmt: skip
_WITH_KEY: Final = (
    *_WITH_MATERIAL, "Encrypt", "ReEncrypt", "GetPublicKey", "Sign", "Verify", "DeriveSharedSecret", "Encapsulate",
    "Decapsulate", "GenerateMac", "VerifyMac", "ScheduleKeyDeletion", "CancelKeyDeletion", "RotateKeyOnDemand",
    "GetKeyRotationStatus", "GetParametersForImport", "GetKeyLastUsage", "PromoteReplica", "DropReplica",
    "ReadmitReplica", "AcceptSingleCopy",
)  # fmt: skip
RESPONSE_FIELDS: Final = {
    "key_id": frozenset(_WITH_KEY),
    "key_metadata": frozenset({"CreateKey", "DescribeKey"}),
    "key_material_id": frozenset(_WITH_MATERIAL),
}
"""The response fields that name a record's key and its material, each with the operations whose responses have it.

A node checks these against the response types when it starts (`node/kms/serving/registry.py`).
"""
