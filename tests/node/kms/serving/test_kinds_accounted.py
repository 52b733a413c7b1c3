"""The operations on key pairs, HMAC keys and imported material: in audit records, in usage, and under grants."""

import json
from base64 import b64encode
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest

from keycluster.cluster.schema.audit.journal import ChangeRecord
from keycluster.cluster.schema.commands import decode_command
from keycluster.cluster.schema.keys import grants
from keycluster.cluster.schema.keys.imports import DeleteExpiredKeyMaterial
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.schema.records import Table, decode_record
from keycluster.cluster.types import SECOND, KeyId
from keycluster.cluster.wire.errors import AccessDeniedException, KmsError, ValidationException
from keycluster.node.kms.audit.call_result import CallDetails, CallResult
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.audit.record import AuditRecord, RequestOrigin
from keycluster.node.kms.audit.recorder import AuditRecorder
from keycluster.node.kms.audit.resources import find_resources
from keycluster.node.kms.serving.registry import request_type
from keycluster.simulations.benchmarks.trail_search import deliver
from keycluster.trail.reading.lifecycles import Month
from keycluster.trail.reading.sources import DirectorySource
from keycluster.trail.reading.usage import BilledTrail, count_usage
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT, REGION
from tests.support.key_material import RSA_AES, material_of
from tests.support.kinds_region import KindsRegion
from tests.support.node.kms.serving.api.region import KeptAtOnce
from tests.support.trail.reading.delivered import Heard
from tests.support.usual_requests import (
    IMPORTING,
    P256,
    SYMMETRIC,
    Members,
    fitting_key,
    in_memory,
    new_key,
    usual_request,
)

SIGNING = {"signingAlgorithm": "ECDSA_SHA_256", "messageType": "RAW"}
RECORDED = {
    "Decapsulate": {"encapsulationAlgorithm": "ML_KEM"},
    "DeleteImportedKeyMaterial": {},
    "DeriveSharedSecret": {"keyAgreementAlgorithm": "ECDH"},
    "Encapsulate": {"encapsulationAlgorithm": "ML_KEM"},
    "GenerateDataKeyPair": {"keyPairSpec": P256},
    "GenerateDataKeyPairWithoutPlaintext": {"keyPairSpec": P256},
    "GenerateMac": {"macAlgorithm": "HMAC_SHA_256"},
    "GetParametersForImport": {"wrappingAlgorithm": RSA_AES, "wrappingKeySpec": "RSA_2048"},
    "GetPublicKey": {},
    "ImportKeyMaterial": {"expirationModel": "KEY_MATERIAL_DOES_NOT_EXPIRE"},
    "ReplicateKey": {"replicaRegion": "eu-west-1"},
    "Sign": SIGNING,
    "UpdatePrimaryRegion": {"primaryRegion": "eu-west-1"},
    "Verify": SIGNING,
    "VerifyMac": {"macAlgorithm": "HMAC_SHA_256"},
}
"""`requestParameters` of each operation's usual request, beside `keyId`."""
CHANGING_MATERIAL = ("ImportKeyMaterial", "DeleteImportedKeyMaterial")
MULTI_REGION = ("ReplicateKey", "UpdatePrimaryRegion")
GRANTED = sorted(RECORDED.keys() - {*IMPORTING, *MULTI_REGION})
GRANTEE = f"arn:aws:iam::{OTHER_ACCOUNT}:root"


class RecordingRegion(KindsRegion):
    def __init__(self) -> None:
        super().__init__()
        self.spool = KeptAtOnce()
        self.trail = AuditRecorder(self.spool, cluster_time=self.consensus.cluster_time, uses=self.context.uses)

    def usual(self, operation: str) -> Members:
        ask = in_memory(self)
        request = usual_request(ask, operation, fitting_key(ask, operation))
        return request | {"MessageType": "RAW"} if "SigningAlgorithm" in request else request

    def answered(self, operation: str, members: Members) -> CallResult:
        """Runs the request and audits its response, as servers do."""
        request, caller = msgspec.convert(members, request_type(OPERATIONS[operation])), self.machine.caller
        try:
            response, error = self.ask(operation, **msgspec.structs.asdict(request)), None
        except KmsError as refusal:
            response, error = None, refusal
        details = CallDetails()
        if error is not None:
            find_resources(self.machine.state, OPERATIONS[operation], caller, request, details, error=error)
        answer = CallResult(1, operation, caller, response, error, request, details=details)
        self.trail.note(answer, caller, RequestOrigin("192.0.2.1"), "0" * 32)
        return answer

    def changes(self) -> list[ChangeRecord]:
        return [decode_record(row, ChangeRecord) for row in self.machine.rows()[Table.CHANGES].values()]


