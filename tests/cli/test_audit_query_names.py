"""`keycluster audit query` takes the names that other commands take, and no record hides another."""

import json
from pathlib import Path

import pytest

from keycluster.cli.main import main
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, arn
from tests.support.trail.reading.plain_records import add_regions_trail, event, on_key, write_files

KEY = "1234abcd-12ab-34cd-56ef-1234567890ab"
ALICE_KEY, SESSION, CHAINED, UNRELATED = "AKIA" + "A" * 16, "ASIA" + "B" * 16, "ASIA" + "C" * 16, "ASIA" + "D" * 16
ALICE = {
    "type": "IAMUser",
    "accountId": ACCOUNT,
    "accessKeyId": ALICE_KEY,
    "principalId": "AIDAALICE",
    "arn": f"arn:aws:iam::{ACCOUNT}:user/staff/Alice",
}
POD = {"type": "WebIdentityUser", "userName": "system:serviceaccount:shop:cart"}


def session(role, name, access_key_id, account=ACCOUNT):
    session_arn = f"arn:aws:sts::{account}:assumed-role/{role}/{name}"
    return {"type": "AssumedRole", "accountId": account, "accessKeyId": access_key_id, "arn": session_arn}


def started(access_key_id):
    return {"credentials": {"accessKeyId": access_key_id}}


@pytest.fixture
def trail(tmp_path: Path) -> Path:
    """The day of the month identifies each record."""
    api, admin = session("api", "s1", SESSION), session("admin", "s2", CHAINED, OTHER)
    role = [{"type": "AWS::IAM::Role", "ARN": f"arn:aws:iam::{ACCOUNT}:role/api"}]
    write_files(
        tmp_path,
        event("2025-12-01", "sts:AssumeRole", userIdentity=ALICE, responseElements=started(SESSION), resources=role),
        event("2025-12-02", "Encrypt", {"keyId": "alias/Orders"}, userIdentity=api, resources=on_key(arn(KEY))),
        event("2025-12-03", "sts:AssumeRole", userIdentity=api, responseElements=started(CHAINED)),
        event("2025-12-04", "ReEncrypt", account=OTHER, userIdentity=admin, errorCode="AccessDenied"),
        event(
            "2025-12-05", "Decrypt", userIdentity=session("api2", "s1", UNRELATED), errorCode="AccessDeniedException"
        ),
        event("2025-12-06", "iam:CreateAccessKey"),
        event("2025-12-07", "CreateAccessKey", eventSource="keycluster"),
        event("2025-12-08", "NodeStatus", eventSource="keycluster", readOnly=False),
        event("2025-12-09", "sts:AssumeRoleWithWebIdentity", userIdentity=POD),
    )
    add_regions_trail(tmp_path)
    return tmp_path


