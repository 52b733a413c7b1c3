"""Audit records as CloudTrail writes them: for auditors' tools, and for people.

The fields are those of AWS's own examples for KMS, `eventVersion` 1.11. What is ours stands in `additionalEventData`,
where AWS leaves room: the chain, by which a reader sees that no record is missing and none was changed.

Records have one text: members sorted, no blanks, UTF-8. The chain's hashes are over that text, so anybody can compute
them from a delivered file.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, lru_cache
from hashlib import sha256
from typing import Any, Final

import msgspec

from keycluster.cluster.authorisation.resolve import is_key_id
from keycluster.cluster.schema.commands import TIME_MAX
from keycluster.cluster.schema.operations import OPERATIONS, Operation, Plane
from keycluster.cluster.state_machine.describe import key_material_id
from keycluster.cluster.types import SECOND, KeyId
from keycluster.node.audit.record import DESCRIBE_TRAILS, JOIN, LIST_PUBLIC_KEYS, LOG_IN, REFUSALS, AuditRecord
from keycluster.node.audit.user_identity import user_identity

EVENT_VERSION: Final = "1.11"
KMS: Final = "kms.amazonaws.com"
OPERATORS: Final = "keycluster"
"""The event source of operations that AWS doesn't have."""
UUID_BYTES: Final = 16
CLOUDTRAIL: Final = "cloudtrail.amazonaws.com"
FIRST_LINK: Final = "0" * 64
MATERIAL_IDS_KEPT: Final = 1_024
_EVENT_LABEL: Final = b"keycluster/audit-event/1"
_TAGS: Final = "tags"
_CONSTRAINTS: Final = "constraints"
_UNSHOWN: Final = frozenset({"GrantToken"})
_OURS: Final = frozenset(
    {
        LOG_IN,
        JOIN,
        REFUSALS,
        "AdmitNode",
        "RemoveNode",
        "RecoverRegion",
        "RestoreRegion",
        "RecoverAccessKey",
        "ActivateDomainKey",
        "RetireDomainKey",
        "ActivateAuthorities",
    }
)

_ENCODER: Final = msgspec.json.Encoder(order="sorted")


@dataclass(frozen=True, slots=True)
class Writer:
    """Whose spool a record comes from."""

    region: str
    node: str
    incarnation: str


def render(record: AuditRecord, writer: Writer, previous: str) -> bytes:
    """The record's text. `previous` is the hash of the account's record before it, or `FIRST_LINK`."""
    return _ENCODER.encode(_event(record, writer, previous))


def link(text: bytes) -> str:
    """The hash by which the next record refers to this one."""
    return sha256(text).hexdigest()


