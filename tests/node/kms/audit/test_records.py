"""Callers can't forge, hide or flood audit records."""

import json
import random
from typing import Any

import pytest
from msgspec.structs import fields as struct_fields
from msgspec.structs import replace

from keycluster.cluster.authorisation.resources import is_resource
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.audit import copies
from keycluster.node.kms.audit.record import LOG_IN, RequestOrigin
from keycluster.node.kms.audit.spool_capacity import SpoolCapacity
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from keycluster.node.kms.serving.registry import request_type
from keycluster.trail.reading.events import decode_event
from tests.support.identity_machine import trust_policy
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, THIRD, arns, audited_node
from tests.support.node.kms.audit.calls import CALLS, AuditScene, web_identity_request
from tests.support.policy_region import allow, policy
from tests.support.token_issuer import SUBJECT

NO_KEY = "00000000-0000-4000-8000-000000000000"
FAILED_BYTES_MAX = 8_192
TEXTS = [
    "x:key/y",
    ":key/",
    f"arn:aws:kms:us-east-1:{THIRD}:key/x y",
    f"arn:aws:kms:us-east-1:{THIRD}:key/{NO_KEY}",
    f"arn:aws:kms:us-east-1:{THIRD}:alias/",
    f"arn:aws:iam::{THIRD}:role/",
    f"arn:aws:iam::{OWNER}:role/" + 2_000 * "/",
    "arn:::::::::::::::::role/x",
    "alias/",
    '"\\\x00\x1b[2J\u2028\U0010ffff',
    2_000 * "é",
    100_000 * "x",
]
HOSTILE: dict[str, list[Any]] = {
    "dict": [{text: text} for text in TEXTS] + [{f"{number}": "" for number in range(20_000)}],
    "Tag": [[{"TagKey": "k", "TagValue": 256 * "é"}] * 400, []],
    "Constraints": [{"EncryptionContextSubset": {"a": 100_000 * "x"}}, {"SourceArn": "x:key/y"}],
    "tuple": [5_000 * ["Decrypt"], TEXTS, []],
    "bytes": [b"", b"\x01\x01" + bytes(200)],
    "bool": [True, False],
    "float": [float("nan"), float("inf"), -1e300, 1e18],
    "int": [-(2**63), 0, 2**64 - 1],
    "": TEXTS,
}
"""Hostile values, keyed by a word in the field's type. The first match is used."""


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as node:
        yield node


@pytest.fixture
def node(running):
    running.begin_trail()
    return running


def ours(event: dict[str, Any]) -> dict[str, Any]:
    return event["additionalEventData"]["keycluster"]


@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATIONS)
def test_hostile_values_give_bounded_readable_records(node, name: str) -> None:
    """Each field in turn gets three hostile values. `node.call` renders the records, and fails if it can't."""
    operation, chance = OPERATIONS[name], random.Random(name)
    valid = {"NodeId": "n0"} if name == "RemoveNode" else CALLS[name](AuditScene(node)).request
    callers = [node.nobody(OWNER)] + ([] if operation.plane is Plane.OPERATOR else [node.admin(OWNER)])
    for field in struct_fields(request_type(operation)):
        values = next(values for word, values in HOSTILE.items() if word in f"{field.type}")
        if field.name not in operation.recorded:
            values = values[-1:]
        for value in [values[0], *chance.sample(values[1:], min(2, len(values) - 1))]:
            call = node.call(chance.choice(callers), name, **valid | {field.encode_name: value})
            assert call.records.keys() == {OWNER}
            assert "An internal failure" not in call.records[OWNER].get("errorMessage", "")
            decode_event(json.dumps(call.records[OWNER]).encode())
            assert all(map(is_resource, arns(call.records[OWNER])))
            assert not call.code or call.charges[0][1] <= FAILED_BYTES_MAX


# Resources.