def event_of(record: AuditRecord) -> dict[str, Any]:
    return json.loads(render(record, CloudTrailWriter(REGION, "n1", "life"), FIRST_LINK))


@pytest.mark.parametrize("operation", RECORDED)
def test_record_names_key_and_algorithm(operation: str) -> None:
    region = RecordingRegion()
    request = region.usual(operation)
    region.answered(operation, request)
    event, key = event_of(*region.spool.records), request["KeyId"]
    assert (event["eventSource"], event["eventName"]) == ("kms.amazonaws.com", operation)
    assert event["requestParameters"] == {"keyId": key, **RECORDED[operation]}
    assert event["resources"] == [{"accountId": ACCOUNT, "type": "AWS::KMS::Key", "ARN": key}]
    assert event["readOnly"] is (operation not in (*CHANGING_MATERIAL, *MULTI_REGION))
    assert event.get("errorCode") == ("UnsupportedOperationException" if operation in MULTI_REGION else None)
    material = region.describe(key).current_key_material_id
    shown = {"keyId": key, "keyMaterialId": material} if operation in CHANGING_MATERIAL else None
    assert event["responseElements"] == shown
    if operation.startswith("GenerateDataKeyPair"):
        assert event["additionalEventData"]["keyMaterialId"] == material


@pytest.mark.parametrize("is_disabled", [False, True])
@pytest.mark.parametrize("operation", RECORDED)
def test_record_has_none_of_the_bytes_of_request_or_response(operation: str, is_disabled: bool) -> None:
    """Messages, signatures, MACs, material, tokens and secrets are all bytes. The spool has none of them either."""
    region = RecordingRegion()
    request = region.usual(operation)
    if is_disabled:
        region.ask("DisableKey", key_id=request["KeyId"])
    response = region.answered(operation, request).response
    members = [*request.values(), *(msgspec.structs.astuple(response) if response else ()), material_of(SYMMETRIC)]
    [record] = region.spool.records
    kept = msgspec.msgpack.encode(record) + json.dumps(event_of(record)).encode()
    for secret in (member for member in members if isinstance(member, bytes)):
        assert not any(form[:16] in kept for form in (secret, b64encode(secret), secret.hex().encode()))


