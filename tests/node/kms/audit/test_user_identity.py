"""`userIdentity` has the fields that CloudTrail gives each kind of caller."""

import json
from typing import Any

import msgspec
import pytest

from keycluster.cluster.schema.commands import Caller, web_identity_caller
from keycluster.cluster.schema.iam.credentials import WebIdentity
from keycluster.cluster.types import SECOND, AccountId, ClusterTime
from keycluster.cluster.wire.operations import EncryptResponse
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.cloudtrail import FIRST_LINK, CloudTrailWriter, render
from keycluster.node.kms.audit.record import AuditRecord, RecordedCaller, RequestOrigin, RoleSession
from keycluster.node.kms.audit.recorder import AuditRecorder
from tests.support.trail.reading.delivered import ACCESS_KEY, ACCOUNT, OTHER, arn, record

BEGUN = ClusterTime(1_766_203_413 * SECOND)
WRITER = CloudTrailWriter("us-east-1", "n1", "a")
ISSUER = "oidc.example.com:8443/id/EXAMPLE"
ROLE = f"arn:aws:iam::{ACCOUNT}:role/team/app"
OF_SESSION = {
    "type": "AssumedRole",
    "principalId": "AROAEXAMPLE:s1",
    "arn": f"arn:aws:sts::{ACCOUNT}:assumed-role/app/s1",
    "accountId": ACCOUNT,
    "accessKeyId": ACCESS_KEY,
    "sessionContext": {
        "sessionIssuer": {
            "type": "Role",
            "principalId": "AROAEXAMPLE",
            "arn": ROLE,
            "accountId": ACCOUNT,
            "userName": "app",
        },
        "attributes": {"creationDate": "2025-12-20T04:03:33Z", "mfaAuthenticated": "false"},
    },
}
OF_POD = json.loads(json.dumps(OF_SESSION))
OF_POD["sessionContext"]["webIdFederationData"] = {
    "federatedProvider": f"arn:aws:iam::{ACCOUNT}:oidc-provider/{ISSUER}",
    "attributes": {},
}

KINDS: dict[str, tuple[RecordedCaller | None, dict[str, Any]]] = {
    "root": (
        None,
        {
            "type": "Root",
            "principalId": ACCOUNT,
            "arn": f"arn:aws:iam::{ACCOUNT}:root",
            "accountId": ACCOUNT,
            "accessKeyId": ACCESS_KEY,
        },
    ),
    "user": (
        RecordedCaller(f"arn:aws:iam::{ACCOUNT}:user/ops/alice", "AIDAEXAMPLE"),
        {
            "type": "IAMUser",
            "principalId": "AIDAEXAMPLE",
            "arn": f"arn:aws:iam::{ACCOUNT}:user/ops/alice",
            "accountId": ACCOUNT,
            "accessKeyId": ACCESS_KEY,
            "userName": "alice",
        },
    ),
    "session": (RecordedCaller(OF_SESSION["arn"], "AROAEXAMPLE", RoleSession(ROLE, BEGUN)), OF_SESSION),
    "session by a token": (
        RecordedCaller(OF_SESSION["arn"], "AROAEXAMPLE", RoleSession(ROLE, BEGUN, f"https://{ISSUER}")),
        OF_POD,
    ),
}


def rendered(made: AuditRecord) -> dict[str, Any]:
    event: dict[str, Any] = json.loads(render(made, WRITER, FIRST_LINK))
    return event


@pytest.mark.parametrize("kind", KINDS)
def test_caller_is_recorded_as_cloudtrail_does(kind: str) -> None:
    caller, expected = KINDS[kind]
    assert rendered(record(1, "2026-12-20T04:00", caller=caller))["userIdentity"] == expected


def test_token_s_owner_is_recorded_by_issuer_audience_and_subject() -> None:
    """Each of them may contain colons."""
    subject, audience = "system:serviceaccount:shop:app", "https://kubernetes.default.svc"
    shown = WebIdentity(f"https://{ISSUER}", (("aud", (audience,)), ("sub", (subject,))))
    caller = web_identity_caller(AccountId(ACCOUNT), shown, "192.0.2.1")
    made = record(1, "2026-12-20T04:00", access_key_id="", caller=RecordedCaller(caller.principal, caller.identity))
    provider = f"arn:aws:iam::{ACCOUNT}:oidc-provider/{ISSUER}"
    assert rendered(made)["userIdentity"] == {
        "type": "WebIdentityUser",
        "principalId": f"{provider}:{audience}:{subject}",
        "userName": subject,
        "identityProvider": provider,
    }


class Spool:
    """A fake spool that keeps its records in memory."""

    def __init__(self) -> None:
        self.records: dict[str, AuditRecord] = {}

    def put(self, account: str, content: bytes) -> None:
        record = msgspec.msgpack.decode(content, type=AuditRecord)
        self.records[record.account] = record


def test_use_of_a_shared_key_is_on_record_in_both_accounts() -> None:
    """The key's account sees who it was, and not their access key. One id joins the two events."""
    spool = Spool()
    trail = AuditRecorder(spool, cluster_time=lambda: BEGUN)  # type: ignore[arg-type]
    caller = Caller(
        AccountId(OTHER), f"arn:aws:iam::{OTHER}:user/carol", "AKIACAROL", 1, "192.0.2.1", identity="AIDACAROL"
    )
    key = arn("12345678-12ab-34cd-56ef-1234567890ab")
    response = EncryptResponse(ciphertext_blob=bytes(100), key_id=key, encryption_algorithm="SYMMETRIC_DEFAULT")
    trail.note(CallResult(1, "Encrypt", caller, response, None), caller, RequestOrigin("192.0.2.1"), "")
    of_caller, of_owner = (rendered(spool.records[account]) for account in (OTHER, ACCOUNT))
    assert of_caller["userIdentity"]["userName"] == "carol"
    assert of_owner["userIdentity"] == {"type": "AWSAccount", "principalId": "AIDACAROL", "accountId": OTHER}
    assert of_owner["sharedEventID"] == of_caller["sharedEventID"]
    assert of_owner["eventID"] != of_caller["eventID"]
    assert of_owner["recipientAccountId"] == ACCOUNT
    assert (
        of_owner["resources"] == of_caller["resources"] == [{"accountId": ACCOUNT, "type": "AWS::KMS::Key", "ARN": key}]
    )
    assert "AKIACAROL" not in json.dumps(of_owner)
