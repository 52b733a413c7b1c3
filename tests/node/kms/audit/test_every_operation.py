"""Which accounts get which audit record for every operation: allowed or denied, same-account or cross-account."""

import json
import re
from base64 import b64encode
from datetime import datetime
from typing import Any
from uuid import uuid4

import pytest

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.policies import BETWEEN_ACCOUNTS
from keycluster.cluster.schema.audit.iam_fields import RESOURCE_FIELDS, check_iam_fields
from keycluster.cluster.schema.declaration import read
from keycluster.cluster.schema.operation import Plane, Service, iam_operation
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from keycluster.trail.reading.events import Parameters, decode_event
from keycluster.trail.reading.files import TrailFile
from keycluster.trail.reading.filters import short_name
from keycluster.trail.reading.iam_resources import iam_resources
from keycluster.trail.reading.query import Query, QueryFilter
from keycluster.trail.reading.requests import describe
from keycluster.trail.reading.summaries import SummaryReader
from keycluster.trail.reading.summary_filter import SummaryFilter
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, Call, arns, audited_node
from tests.support.node.kms.audit.calls import (
    CALLS,
    CERTIFICATE_LOGIN,
    AuditScene,
    Prepared,
    certificate_request,
    web_identity_request,
)
from tests.support.trail.reading.delivered import Heard

IAM_FIELD = re.compile(r"(New)?(User|Group|Role|Policy|InstanceProfile)Name|\w+Arn|PermissionsBoundary|AccessKeyId")
DENIED = "AccessDeniedException"
WEB_IDENTITY = "sts:AssumeRoleWithWebIdentity"
OPERATOR_LOGIN = "StartOperatorSession"
"""It has no account as its caller, and no policy decides it. A token that no binding admits leaves no record."""
FAILS_ANYWAY = {
    "ReplicateKey": "UnsupportedOperationException",
    "UpdatePrimaryRegion": "UnsupportedOperationException",
    "ReadmitReplica": "ValidationException",
    "DropReplica": "NotFoundException",  # These four need a linked region: tests/runbook/test_lost_region.py.
    "iam:GetLoginProfile": "NoSuchEntityException",
    "iam:DeleteLoginProfile": "NoSuchEntityException",
    "ReleaseKeyMaterial": "NotFoundException",  # These two need an archive: tests/node/kms/upkeep/archive/.
    "StopArchive": "NotFoundException",
    "AbandonKeyStore": "ConflictException",  # It needs an erased account: tests/node/kms/test_account_erasure.py.
    "TransferLeadership": "ValidationException",  # The region has one voter.
    "ReplayRevocation": "ConflictException",  # The region wasn't restored.
    "LockOut": "ConflictException",  # These five need a lock-out: see test_operator_copies.py.
    "AcceptTheftItems": "ConflictException",
    "ContainTheft": "ConflictException",
    "ReplaceRootKey": "ConflictException",
    "RotateExposedKey": "NotFoundException",
}
SECRETS = {"SecretAccessKey", "SessionToken", "Token", "GrantToken", "KeyStorePassword", "WebIdentityToken"}
WITHOUT_COMMAND = {"TransferLeadership", "CreateBackup"}
READ_ONLY_AT_AWS = {
    "GetParametersForImport": True,
    "iam:DeleteLoginProfile": False,
}
OPERATORS_READS = {
    "NodeStatus",
    "DeliverAuditRecords",
    "ListAccessKeys",
    "DescribeAccount",
    "GetGuardrail",
    "PreviewGuardrail",
    "ListAccountDependents",
    "SignAccountStatement",
    "ListAccounts",
    "ListFormerPlaces",
    "ListGrantsMadeBy",
    "ListAuditHeads",
    "ReadBackup",
    "FindKeys",
    "DescribeCustody",
    "GetApprovalRequest",
    "ListJoinTokens",
    "DescribeRestore",
    "DescribeTime",
    "DescribeRotation",
    "ListOrganisationAccounts",
    "ListRegionLinks",
    "ListRelatedKeys",
    "ListServices",
    "ListIssuers",
    "ListOperatorBindings",
    "ListPeople",
    "DescribeTheft",
    "ListTheftItems",
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as running:
        yield running


def test_every_operation_has_a_call() -> None:
    """A new operation needs a request in tests/support/node/kms/audit/calls.py."""
    assert CALLS.keys() == OPERATIONS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATIONS)
