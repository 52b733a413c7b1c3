"""For every kind of caller, a search follows a session into another account, or says that it is incomplete."""

import json

import pytest

from keycluster.cli.main import main
from keycluster.trail.reading.sources import DirectorySource
from tests.support.trail.lookup.searches import all_pages, both_ways
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, arn
from tests.support.trail.reading.plain_records import add_regions_trail, event, write_files

THIRD, PARTNER = "777788889999", "222233334444"
GUESTS = "may have come through another account"
ELSEWHERE = "in other accounts may be missing"
KEY = arn("1234abcd-12ab-34cd-56ef-1234567890ab")
USER = {"type": "IAMUser", "accountId": ACCOUNT, "arn": f"arn:aws:iam::{ACCOUNT}:user/ci", "accessKeyId": "AKIA" * 5}
TOKEN = {"type": "WebIdentityUser", "userName": "alice"}
CERTIFICATE = {"type": "CertificateUser", "userName": "CN=db1", "serialNumber": "0a1b", "principalId": "f" * 64}
LOGINS = {"WebIdentityUser": "sts:AssumeRoleWithWebIdentity", "CertificateUser": "rolesanywhere:CreateSession"}


def guest(account):
    return {"type": "AWSAccount", "accountId": account}


def session(account, role, letter):
    name = f"arn:aws:sts::{account}:assumed-role/{role}/s"
    return {"type": "AssumedRole", "accountId": account, "arn": name, "accessKeyId": f"ASIA{letter * 16}"}


HOME, ADMIN = session(ACCOUNT, "engineer", "A"), session(OTHER, "admin", "B")
SUPPORT, FAR = session(OTHER, "support", "C"), session(THIRD, "far", "D")
CALLERS = [
    (TOKEN, "web-identity/alice"),
    *((CERTIFICATE, name) for name in ("certificate/CN=db1", "serial=0A1B")),
    (guest(PARTNER), PARTNER),
    *((USER, name) for name in ("user/ci", USER["accessKeyId"], ACCOUNT, "role/engineer", "assumed-role/engineer/s")),
    *((USER, name) for name in (f"arn:aws:iam::{ACCOUNT}:role/engineer", HOME["accessKeyId"])),
]


def write_chain(folder, starter):
    """The starter's session enters another account, changes its role there, and enters a third. So does a stranger."""

    def call(operation, who, origin, new=None):
        shown = new and {"credentials": {"accessKeyId": new["accessKeyId"]}, "assumedRoleUser": {"arn": new["arn"]}}
        account, chain = who["accountId"] if origin else ACCOUNT, {"sessionOrigin": origin}
        return event("2025-12-01", operation, account=account, userIdentity=who, responseElements=shown, chain=chain)

    write_files(
        folder,
        call(LOGINS.get(starter["type"], "sts:AssumeRole"), starter, [], HOME),
        call("sts:AssumeRole", HOME, [starter], ADMIN),
        call("sts:AssumeRole", ADMIN, [guest(ACCOUNT)], SUPPORT),
        call("sts:AssumeRole", SUPPORT, [guest(ACCOUNT)], FAR),
        call("iam:CreateUser", SUPPORT, [guest(ACCOUNT)]),
        call("iam:CreateUser", FAR, [guest(OTHER)]),
        call("iam:CreateUser", session(THIRD, "far", "E"), [guest(OTHER)]),
    )
    add_regions_trail(folder)


def is_reported(folder, **fields):
    found = (list(all_pages(DirectorySource(folder), **way, **fields))[-1] for way in both_ways(folder))
    [result] = {ELSEWHERE in " ".join(last.omissions) for last in found}
    return result


@pytest.mark.parametrize(("starter", "caller"), CALLERS)
def test_a_search_of_files_follows_the_caller(tmp_path, capsys, starter, caller):
    write_chain(tmp_path, starter)
    words = ["audit", "query", str(tmp_path), f"--caller={caller}", "--operation=CreateUser", "--json"]
    assert main(words) == 0
    found = [json.loads(line)["userIdentity"] for line in capsys.readouterr().out.splitlines()]
    assert sorted(found, key=lambda who: who["accountId"]) == [SUPPORT, FAR]
    assert main([*words, "--account", ACCOUNT]) == 1
    said = capsys.readouterr().err
    assert all(text in said for text in (ELSEWHERE, OTHER, ADMIN["accessKeyId"]))


@pytest.mark.parametrize(("starter", "caller"), CALLERS)
def test_a_search_at_a_node_reports_the_departure(tmp_path, starter, caller):
    """A search of all accounts for an account's id finds the next account's sessions by their origin."""
    write_chain(tmp_path, starter)
    assert is_reported(tmp_path, principal=caller, operation="CreateUser")
    assert is_reported(tmp_path, principal=caller, key=KEY, in_all_accounts=True) == (caller != ACCOUNT)


@pytest.mark.parametrize(
    "fields",
    [
        {"principal": "web-identity/bob"},
        {"principal": "web-identity/alice", "own_calls_only": True},
        {"principal": "web-identity/alice", "key": KEY},
    ],
)
def test_a_departure_that_hides_no_match_is_no_omission(tmp_path, fields):
    write_chain(tmp_path, TOKEN)
    assert not is_reported(tmp_path, **fields)


def partners(principal_id):
    return guest(PARTNER) | {"principalId": principal_id}


def write_call(folder, who, origin):
    fields = {"userIdentity": who, "chain": {"sessionOrigin": origin}, "resources": [{"ARN": KEY}]}
    write_files(folder, event("2025-12-01", "Decrypt", **fields))
    add_regions_trail(folder)


def reports_guests(folder, **fields):
    forms = ({}, {"group_by_caller": True, "group_by_role": True}, {"interval_seconds": 86_400})
    searches = (way | form | fields for way in both_ways(folder) for form in forms)
    [result] = {GUESTS in " ".join(list(all_pages(DirectorySource(folder), **one))[-1].omissions) for one in searches}
    return result


@pytest.mark.parametrize("caller", ["web-identity/alice", THIRD])
@pytest.mark.parametrize("key", [None, KEY])
@pytest.mark.parametrize(("who", "origin"), [(HOME, [guest(PARTNER)]), (partners("AROAPARTNER:s"), [])])
def test_a_call_from_an_unsearched_account_may_be_the_callers(tmp_path, capsys, caller, key, who, origin):
    write_call(tmp_path, who, origin)
    assert reports_guests(tmp_path, principal=caller, key=key)
    assert main(["audit", "query", str(tmp_path), f"--caller={caller}", *([f"--key={key}"] if key else [])]) == 1
    assert GUESTS in capsys.readouterr().err


@pytest.mark.parametrize(
    ("who", "fields"),
    [
        (HOME, {"principal": PARTNER}),
        (HOME, {"principal": ACCOUNT}),
        (HOME, {"operation": "Encrypt"}),
        (HOME, {"own_calls_only": True}),
        (HOME, {"in_all_accounts": True}),
        (partners("AIDAPARTNER"), {}),
    ],
)
def test_another_accounts_call_that_hides_no_match_is_no_omission(tmp_path, who, fields):
    write_call(tmp_path, who, [guest(PARTNER)] if who is HOME else [])
    assert not reports_guests(tmp_path, **{"principal": "web-identity/alice"} | fields)
