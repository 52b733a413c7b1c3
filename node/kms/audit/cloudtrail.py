"""Renders audit records in CloudTrail's JSON format.

The fields follow AWS's examples for KMS, `eventVersion` 1.11. Our extensions go in `additionalEventData`, notably the
hash chain that lets a reader detect missing or modified records.

The encoding is canonical: sorted keys, no whitespace, UTF-8. The chain's hashes cover this encoding, so anyone can
recompute them from a delivered file.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache, lru_cache
from hashlib import sha256
from typing import Any, Final

import msgspec

from keycluster.cluster.authorisation.resources import is_role
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.operation import Operation, Plane, Service
from keycluster.cluster.schema.operations import AUDITED_WRITES, OPERATIONS
from keycluster.cluster.schema.region.clock import precise_time
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.key_ids import is_key_id
from keycluster.node.kms.audit.record import (
    DESCRIBE_TRAILS,
    GET_RESOURCES,
    JOIN,
    LIST_PUBLIC_KEYS,
    LOG_IN,
    LOOKUP_EVENTS,
    MADE_UP,
    PREVIEW_JOIN,
    REFUSALS,
    AuditRecord,
)
from keycluster.node.kms.audit.user_identity import session_origin, user_identity
from keycluster.node.kms.audit.version_1_operations import VERSION_1_OPERATIONS

EVENT_VERSION: Final = "1.11"
KMS: Final = "kms.amazonaws.com"
OPERATORS: Final = "keycluster"
"""The `eventSource` of operations that AWS doesn't have."""
UUID_BYTES: Final = 16
CLOUDTRAIL: Final = "cloudtrail.amazonaws.com"
TAGGING: Final = "tagging.amazonaws.com"
REPLICATED: Final = "Replicated"
"""In `AuditRecord.shown` of a write that came from a linked region: fields that replace those of the event."""
FIRST_LINK: Final = "0" * 64
MATERIAL_IDS_KEPT: Final = 1_024
IDENTITIES_KEPT: Final = 4_096
RESOURCES_KEPT: Final = 1_024
KINDS_KEPT: Final = 1_024
_EVENT_LABEL: Final = b"keycluster/audit-event/1"
_COPY_LABEL: Final = b"keycluster/audit-copy/1"
_UNKNOWN: Final = "Unknown"
_TAGS: Final = "tags"
_CONSTRAINTS: Final = "constraints"
_UNSHOWN: Final = frozenset({"GrantToken"})
_OURS: Final = frozenset(
    {
        LOG_IN,
        JOIN,
        PREVIEW_JOIN,
        REFUSALS,
        "AdmitNode",
        "RemoveNode",
        "AuditTrailGap",
        "AuditTrailFork",
        "RecoverRegion",
        "RestoreRegion",
        "RecoverAccessKey",
        "RecoverQuorum",
        "ActivateDomainKey",
        "RetireDomainKey",
        "CorrectTime",
        "EraseAccount",
        "ActivateAuthorities",
        "UpdateIssuerKeys",
        "ActivateRegionLink",
        "UpdateLinkedRegion",
    }
)

_ENCODER: Final = msgspec.json.Encoder(order="sorted")


@dataclass(frozen=True, slots=True)
class CloudTrailWriter:
    """The region, node and process run (incarnation) that wrote an audit record."""

    region: str
    node: str
    incarnation: str
    identities: dict[object, tuple[msgspec.Raw, msgspec.Raw | None]] = field(
        default_factory=dict, compare=False, repr=False
    )
    """The cache of `_identity`."""


def render(record: AuditRecord, writer: CloudTrailWriter, previous: str) -> bytes:
    """Returns the record's JSON. `previous` is the hash of the account's previous record, or `FIRST_LINK`."""
    return _ENCODER.encode(_event(record, writer, previous))


