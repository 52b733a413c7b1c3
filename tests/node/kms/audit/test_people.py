"""The audit trail names the person behind an operator's session, and its searches find them (rule O5)."""

import json
from contextlib import contextmanager

import pytest

from keycluster.cli.main import main
from keycluster.cluster.schema.audit.journal import REGION_TRAIL
from keycluster.cluster.schema.iam.people import person_id
from keycluster.node.kms.serving.api.unsigned import anonymous_caller
from keycluster.trail.reading.sources import DirectorySource
from tests.support.identity_machine import web_trust_policy
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, SOURCE, audited_node
from tests.support.node.kms.audit.calls import ISSUER, AuditScene
from tests.support.officers import quorum_fields, signature_fields
from tests.support.token_issuer import AUDIENCE, URL
from tests.support.trail.lookup.searches import all_pages, both_ways
from tests.support.trail.reading.plain_records import add_regions_trail, write_files

pytestmark = pytest.mark.slow

NAME, SUBJECT = "ann@example.net", "00u1ann"
PERSON = person_id(URL, SUBJECT)
ARN = f"arn:aws:sts::{OWNER}:operator/{PERSON}/{NAME}"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as node:
        AuditScene(node).token()
        node.root(GUEST)
        terms = {"Issuer": URL, "Audience": AUDIENCE, "ClaimName": "groups", "ClaimValue": "platform"}
        for scope in ("custody", "audit"):
            node.ask(node.operator, "BindOperator", Name=scope, Scope=scope, **terms)
        yield node


def token(node, subject=SUBJECT, name=NAME):
    now = node.server.context.consensus.cluster_time()
    return ISSUER.token(ISSUER.claims(now, sub=subject, email=name, groups=["platform"]))


def sign_on(node, scope="custody", **who):
    """Returns the call, and its session."""
    call = node.call(anonymous_caller(SOURCE), "StartOperatorSession", WebIdentityToken=token(node, **who), Scope=scope)
    return call, node.caller(call.response["AccessKeyId"])


def approved(node, caller, operation, names, **fields):
    named = {"ApprovalRequestId": node.call(caller, operation, **fields).answer.error.approval_request_id}
    request = node.ask(caller, "GetApprovalRequest", **named)["Request"]
    node.ask(caller, "SubmitApprovals", **named, Signatures=signature_fields(request, names))
    return node.call(caller, operation, **fields)


@contextmanager
def quorum(node):
    assert not approved(node, node.operator, "SetQuorum", "abc", **quorum_fields()).code
    try:
        yield
    finally:
        assert not approved(node, node.operator, "SetQuorum", "ab", Threshold=0).code


def test_a_logins_record_has_its_binding_scope_person_and_access_key_id(node):
    call, session = sign_on(node)
    for record in (call.records[OWNER], call.from_journal[OWNER]):
        shown = {"binding": "custody", "scope": "custody", "person": PERSON, "name": NAME}
        assert record["responseElements"].items() >= (shown | {"accessKeyId": session.access_key_id}).items()
        assert (record["userIdentity"]["type"], record["userIdentity"]["userName"]) == ("WebIdentityUser", SUBJECT)
        assert call.response["SecretAccessKey"] not in json.dumps(record)


def test_a_write_names_its_person_and_approvers_to_all_but_the_tenant(node):
    with quorum(node):
        call = approved(node, sign_on(node)[1], "CreateAccessKey", "ac", Account=GUEST, Claim=bytes(32))
    for records in (call.records, call.from_journal):
        for trail in (OWNER, REGION_TRAIL):
            named = {"type": "FederatedUser", "userName": NAME, "principalId": PERSON, "arn": ARN}
            assert records[trail]["userIdentity"].items() >= named.items()
            assert records[trail]["userIdentity"] == call.records[OWNER]["userIdentity"]
            assert records[trail]["additionalEventData"]["keycluster"]["approvedBy"] == ["a", "c"]
        check_tenants_copy(records[GUEST])


def test_an_auditors_read_names_its_person_to_all_but_the_tenant(node):
    records = node.call(sign_on(node, "audit")[1], f"{GUEST}/ListKeys").records
    assert records[OWNER]["userIdentity"]["arn"] == ARN
    assert records[OWNER]["responseElements"] == {"auditedAccount": GUEST}
    check_tenants_copy(records[GUEST])


