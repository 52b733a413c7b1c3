"""The scope `audit` reads every account, and each account's trail shows that. Writes also leave a line in the log."""

import json

import pytest
import structlog

from keycluster.cluster.authorisation.scopes import AUDITED_READS
from keycluster.cluster.schema.operation import Scope
from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.node.kms.audit.lookup_messages import UNREADABLE_TEXT
from keycluster.node.kms.audit.write_log import WRITE_EVENT
from keycluster.node.kms.serving.handlers.keys import grant_origins
from keycluster.reports.leaked_grants import revoke_grants
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, THIRD, arns, audited_node
from tests.support.node.kms.audit.calls import CALLS, AuditScene
from tests.support.policy_region import allow, policy

pytestmark = pytest.mark.slow
DENIED = "AccessDeniedException"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("auditor")) as running:
        yield running


def scoped(node, scope, account=THIRD):
    most = {"AccountsMax": 1} if scope == "accounts" else {}
    return node.caller(
        node.ask(node.operator, "CreateScopedAccessKey", Account=account, Scope=scope, **most)["AccessKeyId"]
    )


def test_every_audited_operation_only_reads():
    verbs = ("Describe", "Get", "List", "Search", "Simulate", "Preview", "Check", "Lookup", "VerifyTrail")
    assert all(OPERATIONS[name].title.startswith(verbs) for name in AUDITED_READS)
    assert not {"GetPublicKey", "GetParametersForImport", "sts:GetSessionToken"} & AUDITED_READS


def test_the_audit_key_is_denied_all_but_reads_and_the_others_its_reads(node):
    auditor = scoped(node, "audit")
    others = [node.root(GUEST), *(scoped(node, scope) for scope in ("read", "backup", "daily", "accounts"))]
    for name in OPERATIONS:
        if name not in AUDITED_READS:
            assert node.call(auditor, f"{OWNER}/{name}").code == DENIED, name
            assert node.call(node.operator, f"{OWNER}/{name}").code == DENIED, name
            continue
        request = CALLS[name](AuditScene(node)).request
        assert [node.call(other, f"{OWNER}/{name}", **request).code for other in others] == [DENIED] * 5, name
        own, audited = node.call(node.root(OWNER), name, **request), node.call(auditor, f"{OWNER}/{name}", **request)
        assert audited.code == own.code, name
        if not audited.code:
            assert audited.records.keys() == {OWNER, THIRD}, name
            copy = audited.records[OWNER]
            assert (copy["eventName"], copy["userIdentity"]["accountId"]) == (OPERATIONS[name].title, THIRD)


def test_each_operation_of_the_scope_is_in_the_owners_trail_or_only_monitors_the_region(node):
    """The test above covers the reads in an account. Monitoring shows no account's policies, grants or trail."""
    scope = {name for name, one in OPERATIONS.items() if Scope.AUDIT in one.scopes}
    monitoring = {name for name, one in OPERATIONS.items() if Scope.READ in one.scopes}
    auditor, maker = scoped(node, "audit"), node.root(OWNER)
    node.ask(
        maker, "CreateGrant", KeyId=node.key(), GranteePrincipal=node.root(GUEST).principal, Operations=["Decrypt"]
    )
    requests = {"ListAccountDependents": {"Account": OWNER}, "ListGrantsMadeBy": {"AccessKeyId": maker.access_key_id}}
    assert scope - AUDITED_READS - monitoring == requests.keys()
    for name, request in requests.items():
        records = node.call(auditor, name, **request).records
        assert records.keys() == {OWNER, THIRD}, name
        copy = records[OWNER]
        assert (copy["eventName"], copy["userIdentity"]["accountId"], copy["requestParameters"]) == (name, THIRD, None)
        assert copy["sharedEventID"] == records[THIRD]["sharedEventID"]
    assert node.call(auditor, "ListGrantsMadeBy", AccessKeyId="AKIA" * 5).records.keys() == {THIRD}