def render_minimal(record: AuditRecord, writer: CloudTrailWriter, previous: str) -> bytes:
    """Renders only the caller, operation and time: a fallback for when `render` fails.

    It uses only typed fields, so it can't fail itself.
    """
    identity = {"type": "Unknown", "accountId": record.shared_by or record.account, "accessKeyId": record.access_key_id}
    if record.caller is not None and not record.shared_by:
        identity["arn"] = record.caller.principal
    event = _envelope(record, writer)
    event["userIdentity"] = identity
    event["requestParameters"] = event["responseElements"] = None
    event["additionalEventData"] = {"keycluster": _chain(record, writer, previous) | {"minimal": True}}
    return _ENCODER.encode(event)


def link(text: bytes) -> str:
    """Returns a rendered record's hash, which the next record in the chain includes."""
    return sha256(text).hexdigest()


def _event(record: AuditRecord, writer: CloudTrailWriter, previous: str) -> dict[str, Any]:
    event = _envelope(record, writer)
    identity, origin = _identity(record, writer)
    is_regions_own = record.is_region and not record.shared_by
    event["userIdentity"] = _region(record.account) if is_regions_own else identity
    event["requestParameters"] = parameters = _parameters(record)
    event["responseElements"] = _response(record)
    event["additionalEventData"] = _additional(record, writer, previous, origin)
    if record.is_region and isinstance(record.shown, dict) and REPLICATED in record.shown:
        event |= record.shown[REPLICATED]
    if record.version == 1 and (arn := _inferred_key(record, writer, parameters)):
        event["resources"] = [_resource(arn)]
    return event


def _identity(record: AuditRecord, writer: CloudTrailWriter) -> tuple[msgspec.Raw, msgspec.Raw | None]:
    """Returns the JSON of `userIdentity` and `sessionOrigin`, cached by all fields that `user_identity.py` reads."""
    key = record.caller, record.access_key_id, record.account, record.shared_by, record.version
    if (found := writer.identities.get(key)) is None:
        if len(writer.identities) >= IDENTITIES_KEPT:
            writer.identities.clear()
        origin = session_origin(record)
        found = writer.identities[key] = _encoded(user_identity(record)), _encoded(origin) if origin else None
    return found


def _encoded(value: object) -> msgspec.Raw:
    return msgspec.Raw(_ENCODER.encode(value))