def test_import_has_its_end_on_record_whichever_node_writes_it() -> None:
    """If the node that was asked dies first, another one makes the record from the command."""
    region = RecordingRegion()
    expiry = {"ExpirationModel": "KEY_MATERIAL_EXPIRES", "ValidTo": region.machine.time // SECOND + 3_600}
    request = region.usual("ImportKeyMaterial") | expiry
    region.answered("ImportKeyMaterial", request)
    [change] = [one for one in region.changes() if getattr(decode_command(one.command).body, "expires", None)]
    region.trail.note_change(bytes(16), change)
    own, substitute = (event_of(record)["requestParameters"] for record in region.spool.records)
    assert own.keys() == {"keyId", "expirationModel", "validTo"}
    assert substitute == own


def test_erasure_of_expired_material_is_on_the_owners_record() -> None:
    region = RecordingRegion()
    machine, key = region.machine, KeyId(region.key(origin="EXTERNAL"))
    region.put(key, material_of(SYMMETRIC), valid_to=machine.time / SECOND + 60)
    machine.pass_time(60)
    machine.ok(DeleteExpiredKeyMaterial(key), caller=machine.region_speaks)
    region.trail.note_change(bytes(16), max(region.changes(), key=lambda change: change.time))
    event = event_of(*region.spool.records)
    assert (event["eventName"], event["eventType"]) == ("DeleteExpiredKeyMaterial", "AwsServiceEvent")
    assert (event["recipientAccountId"], event["resources"][0]["ARN"]) == (ACCOUNT, machine.arn(key))


@pytest.mark.parametrize("operation", GRANTED)
def test_use_of_a_keys_material_is_its_last_use(operation: str) -> None:
    region = RecordingRegion()
    request = region.usual(operation)
    region.answered(operation, request)
    last = region.context.uses.last(request["KeyId"])
    assert (last and last.operation) == (None if operation == "GetPublicKey" else operation)


def test_usage_counts_each_call_under_its_key_and_charges_the_key(tmp_path: Path) -> None:
    region, expected = RecordingRegion(), set()
    for operation in RECORDED:
        request = region.usual(operation)
        region.answered(operation, request)
        expected.add((request["KeyId"].rpartition("/")[2], operation, 1, int(operation in MULTI_REGION)))
    deliver(tmp_path, region.spool.records)
    month = Month.parse(f"{datetime.fromtimestamp(region.machine.time // SECOND, UTC):%Y-%m}")
    trail = BilledTrail([DirectorySource(tmp_path)], ACCOUNT, Heard())
    usage = count_usage(trail, month=month, now=month.end)
    assert {(one.key.key_id, one.operation, one.calls, one.refused) for one in usage.calls} == expected
    assert {one.key.key_id for one in usage.keys} == {key for key, *_, refused in expected if not refused}


@pytest.mark.parametrize("operation", GRANTED)
def test_grant_allows_the_operation_only_if_it_names_it(operation: str) -> None:
    """All others that a grant on this key can name don't."""
    region = RecordingRegion()
    request, grantee = region.usual(operation), in_memory(region, region.machine.other)
    key = region.describe(request["KeyId"])
    others = set(grants.operation_names(grants.operations_of(key.key_spec, key.key_usage))) - {operation}
    region.ask("CreateGrant", key_id=key.arn, grantee_principal=GRANTEE, operations=tuple(others))
    with pytest.raises(AccessDeniedException):
        grantee(operation, **request)
    region.ask("CreateGrant", key_id=key.arn, grantee_principal=GRANTEE, operations=(operation,))
    grantee(operation, **request)


ENCRYPTING = "Decrypt Encrypt ReEncryptFrom ReEncryptTo"
DATA_KEYS = "GenerateDataKey GenerateDataKeyWithoutPlaintext GenerateDataKeyPair GenerateDataKeyPairWithoutPlaintext"


@pytest.mark.parametrize(
    ("spec", "usage", "fitting"),
    [
        (SYMMETRIC, "ENCRYPT_DECRYPT", f"{ENCRYPTING} {DATA_KEYS}"),
        ("RSA_2048", "ENCRYPT_DECRYPT", f"{ENCRYPTING} GetPublicKey"),
        ("RSA_2048", "SIGN_VERIFY", "Sign Verify GetPublicKey"),
        (P256, "KEY_AGREEMENT", "DeriveSharedSecret GetPublicKey"),
        ("HMAC_256", "GENERATE_VERIFY_MAC", "GenerateMac VerifyMac"),
        ("ML_KEM_768", "ENCAPSULATE_DECAPSULATE", "Encapsulate Decapsulate GetPublicKey"),
    ],
)
def test_grant_names_only_what_its_key_can_do(spec: str, usage: str, fitting: str) -> None:
    region = KindsRegion()
    key, accepted = region.key(spec, usage), set()
    for operation in grants.OPERATIONS:
        try:
            region.ask("CreateGrant", key_id=key, grantee_principal=GRANTEE, operations=(operation, "DescribeKey"))
        except ValidationException:
            continue
        accepted.add(operation)
    assert accepted == {*fitting.split(), "CreateGrant", "RetireGrant", "DescribeKey"}


@pytest.mark.parametrize("operation", ["GenerateDataKeyPair", "GenerateDataKeyPairWithoutPlaintext"])
def test_grants_constraint_holds_for_data_key_pairs(operation: str) -> None:
    region = KindsRegion()
    ask, grantee = in_memory(region), in_memory(region, region.machine.other)
    key, constraints = new_key(ask), {"EncryptionContextEquals": {"app": "shop"}}
    ask("CreateGrant", KeyId=key, GranteePrincipal=GRANTEE, Operations=[operation], Constraints=constraints)
    grantee(operation, KeyId=key, KeyPairSpec=P256, EncryptionContext={"app": "shop"})
    with pytest.raises(AccessDeniedException):
        grantee(operation, KeyId=key, KeyPairSpec=P256, EncryptionContext={"app": "bank"})


def test_grant_on_a_key_pair_takes_no_constraint_on_a_context() -> None:
    """No request with such a key has one."""
    ask = in_memory(KindsRegion())
    key, constraints = fitting_key(ask, "Sign"), {"EncryptionContextSubset": {"app": "shop"}}
    with pytest.raises(ValidationException, match="constraints are not supported"):
        ask("CreateGrant", KeyId=key, GranteePrincipal=GRANTEE, Operations=["Sign"], Constraints=constraints)