@pytest.mark.slow
def test_denied_uses_name_the_key_that_a_ciphertext_or_alias_stands_for(node) -> None:
    key, alias = node.key(), f"alias/{node.name()}"
    node.ask(node.root(OWNER), "CreateAlias", AliasName=alias, TargetKeyId=key)
    blob = node.ask(node.root(OWNER), "Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    for operation, request in (("Decrypt", {"CiphertextBlob": blob}), ("DescribeKey", {"KeyId": alias})):
        assert arns(node.call(node.nobody(OWNER), operation, **request).records[OWNER]) == [key]


@pytest.mark.parametrize("is_shared", [True, False])
def test_only_the_owner_learns_which_key_a_guest_was_denied_on(node, is_shared: bool) -> None:
    """The guest's record is the same as for a ciphertext or an alias without a key."""
    key, alias = node.key(OWNER, *([GUEST] if is_shared else [])), f"alias/{node.name()}"
    node.ask(node.root(OWNER), "CreateAlias", AliasName=alias, TargetKeyId=key)
    blob = node.ask(node.root(OWNER), "Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    no_blob = blob[:5] + bytes([blob[5] ^ 1]) + blob[6:]
    alias_arn = f"arn:aws:kms:us-east-1:{OWNER}:{alias}"
    for operation, field, real, unreal in (
        ("Decrypt", "CiphertextBlob", blob, no_blob),
        ("DescribeKey", "KeyId", alias_arn, alias_arn + "x"),
    ):
        found, missing = (node.call(node.nobody(GUEST), operation, **{field: value}) for value in (real, unreal))
        assert arns(found.records[OWNER]) == [key]
        assert found.records[OWNER]["sharedEventID"] == found.records[GUEST]["eventID"]
        assert missing.records.keys() == {GUEST}
        assert found.records[GUEST].keys() == missing.records[GUEST].keys()
        assert found.records[GUEST]["errorMessage"] == missing.records[GUEST]["errorMessage"]
        assert key[-36:] not in json.dumps(found.records[GUEST])


def test_re_encrypt_reaches_both_owners_and_hides_one_from_the_other(node) -> None:
    source, destination, closed = node.key(OWNER, GUEST), node.key(THIRD, GUEST), node.key(THIRD)
    blob = node.ask(node.root(OWNER), "Encrypt", KeyId=source, Plaintext=b"x")["CiphertextBlob"]
    call = node.call(node.admin(GUEST), "ReEncrypt", CiphertextBlob=blob, DestinationKeyId=destination)
    assert {account: arns(one) for account, one in call.records.items()} == {
        account: [destination, source] for account in (GUEST, OWNER, THIRD)
    }
    node.ask(node.root(THIRD), "CreateAlias", AliasName="alias/closed", TargetKeyId=closed)
    alias = f"arn:aws:kms:us-east-1:{THIRD}:alias/closed"
    call = node.call(node.admin(GUEST), "ReEncrypt", CiphertextBlob=blob, DestinationKeyId=alias)
    listed = {account: arns(one) for account, one in call.records.items()}
    assert listed == {GUEST: [source], OWNER: [source], THIRD: [source, closed]}


def test_authorised_call_that_fails_reaches_the_owner(node) -> None:
    key = node.key(OWNER, GUEST)
    blob = node.ask(node.root(OWNER), "Encrypt", KeyId=key, Plaintext=b"x")["CiphertextBlob"]
    call = node.call(node.admin(GUEST), "Decrypt", CiphertextBlob=blob, EncryptionContext={"other": "context"})
    assert call.code == "InvalidCiphertextException"
    assert arns(call.records[OWNER]) == arns(call.records[GUEST]) == [key]


def test_denied_identity_token_is_in_the_trail_of_the_role(node) -> None:
    """It doesn't count towards the owner's share: any holder of a token can name any role."""
    prepared = web_identity_request(AuditScene(node), is_trusted=False)
    call = node.call(anonymous_caller(SOURCE), "sts:AssumeRoleWithWebIdentity", **prepared.request)
    identity = call.records[OWNER]["userIdentity"]
    assert (identity["type"], identity["userName"]) == ("WebIdentityUser", SUBJECT)
    assert [account for account, _ in call.charges] == [""]
    elsewhere = prepared.request | {"RoleArn": prepared.request["RoleArn"] + "x"}
    assert node.call(anonymous_caller(SOURCE), "sts:AssumeRoleWithWebIdentity", **elsewhere).records == {}


def test_write_names_what_its_request_only_implies(node) -> None:
    key, root = node.key(), node.root(OWNER)
    grant = node.ask(root, "CreateGrant", KeyId=key, GranteePrincipal=root.principal, Operations=["Decrypt"])
    record = node.call(root, "RetireGrant", GrantToken=grant["GrantToken"]).records[OWNER]
    assert (record["requestParameters"], arns(record)) == ({"keyId": key, "grantId": grant["GrantId"]}, [key])
    record = node.call(node.admin(OWNER), "iam:CreateAccessKey").records[OWNER]
    assert record["requestParameters"] == {"userName": "admin"}


# Identity and attribution.


def test_call_that_writes_nothing_does_not_share_the_id_of_a_write(node) -> None:
    request_id = bytes(range(16))
    read = node.call(node.operator, "NodeStatus", request_id=request_id)
    write = node.call(node.operator, "CreateAccessKey", request_id=request_id, Account=THIRD)
    again = node.call(node.operator, "NodeStatus", request_id=request_id)
    assert len({call.records[OWNER]["eventID"] for call in (read, write, again)}) == 3


def test_repeated_request_id_cannot_change_who_wrote_or_when(node) -> None:
    request = {"request_id": 16 * b"r", "KeyId": node.key()}
    other_key = node.caller(node.ask(node.operator, "CreateAccessKey", Account=OWNER)["AccessKeyId"])
    first = node.call(node.root(OWNER), "DisableKey", **request).records[OWNER]
    node.ask(node.root(OWNER), "EnableKey", KeyId=request["KeyId"])
    retry = node.call(node.root(OWNER), "DisableKey", **request).records[OWNER]
    assert (retry["eventID"], ours(retry)["appliedAt"]) == (first["eventID"], ours(first)["appliedAt"])
    repeat = node.call(replace(node.root(OWNER), source="192.0.2.2"), "DisableKey", **request).records[OWNER]
    assert ours(repeat)["repeatOf"] == first["eventID"] != repeat["eventID"]
    refused = node.call(other_key, "DisableKey", **request).records[OWNER]
    assert refused["errorCode"] == "RequestAlreadyExecutedException"
    assert refused["eventID"] != first["eventID"]


def test_record_of_a_write_has_the_defaults_that_took_effect(node) -> None:
    record = node.call(node.root(OWNER), "ScheduleKeyDeletion", KeyId=node.key()).records[OWNER]
    assert record["requestParameters"]["pendingWindowInDays"] == 30
    for caller, seconds in ((node.root(OWNER), 3_600), (node.nobody(OWNER), 43_200)):
        record = node.call(caller, "sts:GetSessionToken").records[OWNER]
        assert record["requestParameters"] == {"durationSeconds": seconds}


@pytest.mark.parametrize(
    ("name", "source"),
    [("DeleteKey", "kms"), ("x:DisableKey", "kms"), ("RefusedRequests", "kms"), ("iam:ListSAMLProviders", "iam")],
)
def test_made_up_operation_does_not_pass_for_an_event(node, name: str, source: str) -> None:
    record = node.call(node.nobody(OWNER), name).records[OWNER]
    assert (record["eventName"], record["eventSource"]) == ("Unknown", f"{source}.amazonaws.com")
    assert record["requestParameters"] == {"operation": name}


def test_error_message_does_not_become_a_resource(node) -> None:
    key = node.key(THIRD)
    call = node.call(node.admin(GUEST), "sts:AssumeRole", RoleArn=key, RoleSessionName="session")
    assert call.answer.error.message.startswith(key)
    assert (call.records.keys(), arns(call.records[GUEST])) == ({GUEST}, [])


def test_role_path_does_not_pass_for_a_service(node) -> None:
    role = {"RoleName": node.name(), "AssumeRolePolicyDocument": trust_policy({"AWS": OWNER})}
    arn = node.ask(node.root(OWNER), "iam:CreateRole", **role, Path="/x/aws-service-role/s3.amazonaws.com/")["Role"][
        "Arn"
    ]
    session = node.ask(node.admin(OWNER), "sts:AssumeRole", RoleArn=arn, RoleSessionName="session")["Credentials"]
    caller = node.caller(session["AccessKeyId"])
    identity = node.call(caller, "ListKeys").records[OWNER]["userIdentity"]
    assert (identity["type"], identity.get("invokedBy")) == ("AssumedRole", None)
    node.ask(node.root(OWNER), "iam:DeleteRole", RoleName=role["RoleName"])


def test_refused_credentials_keep_the_name_of_their_call(node) -> None:
    record = node.call(replace(node.admin(OWNER), access_key_id="AKIAGONE"), "iam:ListUsers").records[OWNER]
    assert (record["eventName"], record["eventSource"]) == ("ListUsers", "iam.amazonaws.com")
    assert record["errorCode"] == "UnrecognizedClientException"


def test_grant_tokens_are_never_quoted(node) -> None:
    key, root = node.key(), node.root(OWNER)
    token = node.ask(root, "CreateGrant", KeyId=key, GranteePrincipal=root.principal, Operations=["Decrypt"])[
        "GrantToken"
    ]
    for operation, request in (
        ("DescribeKey", {"KeyId": key, "GrantTokens": 11 * [token + "x"]}),
        ("DescribeKey", {"KeyId": key, "GrantTokens": [token + "x", ""]}),
        ("RetireGrant", {"GrantToken": 100 * token}),
        ("RevokeGrant", {"KeyId": key, "GrantId": token}),
        ("DisableKey", {"KeyId": token}),
    ):
        call = node.call(root, operation, **request)
        assert token not in call.answer.error.message + json.dumps(call.records)


# Limits.


def test_failed_call_is_cut_and_says_so(node) -> None:
    context = {"purpose": "test", "a": 250_000 * "x"}
    call = node.call(node.nobody(OWNER), "Encrypt", KeyId="alias/none", Plaintext=b"x", EncryptionContext=context)
    record = call.records[OWNER]
    assert ours(record)["truncated"] == ["requestParameters.encryptionContext"]
    assert record["requestParameters"]["encryptionContext"]["purpose"] == "test"
    assert call.charges[0][1] < 1_024


def test_successful_calls_are_whole(node) -> None:
    key, context = node.key(), {"a": 8_000 * "x"}
    record = node.call(node.root(OWNER), "Encrypt", KeyId=key, Plaintext=b"x", EncryptionContext=context).records[OWNER]
    assert record["requestParameters"]["encryptionContext"] == context
    document = policy(*300 * [allow("kms:*", OWNER)])
    call = node.call(node.root(OWNER), "PutKeyPolicy", KeyId=key, Policy=document)
    for written in (call.records[OWNER], call.from_journal[OWNER]):
        assert (written["requestParameters"]["policy"], ours(written).get("truncated")) == (document, None)


def test_stranger_cannot_flood_the_trail_of_an_owner(node, monkeypatch) -> None:
    """Beyond the limit the owner gets a count. The stranger's own records go on."""
    monkeypatch.setattr(copies, "COPIES_MAX", 5)
    key = node.key()
    request = {"KeyId": key, "Plaintext": b"x"}
    calls = [node.call(node.admin(GUEST), "Encrypt", **request).records.keys() for _ in range(8)]
    assert calls == 5 * [{GUEST, OWNER}] + 3 * [{GUEST}]
    assert OWNER in node.call(node.admin(THIRD), "Encrypt", **request).records
    node.run(node.gate.small.record)
    assert [account for account, _ in node.spool.charges] == [GUEST]
    counted = node.take()[OWNER]
    assert (counted["eventName"], counted["additionalEventData"]["count"], arns(counted)) == (
        "RefusedRequests",
        3,
        [key],
    )
    assert (counted["userIdentity"]["accountId"], counted["errorCode"]) == (GUEST, "AccessDenied")
    assert OWNER in node.call(node.admin(GUEST), "Encrypt", **request).records


def test_account_beyond_its_share_and_allowance_adds_only_counts(node, monkeypatch) -> None:
    caller, other, room = node.nobody(GUEST), node.nobody(OWNER), SpoolCapacity(4_000)
    room.take("segment", GUEST, 3_001)
    monkeypatch.setattr(node.server.dispatch._allowance, "take", lambda *_: False)
    monkeypatch.setattr(node.server.dispatch, "_room", room)
    node.begin_trail(room)
    for operation in ("ListKeys", "CreateKey", "GenerateRandom", "NodeStatus", "MadeUp"):
        call = node.call(caller, operation)
        assert (bool(call.code), call.records) == (True, {})
    node.run(node.gate.record, LOG_IN, caller, RequestOrigin(SOURCE))
    assert node.spool.records == []
    assert node.call(other, "ListKeys").records.keys() == {OWNER}
    node.run(node.gate.small.record)
    assert sum(record.count for record in node.spool.records if record.account == GUEST) == 6