def _event(record: AuditRecord, writer: Writer, previous: str) -> dict[str, Any]:
    operation, origin = OPERATIONS.get(record.operation), record.origin
    is_ours = record.operation in _OURS or (operation is not None and not operation.is_aws)
    is_of_trail = record.operation in (DESCRIBE_TRAILS, LIST_PUBLIC_KEYS)
    event: dict[str, Any] = {
        "eventVersion": EVENT_VERSION,
        "userIdentity": _region(record.account) if record.is_region else user_identity(record),
        "eventTime": _time(record.time // SECOND),
        "eventSource": OPERATORS if is_ours else CLOUDTRAIL if is_of_trail else _source(operation),
        "eventName": record.operation.rpartition(":")[2] or "Unknown",
        "awsRegion": writer.region,
        "sourceIPAddress": OPERATORS if record.is_region else origin.source,
        "userAgent": OPERATORS if record.is_region else origin.user_agent,
        "requestParameters": _parameters(record),
        "responseElements": _response(record),
        "additionalEventData": _additional(record, writer, previous),
        "eventID": event_id(record, writer),
        "readOnly": is_of_trail or (operation is not None and _only_reads(operation)),
        "eventType": "AwsServiceEvent" if record.is_region else "AwsApiCall",
        "managementEvent": True,
        "recipientAccountId": record.account,
        "eventCategory": "Management",
    }
    if not record.is_region:
        event["requestID"] = _dashed(record.request_id) or None
    resource = _arn(record.resource) or _named_key(record, writer, event["requestParameters"]) or _arn(record.message)
    if resource:
        event["resources"] = [{"accountId": resource.split(":")[4], "type": "AWS::KMS::Key", "ARN": resource}]
    if record.shared_number:
        caller_account = record.shared_by or record.account
        event["sharedEventID"] = uuid_text(event_at(writer.incarnation, caller_account, record.shared_number))
    if record.error:
        event["errorCode"], event["errorMessage"] = record.error, record.message
    if origin.tls_version:
        event["tlsDetails"] = {"tlsVersion": origin.tls_version, "cipherSuite": origin.cipher}
    return event


def _only_reads(operation: Operation) -> bool:
    """As at AWS. Three operations go another way through a node than that suggests."""
    is_exception = operation.name in ("GetParametersForImport", "ReplicateKey", "UpdatePrimaryRegion")
    return (operation.plane in (Plane.DATA, Plane.READ)) != is_exception


def _source(operation: Operation | None) -> str:
    """AWS's service, as CloudTrail names it. KMS answers for operations that nobody knows."""
    return KMS if operation is None else f"{operation.service}.amazonaws.com"


def _region(account: str) -> dict[str, str]:
    return {"accountId": account, "invokedBy": OPERATORS}


def event_id(record: AuditRecord, writer: Writer) -> str:
    """The change's, or one of the record's own, which is the same however often it is delivered."""
    if record.event:
        return uuid_text(record.event)
    return uuid_text(event_at(writer.incarnation, record.account, record.number))


def event_at(incarnation: str, account: str, number: int) -> bytes:
    """The event id of a record that is about no change."""
    return sha256(_EVENT_LABEL + f"{incarnation}/{account}/{number}".encode()).digest()[:UUID_BYTES]


def _named_key(record: AuditRecord, writer: Writer, parameters: dict[str, Any] | None) -> str:
    """The ARN of the key that the request named by its ARN or id. Which key an alias named, only responses tell."""
    asked = parameters or {}
    name = asked.get("keyId") or asked.get("targetKeyId") or ""
    if ":key/" in name:
        return name
    return f"arn:aws:kms:{writer.region}:{record.account}:key/{name}" if is_key_id(name) else ""


def _arn(text: str) -> str:
    """The ARN of a key if the text begins with it.

    Some answers have a key's id alone. A refusal for a key's state begins with the ARN, and may be all that names the
    key: Decrypt finds it by the ciphertext.
    """
    first = text.partition(" ")[0]
    return first if ":key/" in first else ""


def _response(record: AuditRecord) -> Any:
    """What AWS shows of it: the members of a change's response, with dates as AWS writes them there."""
    if record.is_region and record.resource:
        return {"keyId": record.resource}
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
    """KeyMetadata is keyMetadata; AWSAccountId stays as it is."""
    return name if name[:2].isupper() else name[:1].lower() + name[1:]


def _additional(record: AuditRecord, writer: Writer, previous: str) -> dict[str, Any]:
    additional: dict[str, Any] = {
        "keycluster": {
            "node": writer.node,
            "incarnation": writer.incarnation,
            "number": record.number,
            "previous": previous,
        }
    }
    if record.operation == REFUSALS:
        additional["count"] = record.count
    material = record.material
    if isinstance(material, bytes):
        material = _material_id(record.resource, material)
    if material:
        additional["keyMaterialId"] = material
    return additional


@lru_cache(maxsize=MATERIAL_IDS_KEPT)
def _material_id(key: str, backing_key_id: bytes) -> str:
    return key_material_id(KeyId(key.rpartition("/")[2]), backing_key_id)


def _parameters(record: AuditRecord) -> dict[str, Any] | None:
    operation = OPERATIONS.get(record.operation)
    if operation is None or not record.parameters:
        return None
    named = zip(operation.recorded, record.parameters, strict=True)
    return {_camel(name): _lowered(name, value) for name, value in named if value is not None} or None


def _lowered(name: str, value: Any) -> Any:
    """Tags and grants' constraints come with AWS's capitals. An encryption context is the caller's own, and stays as it
    is."""
    if name == _CONSTRAINTS and isinstance(value, Mapping):
        return {_lower(key): member for key, member in value.items()}
    if name == "valid_to":  # That of a refused request may be any number, or not a number.
        return _shown("Date", value) if 0 <= value < TIME_MAX / SECOND else f"{value}"
    if name != _TAGS:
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
    """An event's or request's id of 16 bytes, as people and tools know it."""
    return _dashed(content.hex())


def _dashed(digits: str) -> str:
    """32 digits as a UUID. Any other text stays as it is."""
    if len(digits) != 2 * UUID_BYTES:
        return digits
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