def test_allowed_in_its_own_account(node, name: str) -> None:
    operation = OPERATIONS[name]
    caller = node.operator if operation.plane is Plane.OPERATOR else node.admin(OWNER)
    if name == "EndSession":
        caller = node.caller(node.ask(caller, "sts:GetSessionToken")["Credentials"]["AccessKeyId"])
    prepared = CALLS[name](AuditScene(node))
    call = node.call(caller if operation.is_signed else anonymous_caller(SOURCE), name, **prepared.request)
    assert call.code == FAILS_ANYWAY.get(name, ""), call.answer.error
    if operation.plane is not Plane.OPERATOR or call.records[OWNER]["readOnly"]:  # Else see test_operator_copies.py.
        assert call.records.keys() == {OWNER}
    record = call.records[OWNER]
    assert sorted(arns(record)) == sorted({*prepared.resources, *created_by(node, call)})
    check_form(name, prepared, call)
    check_iam_resources(name, prepared, call)
    if not call.code and not record["readOnly"] and name not in WITHOUT_COMMAND:
        check_journal(call)
        if operation.service is Service.IAM and name not in ("iam:CreateUser", "iam:CreateRole", "iam:CreateGroup"):
            check_unique_ids(prepared, call)
    if not call.code and operation.plane is Plane.OPERATOR and not record["readOnly"] and call.response:
        assert record["responseElements"], f"the declaration of {name} has nothing in `shown`"


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name for name, one in OPERATIONS.items() if one.clearances and name != OPERATOR_LOGIN]
)
def test_denied_in_its_own_account(node, name: str) -> None:
    """The operations without clearances need no permission."""
    if name == WEB_IDENTITY:
        prepared, caller = web_identity_request(AuditScene(node), is_trusted=False), anonymous_caller(SOURCE)
    elif name == CERTIFICATE_LOGIN:
        prepared, caller = certificate_request(AuditScene(node), is_trusted=False), anonymous_caller(SOURCE)
    elif name == "RemoveNode":  # Saves starting one.
        prepared, caller = Prepared({"NodeId": "n0"}), node.nobody(OWNER)
    else:
        prepared, caller = CALLS[name](AuditScene(node)), node.nobody(OWNER)
    call = node.call(caller, name, **prepared.request)
    assert call.code == DENIED, call.answer.error
    assert call.records.keys() == {OWNER}
    assert call.records[OWNER]["errorCode"] == "AccessDenied"
    assert sorted(arns(call.records[OWNER])) == sorted(prepared.resources)
    check_form(name, prepared, call)
    check_iam_resources(name, prepared, call)
    is_by_policy = OPERATIONS[name].plane is not Plane.OPERATOR
    assert ("denial" in call.records[OWNER]["additionalEventData"]["keycluster"]) is is_by_policy


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False], ids=["shared", "not shared"])
@pytest.mark.parametrize("name", [name for name in OPERATIONS if name != OPERATOR_LOGIN])
def test_called_by_another_account(node, name: str, is_shared: bool) -> None:
    """The guest sends the request that the owner would. The owner gets a copy exactly if it names the owner's ARNs."""
    scene = AuditScene(node, (GUEST,) if is_shared else ())
    if name == WEB_IDENTITY:
        prepared = web_identity_request(scene, is_trusted=False)  # A trusted token's holder is the owner's principal.
    elif name == CERTIFICATE_LOGIN:
        prepared = certificate_request(scene, is_trusted=False)
    else:
        prepared = Prepared({"NodeId": "n0"}) if name == "RemoveNode" else CALLS[name](scene)
    named = [arn for arn in prepared.resources if arn in prepared.request.values()]
    if name == "CreateKey":
        del prepared.request["Policy"]
    node.trail.note_omitted_copies()  # Begins a new period of the limit on copies.
    call = node.call(node.admin(GUEST), name, **prepared.request)
    own = call.records[GUEST]
    assert {account for account, _ in call.charges} == {GUEST}
    if not named:
        assert call.records.keys() == {GUEST}
        assert not any(OWNER in arn for arn in arns(own))
        return
    is_allowed = is_shared and OPERATIONS[name].action in BETWEEN_ACCOUNTS and name != WEB_IDENTITY
    assert (call.code == "") is is_allowed, call.answer.error
    assert sorted(arns(own)) == sorted(named)
    if name == "ListAliases":  # It is about the caller's own account, whatever key it names.
        assert call.records.keys() == {GUEST}
        return
    assert call.records.keys() == {GUEST, OWNER}
    copy = call.records[OWNER]
    assert copy["userIdentity"] == {"type": "AWSAccount", "accountId": GUEST, "principalId": node.admin(GUEST).identity}
    assert copy["sharedEventID"] == own["sharedEventID"] == own["eventID"] != copy["eventID"]
    for field in ("eventName", "resources", "requestParameters", "responseElements", "errorCode"):
        assert copy.get(field) == own.get(field)
    check_form(name, prepared, call)
    if is_allowed and not own["readOnly"]:
        check_journal(call)
    if not is_allowed:
        missing = named[0].rpartition("/")[0] + "/" + str(uuid4())
        request = json.loads(json.dumps(prepared.request, default=repr).replace(named[0], missing))
        request |= {field: value for field, value in prepared.request.items() if isinstance(value, bytes)}
        if "CiphertextBlob" not in request and name != CERTIFICATE_LOGIN:  # Both bind the resource.
            other = node.call(node.admin(GUEST), name, **request)
            assert other.records.keys() == {GUEST}
            assert comparable(other.records[GUEST], missing) == comparable(own, named[0])


