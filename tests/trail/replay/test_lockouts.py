"""A replay's summary names the writes that need a decision, locked-out principals and lost key material."""

import json

import pytest

from keycluster.cli.backup.replay_report import Review
from keycluster.cli.common.output import Output
from keycluster.trail.reading.events import decode_events
from keycluster.trail.replay.plan import Status, plan_replay
from keycluster.trail.replay.writes import Moment, WriteRecord
from tests.support.trail.reading.delivered import ACCOUNT, arn, moment
from tests.support.trail.reading.plain_records import event, on_key

BACKUP, RESTORE = moment("2025-12-01T10:00"), moment("2025-12-01T12:00")
IAM = f"arn:aws:iam::{ACCOUNT}"
POLICY = {"policyArn": f"{IAM}:policy/p"}
ANN, BOB, APP, TEAM = {"userName": "ann"}, {"userName": "bob"}, {"roleName": "app"}, {"groupName": "team"}
KEY = {"keyId": arn("k")}


def document(principal=None, effect="Allow"):
    statement = {"Effect": effect, "Action": "*"} | ({"Principal": {"AWS": f"{IAM}:{principal}"}} if principal else {})
    return json.dumps({"Statement": [statement]})


def write(operation, parameters, response=None, *, time=None, **fields):
    return operation, parameters, response or {}, time, fields


def review(*writes, resource=""):
    """Plans the writes, as if a dry run had found that the backup lacks each revocation."""
    records = []
    for number, (operation, parameters, response, time, fields) in enumerate(writes):
        record = event(time or f"2025-12-01T11:{number:02}", operation, parameters, **fields)
        (decoded,) = decode_events(json.dumps({"Records": [record]}).encode())
        records.append(WriteRecord(decoded, parameters, response, Moment(0, decoded.write_time, "", 0, True), True))
    found = Review(plan_replay(records, backup_time=BACKUP, restore_time=RESTORE), BACKUP, RESTORE, [], [], [])
    for task in found.tasks(Status.TO_REPLAY):
        task.resource = resource
        if task.step.kind.startswith("Copy") or task.step.name == "new":
            task.status = Status.NOTHING_TO_REVOKE
    return found


def named(found):
    """A question mark follows each lockout that isn't certain."""
    listed = found.as_json(is_confirmed=False)["LockedOut"]
    return {f"{one['Kind']} {one['Name'] or ''}".strip() + ("" if one["Certain"] else "?") for one in listed}