def test_the_owner_of_a_key_does_not_learn_which_person_was_denied(node):
    call = node.call(sign_on(node)[1], "DescribeKey", KeyId=node.key(GUEST, OWNER))
    assert call.code == "AccessDeniedException"
    assert call.records[OWNER]["userIdentity"]["arn"] == ARN
    assert PERSON not in json.dumps(call.records.get(GUEST))


def check_tenants_copy(record):
    assert record["userIdentity"] == {"type": "AWSAccount", "accountId": OWNER, "principalId": OWNER}
    assert not [word for word in (NAME, SUBJECT, PERSON, "approvedBy") if word in json.dumps(record)]


def test_a_suspension_of_the_bindings_account_keeps_nobody_from_signing_on_or_off(node):
    node.ask(node.operator, "SuspendAccount", Account=OWNER)
    try:
        _, session = sign_on(node)
        node.ask(session, "ListPeople")
        assert node.call(session, "EndSession").records[OWNER]["userIdentity"]["arn"] == ARN
        assert node.call(session, "ListPeople").code == "UnrecognizedClientException"
    finally:
        node.ask(node.operator, "ResumeAccounts", Accounts=[OWNER])


@pytest.fixture(scope="module")
def trail(node, tmp_path_factory):
    """Ann signs on, reads, writes and assumes a role. One person has her name, and another her id as their name."""
    folder, (login, ann) = tmp_path_factory.mktemp("trail"), sign_on(node)
    role = {"RoleArn": AuditScene(node).role(web_trust_policy(SUBJECT))[1], "RoleSessionName": "job"}
    assumed = node.call(anonymous_caller(SOURCE), "sts:AssumeRoleWithWebIdentity", **role, WebIdentityToken=token(node))
    calls = [
        login,
        node.call(ann, "ListPeople"),
        node.call(ann, "SetAccountQuota", Account=OWNER, KeysMax=500),
        assumed,
        node.call(node.caller(assumed.response["Credentials"]["AccessKeyId"]), "ListKeys"),
        node.call(sign_on(node, subject="namesake")[1], "ListIssuers"),
        node.call(sign_on(node, subject="impostor", name=PERSON)[1], "ListServices"),
    ]
    write_files(folder, *(call.records[OWNER] for call in calls))
    add_regions_trail(folder)
    return folder, ann


AS_OPERATOR = {"ListPeople", "SetAccountQuota"}
EVERYWHERE = {*AS_OPERATOR, "StartOperatorSession", "AssumeRoleWithWebIdentity", "ListKeys"}


@pytest.mark.parametrize(
    ("caller", "expected"),
    [
        (NAME, {*AS_OPERATOR, "ListIssuers"}),
        (f"operator/{NAME}", {*AS_OPERATOR, "ListIssuers"}),
        (ARN, AS_OPERATOR),
        (None, AS_OPERATOR),
        (PERSON, EVERYWHERE),
        (f"operator/{PERSON}", EVERYWHERE),
        (f"web-identity/{SUBJECT}", EVERYWHERE),
        (f"user/{NAME}", set()),
    ],
)
def test_a_search_finds_a_person(trail, capsys, caller, expected):
    folder, ann = trail
    caller = caller or ann.access_key_id
    for way in both_ways(folder):
        pages = all_pages(DirectorySource(folder), own=OWNER, **way, principal=caller)
        assert {event.event_name for page in pages for event in page.events} == expected
    main(["audit", "query", str(folder), f"--caller={caller}", "--json"])
    lines = capsys.readouterr().out.splitlines()  # The running node may log there at any time.
    assert {json.loads(line)["eventName"] for line in lines if line.startswith("{")} == expected


def test_a_search_shows_the_persons_name(trail, capsys):
    folder, _ = trail
    assert main(["audit", "query", str(folder), "--operation=ListPeople"]) == 0
    assert f" operator/{NAME} " in capsys.readouterr().out
    pages = all_pages(DirectorySource(folder), own=OWNER, operation="ListPeople")
    assert [(one.username, one.principal) for page in pages for one in page.events] == [(NAME, ARN)]
