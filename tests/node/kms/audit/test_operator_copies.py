"""An operator's write is also recorded for the accounts that it concerns and, if it affects custody, for the region."""

import json
from contextlib import nullcontext
from functools import partial

import pytest

from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT, REGION_TRAIL, load_change
from keycluster.cluster.schema.operation import Plane
from keycluster.cluster.schema.operations import AUDITED_WRITES, CUSTODY_EVENTS, OPERATIONS
from keycluster.cluster.schema.region.access_keys import RecoverAccessKey
from keycluster.cluster.schema.region.operators import BindOperator
from keycluster.cluster.schema.replay.revocations import Revocation
from keycluster.cluster.state_machine.region import access_keys
from keycluster.trail.reading.events import decode_event
from keycluster.trail.reading.files import DATED
from keycluster.trail.replay.effects import RULES
from keycluster.trail.replay.steps import Incomplete, Step
from keycluster.trail.replay.writes import _is_write, _record
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import OPERATOR_KEY, new_access_key
from tests.support.node.kms.audit.audited_node import GUEST, OWNER, THIRD, arns, audited_node
from tests.support.node.kms.audit.calls import CALLS, AuditScene
from tests.support.token_issuer import AUDIENCE, URL

pytestmark = pytest.mark.slow

REGION_WIDE = {
    "AcceptTheftItems",
    "AcknowledgeFork",
    "ConfirmRestore",
    "ConfirmTime",
    "ConfirmWipe",
    "ContainTheft",
    "CreateBackup",
    "DeclareTheft",
    "DeletePublicAddress",
    "DeregisterIssuer",
    "IssueJoinToken",
    "PermitBulkChange",
    "RecordBackup",
    "RegisterIssuer",
    "SetDefaultRateLimit",
    "ReinstatePerson",
    "ReleaseKeyMaterial",
    "RemoveNode",
    "RenewAuthorities",
    "RevokeJoinToken",
    "RevokePerson",
    "RotateDomainKey",
    "SetGuardrail",
    "SetPublicAddress",
    "SetQuorum",
    "SetRecoveryKey",
    "SetVoters",
    "StopArchive",
    "SubmitApprovals",
    "TransferLeadership",
}
"""The writes that concern no particular account. Other handlers must add to `Transition.concerned`, or write a key."""
NEED_ANOTHER_REGION = {"DropReplica", "ReadmitReplica", "ReplayRevocation"}
"""The first two write a key, like PromoteReplica. For the last, see state_machine/replay/test_revocations.py."""
AFTER_AN_ERASURE = {"AbandonKeyStore"}
"""The account's trail has ended, so only the operator's has the record."""
AFTER_A_LOCK_OUT = {"LockOut", "ReplaceRootKey", "RotateExposedKey", "DisableExposedMaterial", "EnableExposedMaterial"}
NEED_A_HISTORY = AFTER_AN_ERASURE | AFTER_A_LOCK_OUT
WRITES = {name for name, one in OPERATIONS.items() if one.plane is Plane.OPERATOR and name in AUDITED_WRITES}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with audited_node(tmp_path_factory.mktemp("region")) as running:
        yield running


@pytest.fixture(scope="module")
def operator(node):
    return node.caller(node.ask(node.operator, "CreateAccessKey", Account=THIRD, Operator=True)["AccessKeyId"])


def decoded(records):
    return {account: decode_event(json.dumps(record).encode()) for account, record in records.items()}


def test_every_custody_operation_has_a_command():
    """Only `apply` asks for the region's copy."""
    assert {name for name, one in OPERATIONS.items() if one.custody} <= CUSTODY_EVENTS


@pytest.mark.parametrize("name", sorted(WRITES - REGION_WIDE - NEED_ANOTHER_REGION - NEED_A_HISTORY))
def test_the_tenant_gets_a_copy(node, operator, name):
    request = CALLS[name](AuditScene(node)).request
    call = node.call(operator, name, **request)
    tenant = call.response.get("Account") or request.get("Account") or request.get("Accounts", [OWNER])[0]
    for records in (call.records, call.from_journal):
        assert records.keys() == {THIRD, tenant} | ({REGION_TRAIL} if name in CUSTODY_EVENTS else set())
        assert records[tenant]["sharedEventID"] == records[THIRD]["sharedEventID"] == records[THIRD]["eventID"]
        assert operator.access_key_id not in json.dumps(records[tenant])
        assert [account for account, event in decoded(records).items() if _is_write(event, DATED)] == [THIRD]
    assert call.records[tenant]["eventID"] == call.from_journal[tenant]["eventID"]
    assert {account for account, _ in call.charges} == {THIRD}