DELETE_INLINE = write("iam:DeleteUserPolicy", ANN | {"policyName": "old"})
ATTACH = write("iam:AttachUserPolicy", ANN | POLICY)
NEW_INLINE = {"policyName": "new", "policyDocument": document()}
NEW_VERSION = write("iam:CreatePolicyVersion", POLICY | {"policyDocument": document(), "setAsDefault": True})
NARROWING = {"kind": "NarrowManagedPolicy", "target": POLICY["policyArn"], "value": document()}
GRANT = write("CreateGrant", KEY | {"granteePrincipal": f"{IAM}:user/ann"}, {"grantId": "new"})
NEW_ACCESS_KEY = write("iam:CreateAccessKey", ANN, {"accessKey": {"accessKeyId": "AKIANEW"}})
OLD_ACCESS_KEY = write("iam:DeleteAccessKey", ANN | {"accessKeyId": "AKIAOLD"})
CASES = {
    "inline to managed": ([ATTACH, DELETE_INLINE], {"user ann"}),
    "only revoked": ([DELETE_INLINE], set()),
    "only granted": ([ATTACH], set()),
    "another user": ([DELETE_INLINE, write("iam:AttachUserPolicy", BOB | POLICY)], set()),
    "grant revoked too": ([ATTACH, DELETE_INLINE, write("iam:DetachUserPolicy", ANN | POLICY)], set()),
    "grant in the backup": ([write(*ATTACH[:2], time="2025-12-01T09:59:30"), DELETE_INLINE], set()),
    "grant repeated": ([ATTACH, DELETE_INLINE, write(*ATTACH[:2], time="2025-12-01T12:30")], set()),
    "user deleted": ([ATTACH, DELETE_INLINE, write("iam:DeleteUser", ANN)], set()),
    "user renamed": (
        [ATTACH, write("iam:UpdateUser", ANN | {"newUserName": "bob"}, {"userId": "AIDA1"}),
         write("iam:DeleteUserPolicy", BOB | {"policyName": "old"})],
        {"user bob"},
    ),
    "user replaced": ([write("iam:DeleteUser", ANN), write("iam:CreateUser", ANN)], {"user ann"}),
    "managed to inline": (
        [write("iam:PutRolePolicy", APP | NEW_INLINE), write("iam:DetachRolePolicy", APP | POLICY)], {"role app"}
    ),
    "inline rewritten": ([write("iam:PutUserPolicy", ANN | NEW_INLINE | {"policyName": "old"})], {"user ann?"}),
    "only a deny": (
        [write("iam:PutUserPolicy", ANN | {"policyName": "old", "policyDocument": document(effect="Deny")})], set()
    ),
    "group changed": (
        [write("iam:AddUserToGroup", ANN | {"groupName": "b"}), write("iam:RemoveUserFromGroup", ANN | TEAM)],
        {"user ann"},
    ),
    "group's policy": (
        [write("iam:PutGroupPolicy", TEAM | NEW_INLINE), write("iam:DetachGroupPolicy", TEAM | POLICY)], {"group team"}
    ),
    "user to group": ([write("iam:AttachGroupPolicy", TEAM | POLICY), DELETE_INLINE], {"user ann?"}),
    "group to user": ([ATTACH, write("iam:DetachGroupPolicy", TEAM | POLICY)], {"user ann?"}),
    "new version": ([NEW_VERSION], {f"policy {POLICY['policyArn']}?"}),
    "new version replayed by an earlier restore": ([write("ReplayRevocation", NARROWING)], set()),
    "boundary removed": ([write("iam:DeleteUserPermissionsBoundary", ANN), DELETE_INLINE], {"user ann"}),
    "boundary set": (
        [write("iam:PutUserPermissionsBoundary", ANN | {"permissionsBoundary": "b"}), ATTACH], {"user ann?"}
    ),
    "key policy": ([write("PutKeyPolicy", KEY | {"policy": document("role/app")})], {"role app?"}),
    "key policy for the account": ([write("PutKeyPolicy", KEY | {"policy": document("root")})], {"account?"}),
    "forged key policy": ([write("PutKeyPolicy", KEY | {"policy": '{"Statement": [1, {"Effect": []}]}'})], set()),
    "grant replaced": ([GRANT, write("RevokeGrant", KEY | {"grantId": "old"})], {"user ann?"}),
    "grant retired": ([GRANT, write("RetireGrant", KEY | {"grantId": "new"})], set()),
    "policy to grant": ([GRANT, DELETE_INLINE], {"user ann"}),
    "grant to policy": ([ATTACH, write("RevokeGrant", KEY | {"grantId": "old"})], {"user ann?"}),
    "trust policy": (
        [write("iam:UpdateAssumeRolePolicy", APP | {"policyDocument": document("user/bob")})],
        {"user bob?", "role app?"}
    ),
    "access key": ([NEW_ACCESS_KEY, OLD_ACCESS_KEY], {"user ann"}),
    "access key only revoked": ([OLD_ACCESS_KEY, ATTACH], set()),
    "alias moved to a new key": (
        [write("CreateKey", {}, resources=on_key(arn("n"))),
         write("UpdateAlias", {"aliasName": "alias/a", "targetKeyId": "n"})],
        {"alias alias/a"},
    ),
    "alias moved to an old key": ([write("UpdateAlias", {"aliasName": "alias/a", "targetKeyId": "k"})], set()),
    "key left disabled": ([write("CancelKeyDeletion", KEY), write("EnableKey", KEY)], {"key k?"}),
    "deletion only cancelled": ([write("CancelKeyDeletion", KEY)], set()),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_lockouts(case):
    writes, expected = CASES[case]
    assert named(review(*writes)) == expected


def test_a_root_s_replaced_access_key_is_named(capsys):
    created = write("CreateAccessKey", {"account": ACCOUNT}, {"accessKeyId": "AKIANEW"})
    review(created, write("DeactivateAccessKey", {"accessKeyId": "AKIAOLD"}), resource=f"{IAM}:root").print(
        Output(json=False)
    )
    assert f"\nlocked out: the root of account {ACCOUNT}, with the access key AKIANEW: " in capsys.readouterr().out


def test_a_second_run_still_names_a_removal():
    found = review(ATTACH, DELETE_INLINE)
    for task in found.tasks(Status.TO_REPLAY):
        task.status = Status.NOTHING_TO_REVOKE
    assert named(found) == {"user ann?"}


def test_lost_key_material_is_named(capsys):
    found = review(
        write("CreateKey", {}, resources=on_key(arn("before")), time="2025-12-01T09:59:30"),
        write("CreateKey", {}, resources=on_key(arn("created"))),
        write("ImportKeyMaterial", {"keyId": "imported"}),
        write("RotateKeyOnDemand", {"keyId": "rotated"}),
        write("CreateKey", {}, resources=on_key(arn("after")), time="2025-12-01T12:30"),
    )
    lost = found.as_json(is_confirmed=False)["LostKeyMaterial"]
    assert [one["KeyId"] for one in lost] == ["created", "imported", "rotated"]
    found.print(Output(json=False))
    printed = capsys.readouterr().out
    assert "the restored state lacks the key material" in printed
    assert "the archive was behind, or its end was cut off" in printed
    review(ATTACH).print(Output(json=False))
    assert "lost:" not in capsys.readouterr().out


def rows(found, capsys, **options):
    """Returns the operations in the table, and the text below it."""
    found.print(Output(json=False), **options)
    table, _, below = capsys.readouterr().out.partition("\n\n")
    return [line.split()[3] for line in table.splitlines()[1:]], below


def test_routine_writes_are_only_counted(capsys):
    routine = [*[write("sts:AssumeRole", {})] * 30, GRANT, write("RetireGrant", KEY | {"grantId": "new"})]
    decisions = [
        write("DisableKey", KEY),
        write("CreateKey", {}, resources=on_key(arn("created"))),
        write("ImportKeyMaterial", {"keyId": "imported"}),
        write("SetAccountQuota", {}),
        write("RevokeGrant", KEY),  # Incomplete.
        write("OperationOfALaterRelease", {}),
    ]
    found = review(*routine, *decisions)
    operations, below = rows(found, capsys)
    assert operations == [one[0] for one in decisions]
    assert below.startswith("38 writes since")
    assert "not listed: sts:AssumeRole (30): not replayed\n" in below
    assert "not listed: RetireGrant (1): nothing to revoke\n" in below

    operations, below = rows(found, capsys, lists_all=True)
    assert len(operations) == len(found.as_json(is_confirmed=False)["Writes"]) == 38
    assert "not listed" not in below


def test_the_write_that_undid_a_revocation_is_listed(capsys):
    found = review(write("DisableKey", KEY), write("EnableKey", KEY), write("EnableKey", {"keyId": "other"}))
    assert rows(found, capsys)[0] == ["DisableKey", "EnableKey"]


def test_aliases_and_users_that_came_and_went_are_only_counted(capsys):
    found = review(
        write("CreateAlias", {"aliasName": "alias/job", "targetKeyId": arn("k")}),
        write("DeleteAlias", {"aliasName": "alias/job"}),
        write("iam:CreateUser", BOB, {"user": {"userId": "AIDABOB"}}),
        write("iam:PutUserPolicy", BOB | NEW_INLINE),
        write("iam:DeleteUserPolicy", BOB | {"policyName": "new"}),
        write("iam:DeleteUser", BOB),
        write("EnableKeyRotation", KEY),
    )
    for task in found.tasks(Status.TO_REPLAY):
        task.status = Status.NOTHING_TO_REVOKE
    assert rows(found, capsys)[0] == ["EnableKeyRotation"]


def test_a_write_that_is_replayed_despite_its_dry_run_is_listed(capsys):
    found = review(write("iam:AddUserToGroup", ANN | TEAM))
    assert found.writes[0].status is Status.NOTHING_TO_REVOKE
    assert rows(found, capsys)[0] == ["iam:AddUserToGroup"]


def test_a_recovery_with_too_many_keys_replays_the_named_ones_and_needs_review():
    found = review(write("RecoverAccessKey", {}, {"deactivatedCount": 2, "deactivatedAccessKeyIds": ["AKIASTOLEN"]}))
    assert [task.step.target for task in found.tasks(Status.TO_REPLAY)] == ["AKIASTOLEN"]
    assert found.writes[0].status is Status.INCOMPLETE