def query(capsys, *words):
    status, printed = main(["audit", "query", *map(str, words), "--json", "--oldest-first"]), capsys.readouterr()
    assert status == ("incomplete: " in printed.err)
    return [json.loads(line) for line in printed.out.splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "days"),
    [
        ("--caller user/alice", "1234"),
        ("--caller USER/staff/ALICE", "1234"),
        ("--caller alice", "1234"),
        ("--caller AIDAALICE", "1234"),
        (f"--caller arn:aws:iam::{ACCOUNT}:user/staff/Alice", "1234"),
        (f"--caller arn:aws:iam::{OTHER}:user/staff/Alice", ""),
        ("--caller role/api", "234"),
        (f"--caller arn:aws:iam::{ACCOUNT}:role/services/api", "234"),
        ("--caller assumed-role/api2/s1", "5"),
        (f"--caller arn:aws:sts::{OTHER}:assumed-role/admin/s2", "4"),
        ("--caller root", "678"),
        ("--caller web-identity/system:serviceaccount:shop:cart", "9"),
        (f"--caller {ALICE_KEY}", "1234"),
        (f"--caller {ALICE_KEY.lower()} --since 2025-12-04", "4"),
        (f"--caller {SESSION}", "234"),
        (f"--caller {ALICE_KEY} --no-sessions", "1"),
        ("--operation kms:Encrypt", "2"),
        ("--operation encrypt", "2"),
        ("--operation kms:ReEncryptTo", "4"),
        ("--operation kms:*crypt", "245"),
        ("--operation CreateAccessKey", "67"),
        ("--operation iam:CreateAccessKey", "6"),
        ("--operation keycluster:CreateAccessKey", "7"),
        ("--error AccessDenied", "45"),
        ("--error accessdeniedexception", "45"),
        (f"--key {KEY.upper()}", "2"),
        ("--key alias/orders", "2"),
        ("--resource role/API", "1"),
        (f"--resource {SESSION}", "1"),
        ("--writes", "13679"),
        ("--writes --operation iam:*", "6"),
    ],
)
def test_names(trail, capsys, options, days):
    assert "".join(one["eventTime"][9] for one in query(capsys, trail, *options.split())) == days


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--operation Encrpyt", "did you mean Encrypt?"),
        ("--operation iam:Encrypt", "there is no operation 'iam:Encrypt'"),
        ("--operation s3:*", "there is no operation"),
        ("--error Denied", "there is no error code"),
        ("--caller 11112222333", "names no caller"),
        ("--caller AKIAIOSFOD", "names no caller"),
        ("--caller group/admins", "user/NAME"),
        (f"--caller {arn(KEY)}", "names no caller"),
        ("--resource alice", "names no IAM resource"),
        ("--dir region", "either PLACE or a region"),
        ("--key orders", "begins with alias/"),
        (f"--key arn:aws:iam::{ACCOUNT}:role/api", "not a key's id"),
        ("--writes --operation Decrypt", "Decrypt is not a write"),
    ],
)
def test_a_filter_that_never_matches_is_an_error(trail, capsys, options, said):
    assert main(["audit", "query", str(trail), *options.split()]) == 2
    printed, complaint = capsys.readouterr()
    assert printed == ""
    assert said in complaint


def test_an_omission_is_reported_beside_json_too(trail, capsys):
    assert main(["audit", "query", str(trail), "--key", "alias/orders", "--json"]) == 1
    [omission] = json.loads(capsys.readouterr().err.splitlines()[-1])["omissions"]
    assert omission.startswith("Only calls that named alias/orders")


@pytest.mark.slow
def test_the_table_shows_names_that_a_filter_takes(trail, capsys):
    assert main(["audit", "query", str(trail), "--oldest-first"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[1:]]
    assert [row[4] for row in rows[:2]] == ["user/Alice", "assumed-role/api/s1"]
    assert rows[0][2] == "-", "a role is not a key"
    for row in rows:
        assert row[0] in [one["eventTime"] for one in query(capsys, trail, "--caller", row[4])]


@pytest.mark.parametrize(
    ("first", "second", "seconds", "fields", "count"),
    [
        ("DisableKey", "DisableKey", "00:40", {}, 1),  # The leader's record, or a retry.
        ("DisableKey", "DisableKey", "11:00", {}, 2),
        ("ScheduleKeyDeletion", "CreateKey", "11:00", {}, 2),
        ("TransferLeadership", "CreateAccessKey", "00:00", {}, 2),
        ("CreateBackup", "CreateBackup", "00:00", {}, 2),
        ("ListAccessKeys", "ListAccessKeys", "00:00", {"eventSource": "keycluster"}, 2),
        ("DisableKey", "DisableKey", "00:00", {"requestID": "00000000-0000-0000-0000-000000000000"}, 2),
    ],
)
def test_records_that_share_an_event_id(tmp_path, capsys, first, second, seconds, fields, count):
    """A caller chooses the id in a version 2 region, so only records about the same write are merged."""
    records = [
        event("2025-12-01T10:00:00", first, eventID="same", **fields),
        event(f"2025-12-01T10:{seconds}", second, eventID="same", **fields),
    ]
    write_files(tmp_path, *records, *records)
    assert len(query(capsys, tmp_path)) == count


def test_a_restored_region_may_repeat_an_event_id(tmp_path, capsys):
    times = ("2025-12-01T10:00:00.5Z", "2025-12-01T10:00:00.5Z", "2025-12-01T10:01:00.123456789Z")
    write_files(tmp_path, *(event(time[:19], "RotateKey", eventID="same", chain={"appliedAt": time}) for time in times))
    assert len(query(capsys, tmp_path)) == 2