def check_iam_resources(name: str, prepared: Prepared, call: Call) -> None:
    """LookupEvents finds an IAM call by each resource that its request names, and an IAM write has at least one."""
    operation = OPERATIONS[name]
    names = [value for field, value in prepared.request.items() if IAM_FIELD.fullmatch(field)]
    for record in (*call.records.values(), *call.from_journal.values()):
        event = decode_event(json.dumps(record).encode())
        if operation.service in (Service.IAM, Service.STS):
            assert describe(event, 0, b"").resources or operation.plane is not Plane.WRITE or call.code
            for value in names:
                wanted = QueryFilter(Query(attributes=(("ResourceName", value),)))
                assert wanted.matches_at_any_time(event), value
                assert wanted.may_match(json.dumps(record).encode()), value
                assert is_found_in_summary(record, Query(attributes=(("ResourceName", value),))), value
        assert is_found_in_summary(record, Query(operation=event.operation, key=event.key))
        for one in event.resources or ():
            for attribute in (
                ("ResourceName", one.arn),
                ("ResourceName", short_name(one.arn)),
                ("ResourceType", one.type),
            ):
                assert is_found_in_summary(record, Query(attributes=(attribute,))), attribute
        for resource in iam_resources(event):
            assert not resource.arn or is_found_in_summary(record, Query(resource=resource.arn)), resource


def is_found_in_summary(record: dict, query: Query) -> bool:
    """Whether the sections that a search reads have the record, kept or counted."""
    time, wanted = datetime.fromisoformat(record["eventTime"]), SummaryFilter(query)
    file = TrailFile(None, f"{'0' * 12}_CloudTrail_r_{time:%Y%m%dT%H%M}Z_a.json.gz", time)
    [summary] = SummaryReader(wanted.sections, Heard()).summarise(file, [json.dumps({"Records": [record]}).encode()])
    return any(wanted.rows(summary)) or bool(summary.kept)