def test_no_policy_guardrail_or_suspension_hides_a_key(node):
    account = node.ask(node.operator, "CreateAccount", Name="hidden")
    root, auditor, prefix = node.caller(account["AccessKeyId"]), scoped(node, "audit"), account["Account"]
    locked = policy(allow("kms:Encrypt", prefix))
    key = node.ask(root, "CreateKey", Policy=locked, BypassPolicyLockoutSafetyCheck=True)["KeyMetadata"]["Arn"]
    node.ask(node.operator, "SuspendAccount", Account=prefix)
    node.ask(node.operator, "SetGuardrail", Policy=policy(allow("*") | {"Effect": "Deny"}))
    try:
        for caller in (auditor, node.operator):
            assert node.ask(caller, f"{prefix}/GetKeyPolicy", KeyId=key)["Policy"] == locked
            assert len(node.ask(caller, f"{prefix}/SearchKeys", KeyState="Enabled")["Keys"]) == 1
    finally:
        node.ask(node.operator, "SetGuardrail", Policy="")
    assert node.call(auditor, "999999999999/ListKeys").code == "NotFoundException"


def test_an_operators_audit_leaves_no_permission_behind(node):
    key = node.ask(node.root(GUEST), "CreateKey", Policy=policy(allow("kms:*", GUEST), allow("kms:Sign", OWNER)))
    node.ask(node.operator, f"{GUEST}/DescribeKey", KeyId=key["KeyMetadata"]["Arn"])
    assert node.call(node.operator, "DescribeKey", KeyId=key["KeyMetadata"]["Arn"]).code == DENIED


def test_an_accounts_copy_does_not_show_whom_the_auditor_looks_for(node):
    auditor = scoped(node, "audit")
    records = node.call(auditor, f"{OWNER}/LookupEvents", Principal=f"arn:aws:iam::{GUEST}:role/payroll").records
    assert GUEST in records[THIRD]["requestParameters"]["principal"]
    assert GUEST not in json.dumps(records[OWNER])
    key = node.key()
    assert arns(node.call(auditor, f"{OWNER}/DescribeKey", KeyId=key).records[OWNER]) == [key]


@pytest.mark.parametrize(
    ("text", "recorded", "counted"), [("Rate exceeded", [], [THIRD]), (UNREADABLE_TEXT, [THIRD], [])]
)
def test_an_auditors_throttled_read_costs_the_account_nothing(node, monkeypatch, text, recorded, counted):
    async def throttle(*_arguments):
        raise ThrottlingException(text)

    auditor, accounts = scoped(node, "audit"), []
    monkeypatch.setattr(type(node.server.dispatch), "_work", throttle)
    monkeypatch.setattr(node.gate.small, "count", lambda account, *_: accounts.append(account))
    assert (list(node.call(auditor, f"{OWNER}/LookupEvents").records), accounts) == (recorded, counted)


def test_a_leaked_keys_grants_are_found_and_revoked_with_those_made_through_them(node):
    scene, daily = AuditScene(node), scoped(node, "daily")
    user = scene.user()
    scene.ask("iam:PutUserPolicy", **user, PolicyName="p", PolicyDocument=policy(allow("sts:AssumeRole")))
    leaked = scene.ask("iam:CreateAccessKey", **user)["AccessKey"]["AccessKeyId"]
    role, arn = scene.role()
    scene.ask("iam:PutRolePolicy", **role, PolicyName="p", PolicyDocument=policy(allow("kms:*")))
    session = node.ask(node.caller(leaked), "sts:AssumeRole", RoleArn=arn, RoleSessionName="thief")["Credentials"]
    key = scene.ask("CreateKey")["KeyMetadata"]

    def grant(caller, grantee):
        fields = {"GranteePrincipal": f"arn:aws:iam::{grantee}:root", "Operations": ["Decrypt", "CreateGrant"]}
        return node.ask(caller, "CreateGrant", KeyId=key["Arn"], **fields)["GrantId"]

    parent = grant(node.caller(session["AccessKeyId"]), GUEST)
    derived, honest = grant(node.root(GUEST), THIRD), grant(scene.root, OWNER)
    scene.ask("RevokeGrant", KeyId=key["Arn"], GrantId=parent)
    for source in (leaked, session["AccessKeyId"]):
        found = node.ask(daily, "ListGrantsMadeBy", AccessKeyId=source)
        assert ([one["GrantId"] for one in found["Grants"]], found["Unknown"]) == ([derived], 0)
        assert "GranteePrincipal" not in found["Grants"][0]
    (unaudited,) = node.ask(scoped(node, "audit"), "ListGrantsMadeBy", AccessKeyId=leaked)["Grants"]
    assert "GranteePrincipal" not in unaudited
    revoked = node.call(daily, "RevokeGrantsMadeBy", AccessKeyId=leaked, KeyId=key["KeyId"], GrantIds=[derived, honest])
    assert revoked.records[OWNER]["responseElements"] == {"grantIds": [derived]}
    assert [one["GrantId"] for one in scene.ask("ListGrants", KeyId=key["Arn"])["Grants"]] == [honest]