def _envelope(record: AuditRecord, writer: CloudTrailWriter) -> dict[str, Any]:
    """Returns the fields that don't depend on the request's or response's type."""
    origin = record.origin
    name, source, read_only = _kind(record.operation, record.version)
    event: dict[str, Any] = {
        "eventVersion": EVENT_VERSION,
        "eventTime": _time(record.time // SECOND),
        "eventSource": source,
        "eventName": name,
        "awsRegion": writer.region,
        "sourceIPAddress": OPERATORS if record.is_region else origin.source,
        "userAgent": OPERATORS if record.is_region else origin.user_agent,
        "eventID": event_id(record, writer),
        "readOnly": read_only,
        "eventType": "AwsServiceEvent" if record.is_region else "AwsApiCall",
        "managementEvent": True,
        "recipientAccountId": record.account,
        "eventCategory": "Management",
    }
    if not record.is_region:
        event["requestID"] = _dashed(record.request_id) or None
    if record.version > 1 and record.resource:
        event["resources"] = [_resource(arn) for arn in (record.resource, *record.other_resources)]
    if record.shared_number:
        caller_account = record.shared_by or record.account
        shared = record.event or event_at(writer.incarnation, caller_account, record.shared_number)
        event["sharedEventID"] = uuid_text(shared)
    if record.error:
        event["errorCode"], event["errorMessage"] = record.error, record.message
    if origin.tls_version:
        event["tlsDetails"] = {"tlsVersion": origin.tls_version, "cipherSuite": origin.cipher}
    return event


@lru_cache(maxsize=KINDS_KEPT)
def _kind(name: str, version: int) -> tuple[str, str, bool]:
    """Returns `eventName`, `eventSource` and `readOnly`."""
    prefix, _, title = name.rpartition(":")
    if version > 1 and name.startswith(MADE_UP):
        service = prefix.removeprefix(MADE_UP)
        return _UNKNOWN, f"{service}.amazonaws.com" if service in (Service.IAM, Service.STS) else KMS, True
    if name in (DESCRIBE_TRAILS, LIST_PUBLIC_KEYS) or (name == LOOKUP_EVENTS and version > 1):
        return title, CLOUDTRAIL, True
    if name == GET_RESOURCES and version > 1:
        return title, TAGGING, True
    operation = OPERATIONS.get(name) if version > 1 or name in VERSION_1_OPERATIONS else None
    if operation is None:
        changes_nothing = version > 1 and name in ("", LOG_IN, REFUSALS)
        return title or _UNKNOWN, OPERATORS if name in _OURS else KMS, changes_nothing
    source = f"{operation.service}.amazonaws.com" if operation.is_aws else OPERATORS
    return title, source, is_read_only(operation) and (version > 1 or operation.plane is not Plane.OPERATOR)


def is_read_only(operation: Operation) -> bool:
    """Returns CloudTrail's `readOnly`: true for reads and cryptographic operations, with two exceptions."""
    if operation.plane is Plane.OPERATOR:
        return operation.name not in AUDITED_WRITES
    is_exception = operation.name in ("GetParametersForImport", "iam:DeleteLoginProfile")
    return (operation.plane in (Plane.DATA, Plane.READ)) != is_exception


@lru_cache(maxsize=RESOURCES_KEPT)
def _resource(arn: str) -> msgspec.Raw:
    kind = "AWS::IAM::Role" if is_role(arn) else "AWS::KMS::Key"
    return _encoded({"accountId": account_of(arn), "type": kind, "ARN": arn})


def _region(account: str) -> dict[str, str]:
    return {"accountId": account, "invokedBy": OPERATORS}


def event_id(record: AuditRecord, writer: CloudTrailWriter) -> str:
    """Returns the `eventID`: the write's event id, or one derived from the record. Stable across redeliveries."""
    # The region's copy keeps the id, so that a reader of all trails counts the write once.
    if record.event and record.is_tenants_copy:
        return uuid_text(sha256(_COPY_LABEL + record.event + record.account.encode()).digest()[:UUID_BYTES])
    if record.event:
        return uuid_text(record.event)
    return uuid_text(event_at(writer.incarnation, record.account, record.number))


def event_at(incarnation: str, account: str, number: int) -> bytes:
    """Derives the event id of a record that isn't about a write."""
    return sha256(_EVENT_LABEL + f"{incarnation}/{account}/{number}".encode()).digest()[:UUID_BYTES]


def _inferred_key(record: AuditRecord, writer: CloudTrailWriter, parameters: dict[str, Any] | None) -> str:
    """Returns the key ARN for a version 1 record, which may have it only in its parameters or error message."""
    arn = _arn(record.resource) or _named_key(record, writer, parameters) or _arn(record.message)
    return arn if arn.count(":") >= 4 else ""


def _named_key(record: AuditRecord, writer: CloudTrailWriter, parameters: dict[str, Any] | None) -> str:
    """Returns the ARN of the key that the request named by ARN or id. Only the response shows an alias's target."""
    asked = parameters or {}
    name = asked.get("keyId") or asked.get("targetKeyId") or ""
    if ":key/" in name:
        return name
    return f"arn:aws:kms:{writer.region}:{record.account}:key/{name}" if is_key_id(name) else ""


def _arn(text: str) -> str:
    """Returns the key ARN at the start of the string, or "".

    Some responses contain only a key id. A key state error starts with the ARN, which may be the only mention of the
    key, since Decrypt identifies it by the ciphertext.
    """
    first = text.partition(" ")[0]
    return first if ":key/" in first else ""


def _response(record: AuditRecord) -> Any:
    """Returns `responseElements`: the fields of a write's response, with dates in AWS's format."""
    if record.is_region and record.resource:
        return {"keyId": record.resource} | _shown("", record.shown or {})
    return (record.shown and _shown("", record.shown)) or None


def _shown(name: str, value: Any) -> Any:
    if isinstance(value, dict):
        members = {key: member for key, member in value.items() if member is not None and key not in _UNSHOWN}
        return {_lower(key): _shown(key, member) for key, member in members.items()}
    if isinstance(value, list):
        return [_shown("", member) for member in value]
    if name.endswith("Date") and isinstance(value, int | float):
        moment = time.gmtime(value)
        hour = moment.tm_hour % 12 or 12
        return time.strftime(f"%b {moment.tm_mday}, %Y, {hour}:%M:%S %p", moment)
    return value


def _lower(name: str) -> str:
    """Lower-cases the first letter as CloudTrail does: KeyMetadata becomes keyMetadata, AWSAccountId is unchanged."""
    return name if name[:2].isupper() else name[:1].lower() + name[1:]


def _additional(
    record: AuditRecord, writer: CloudTrailWriter, previous: str, origin: msgspec.Raw | None
) -> dict[str, Any]:
    ours = _chain(record, writer, previous)
    if record.is_applied:
        ours["appliedAt"] = precise_time(record.time)
    if record.era:
        ours["era"] = record.era
    if record.repeat_of:
        ours["repeatOf"] = uuid_text(record.repeat_of)
    if record.unique_ids:
        ours["uniqueIds"] = [{"arn": arn, "id": unique_id} for arn, unique_id in record.unique_ids]
    if record.approved_by and not record.is_tenants_copy:
        ours["approvedBy"] = record.approved_by
    if origin is not None:
        ours["sessionOrigin"] = origin
    if record.denial is not None:
        fields = msgspec.structs.asdict(record.denial)
        ours["denial"] = {_camel(name): value for name, value in fields.items() if value and name != "account"}
    if record.truncated:
        ours["truncated"] = [".".join(map(_camel, name.split("."))) for name in record.truncated]
    additional: dict[str, Any] = {"keycluster": ours}
    if record.operation == REFUSALS or record.count > 1:
        additional["count"] = record.count
    material = record.material
    if isinstance(material, bytes):
        material = _material_id(record.resource, material)
    if isinstance(material, list | tuple):
        names = "sourceKeyMaterialId", "destinationKeyMaterialId"
        additional |= {name: one for name, one in zip(names, material, strict=True) if one}
    elif material:
        additional["keyMaterialId"] = material
    return additional


def _chain(record: AuditRecord, writer: CloudTrailWriter, previous: str) -> dict[str, Any]:
    return {"node": writer.node, "incarnation": writer.incarnation, "number": record.number, "previous": previous}


@lru_cache(maxsize=MATERIAL_IDS_KEPT)
def _material_id(key: str, backing_key_id: bytes) -> str:
    return key_material_id(KeyId(key.rpartition("/")[2]), backing_key_id)


def _parameters(record: AuditRecord) -> dict[str, Any] | None:
    if record.version > 1 and record.operation.startswith(MADE_UP):
        return {"operation": record.operation.removeprefix(MADE_UP)}
    operation = OPERATIONS.get(record.operation)
    if operation is None or not record.parameters:
        return None
    named = zip(operation.recorded, record.parameters, strict=False)
    return {_camel(name): _lowered(name, value) for name, value in named if value is not None} or None


def _lowered(name: str, value: Any) -> Any:
    """Converts a parameter to CloudTrail's form.

    Field names in tags and grant constraints get a lower-case initial. An encryption context is caller data, and is
    unchanged.
    """
    if name == _CONSTRAINTS and isinstance(value, Mapping):
        return {_lower(key): member for key, member in value.items()}
    if name in ("valid_to", "start_time", "end_time"):  # In a rejected request it may be any number, or NaN.
        return _shown("Date", value) if 0 <= value < TIME_MAX / SECOND else f"{value}"
    if name not in (_TAGS, "lookup_attributes", "tag_filters"):
        return value
    return [{_lower(key): text for key, text in tag.items()} for tag in value if isinstance(tag, Mapping)]


@cache
def _camel(name: str) -> str:
    first, *rest = name.split("_")
    return first + "".join(map(str.capitalize, rest))


@lru_cache(maxsize=1)
def _time(seconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def uuid_text(content: bytes) -> str:
    """Formats a 16-byte event or request id as a UUID."""
    return _dashed(content.hex())


def _dashed(digits: str) -> str:
    """Formats 32 hexadecimal digits as a UUID. Returns any other string unchanged."""
    if len(digits) != 2 * UUID_BYTES:
        return digits
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