def test_an_iam_operation_cannot_be_declared_without_its_resources() -> None:
    with pytest.raises(InvariantBroken, match="whether"):
        read(iam_operation("iam:GetThing", ""), recorded=("thing_name",), resources=())
    with pytest.raises(InvariantBroken, match="no field"):
        check_iam_fields("iam:DeleteThing", ("path",), is_write=True)
    assert RESOURCE_FIELDS.keys() <= set(Parameters.__struct_fields__)


def check_unique_ids(prepared: Prepared, call: Call) -> None:
    """A replay needs the unique id behind each name. That of a creation is in its response."""
    names = {value for field, value in prepared.request.items() if field in ("UserName", "RoleName", "GroupName")}
    for record in (call.records[OWNER], call.from_journal[OWNER]):
        recorded = record["additionalEventData"]["keycluster"].get("uniqueIds", [])
        assert names <= {one["arn"].rpartition("/")[2] for one in recorded}


def comparable(record: dict[str, Any], arn: str) -> str:
    """Returns the record without the fields that vary between calls."""
    varying = dict.fromkeys(record.keys() & {"eventID", "sharedEventID", "requestID", "eventTime"})
    chain = {"additionalEventData": sorted(record["additionalEventData"]["keycluster"])}
    return json.dumps(record | varying | chain).replace(arn, "ARN")


def created_by(node, call: Call) -> list[str]:
    if call.answer.operation == "CreateKey":
        return [call.response["KeyMetadata"]["Arn"]]
    if call.answer.operation == "iam:CreateServiceLinkedRole":
        alias = f"alias/aws/{call.answer.request.aws_service_name.partition('.')[0]}"
        return [
            call.response["Role"]["Arn"],
            node.ask(node.root(OWNER), "DescribeKey", KeyId=alias)["KeyMetadata"]["Arn"],
        ]
    return [call.response["Arn"]] if call.answer.operation == "TakeBackKey" else []


def check_form(name: str, prepared: Prepared, call: Call) -> None:
    operation = OPERATIONS[name]
    source = "keycluster" if operation.service is Service.KEYCLUSTER else f"{operation.service}.amazonaws.com"
    source = {"LookupEvents": "cloudtrail.amazonaws.com", "GetResources": "tagging.amazonaws.com"}.get(name, source)
    only_reads = READ_ONLY_AT_AWS.get(name, operation.plane in (Plane.DATA, Plane.READ) or name in OPERATORS_READS)
    secrets = list(secrets_in(prepared.request | ({} if call.code else call.response)))
    for record in (*call.records.values(), *call.from_journal.values()):
        assert (record["eventSource"], record["eventName"], record["readOnly"]) == (source, operation.title, only_reads)
        for resource in record.get("resources", ()):
            kind = "AWS::IAM::Role" if ":iam::" in resource["ARN"] else "AWS::KMS::Key"
            assert (resource["type"], resource["accountId"]) == (kind, OWNER)
        text = json.dumps(record)
        assert not [secret for secret in secrets if secret in text]


def secrets_in(fields: dict[str, Any]):
    for name, value in fields.items():
        if isinstance(value, dict):
            yield from secrets_in(value)
        elif isinstance(value, bytes) and name != "PublicKey":
            yield b64encode(value).decode()
        elif name in SECRETS:
            yield value


def check_journal(call: Call) -> None:
    """The records that another node would write are the same events, and say the same."""
    assert call.from_journal.keys() == call.records.keys()
    for account, record in call.records.items():
        other = call.from_journal[account]
        for field in ("eventID", "sharedEventID", "eventTime", "userIdentity", "sourceIPAddress"):
            assert other.get(field) == record.get(field), field
        assert sorted(arns(other)) == sorted(arns(record))
        assert (record["requestParameters"] or {}).items() <= (other["requestParameters"] or {}).items()
        if call.answer.operation in ("OfferRegionLink", "IssueJoinToken"):  # Their handlers complete the response.
            assert (other["responseElements"] or {}).items() <= record["responseElements"].items()
        else:
            assert other["responseElements"] == record["responseElements"]