class RacedClient:
    """An operator's client. `race` runs after each of its calls."""

    def __init__(self, node, race):
        self._node, self._race = node, race

    def _call(self, name, **fields):
        response = self._node.call(self._node.operator, name, **fields).answer.response
        self._race()
        return response

    async def list_grants_made_by(self, access_key_id, marker=None):
        return self._call("ListGrantsMadeBy", AccessKeyId=access_key_id, Marker=marker)

    async def revoke_grants_made_by(self, **fields):
        return self._call("RevokeGrantsMadeBy", **{name.title().replace("_", ""): one for name, one in fields.items()})

    async def paginate(self, operation, **fields):
        yield (page := await operation(**fields))
        while page.next_marker is not None:
            yield (page := await operation(**fields, marker=page.next_marker))


def test_a_grantee_cannot_outrun_the_revocation_by_renewing_its_grant(node, monkeypatch):
    monkeypatch.setattr(grant_origins, "SCAN_ROWS", 1)
    monkeypatch.setattr(grant_origins, "PAGE_SLICES", 1)
    key, guest = node.key(), node.root(GUEST)
    leaked = node.caller(node.ask(node.operator, "CreateAccessKey", Account=OWNER)["AccessKeyId"])
    fields = {"KeyId": key, "GranteePrincipal": guest.principal, "Operations": ["CreateGrant", "RetireGrant"]}
    honest = {**fields, "GranteePrincipal": node.root(THIRD).principal}
    kept = {node.ask(node.root(OWNER), "CreateGrant", **honest)["GrantId"] for _ in range(3)}
    held = [node.ask(leaked, "CreateGrant", **fields)["GrantId"]]

    def renew():
        assert len(held) < 300, "the revocation doesn't end"
        if not (call := node.call(guest, "CreateGrant", **fields)).code:
            node.ask(guest, "RetireGrant", KeyId=key, GrantId=held[-1])
            held.append(call.response["GrantId"])

    with pytest.raises(StopIteration):  # The node's calls block, and must not come from an event loop.
        revoke_grants(RacedClient(node, renew), leaked.access_key_id, lambda _text: None).send(None)
    assert {one["GrantId"] for one in node.ask(node.root(OWNER), "ListGrants", KeyId=key)["Grants"]} == kept
    node.ask(leaked, "CreateGrant", **fields)  # If the access key stays in use, its later grants work as usual.
    assert not node.call(guest, "CreateGrant", **fields).code


def test_a_re_encrypt_record_names_both_materials(node):
    call = node.call(node.root(OWNER), "ReEncrypt", **CALLS["ReEncrypt"](AuditScene(node)).request)
    shown = call.records[OWNER]["additionalEventData"]
    assert shown["sourceKeyMaterialId"] == call.response["SourceKeyMaterialId"]
    assert shown["destinationKeyMaterialId"] == call.response["DestinationKeyMaterialId"]


def test_a_write_is_logged_with_its_event_id_and_without_its_parameters(node):
    key = node.key()
    with structlog.testing.capture_logs() as lines:
        call = node.call(node.root(OWNER), "UpdateKeyDescription", KeyId=key, Description="confidential")
        node.key()
    line, from_journal = (one for one in lines if one["event"] == WRITE_EVENT)
    assert line == from_journal
    assert (line["account"], line["caller"], line["resource"]) == (OWNER, f"arn:aws:iam::{OWNER}:root", key)
    assert line["event_id"] == call.records[OWNER]["eventID"]
    assert "confidential" not in json.dumps(line)


def test_the_line_of_a_creation_names_the_new_resource(node):
    with structlog.testing.capture_logs() as lines:
        user = node.ask(node.root(OWNER), "iam:CreateUser", UserName="logged")["User"]["Arn"]
        access_key_id = scoped(node, "read").access_key_id
    assert {one["resource"] for one in lines if one["event"] == WRITE_EVENT} == {user, access_key_id}


def test_the_line_of_a_new_provider_names_it(node):
    request = CALLS["iam:CreateOpenIDConnectProvider"](AuditScene(node)).request
    with structlog.testing.capture_logs() as lines:
        arn = node.ask(node.root(OWNER), "iam:CreateOpenIDConnectProvider", **request)["OpenIDConnectProviderArn"]
    assert {one["resource"] for one in lines if one["event"] == WRITE_EVENT} == {arn}