def test_the_owner_sees_each_step_of_the_recovery_from_a_theft(tmp_path):
    with audited_node(tmp_path) as node:
        key, old = node.key(GUEST), node.root(GUEST).access_key_id
        CALLS["LockOut"](AuditScene(node))
        new = node.ask(node.operator, "CreateAccessKey", Account=THIRD, Operator=True)["AccessKeyId"]
        call = partial(node.call, node.caller(new))
        assert call("LockOut").records.keys() == {THIRD, OWNER}
        call("ContainTheft", Review=call("DescribeTheft").response["Theft"]["Review"])

        def permitted(change, name, **fields):
            call("PermitBulkChange", Change=change, IncludesRecentlyUsed=True)
            return call(name, **fields)

        for step in (
            call("DeactivateAccessKey", AccessKeyId=old),
            permitted("replace-roots", "ReplaceRootKey", Account=GUEST),
            rotated := call("RotateExposedKey", KeyId=key[-36:]),
            permitted("disable-material", "DisableExposedMaterial", KeyId=key[-36:]),
            permitted("enable-material", "EnableExposedMaterial", KeyId=key[-36:]),
        ):
            assert not step.code
            assert step.records.keys() == step.from_journal.keys() == {THIRD, GUEST}
            assert step.response.get("SecretAccessKey", "secret") not in json.dumps([step.records, step.from_journal])
        assert arns(rotated.records[GUEST]) == arns(rotated.from_journal[GUEST]) == [key]


def test_the_regions_copy_is_the_same_event(node, operator):
    call = node.call(operator, "IssueJoinToken", **CALLS["IssueJoinToken"](AuditScene(node)).request)
    assert call.records.keys() == {THIRD, REGION_TRAIL}
    assert call.records[REGION_TRAIL]["userIdentity"] == call.records[THIRD]["userIdentity"]
    assert call.records[REGION_TRAIL]["eventID"] == call.records[THIRD]["eventID"]


def test_a_link_reveals_no_other_tenant(node, operator):
    for call in (
        node.call(operator, "OfferRegionLink", PeerRegion="shared", Accounts=[OWNER, GUEST]),
        node.call(operator, "UpdateRegionLink", PeerRegion="shared", AddAccounts=[OWNER], RemoveAccounts=[GUEST]),
    ):
        for records in (call.records, call.from_journal):
            assert GUEST not in json.dumps(records[OWNER])
            assert OWNER not in json.dumps(records[GUEST])
            assert GUEST in json.dumps(records[GUEST]["requestParameters"])


def test_a_deregistration_names_its_bindings_only_to_the_operator(node, operator):
    binding = CALLS["UnbindOperator"](AuditScene(node)).request["Name"]
    call = node.call(operator, "DeregisterIssuer", Url=URL)
    for records in (call.records, call.from_journal):
        assert binding in records[THIRD]["responseElements"]["removedBindings"]
        assert records[OWNER]["responseElements"] is None


def test_a_key_that_was_recovered_on_a_node_is_in_its_accounts_trail(node):
    machine, new = IdentityMachine(), new_access_key("AKIARECOVERED0000000", GUEST)
    event = machine.apply(RecoverAccessKey(new), caller=machine.region_speaks).receipt.event
    node.trail.note_change(event, load_change(machine.state, event))
    records = node.take()
    assert records[GUEST]["responseElements"] == {"accessKeyId": new.access_key_id, "account": GUEST}
    assert records[GUEST]["userIdentity"]["accountId"] == REGION_ACCOUNT
    assert [account for account, one in decoded(records).items() if _is_write(one, DATED)] == [REGION_TRAIL]


@pytest.mark.parametrize("named_max", [0, 1_000])
def test_a_restore_repeats_the_deactivations_of_a_recovery(node, monkeypatch, named_max):
    monkeypatch.setattr(access_keys, "DEACTIVATED_NAMED_MAX", named_max)
    machine, new = IdentityMachine(), new_access_key("AKIARECOVERED0000000", GUEST, operator=True)
    machine.register_issuer()
    machine.ok(BindOperator("ops", URL, AUDIENCE, "groups", "platform", "daily", GUEST, 0))
    event = machine.apply(RecoverAccessKey(new, deactivates_others=True), caller=machine.region_speaks).receipt.event
    node.trail.note_change(event, load_change(machine.state, event))
    records = node.take()
    record = _record(decoded(records)[REGION_TRAIL], json.dumps(records[REGION_TRAIL]).encode(), is_signed=True)
    with nullcontext() if named_max else pytest.raises(Incomplete):
        assert RULES["RecoverAccessKey"].steps(record) == [
            Step(Revocation.UNBIND_OPERATOR, "ops"),
            Step(Revocation.DEACTIVATE_ACCESS_KEY, OPERATOR_KEY),
        ]
