"""A call through another account's role is found once, although each trail knows a different part of its origin."""

import json

import pytest

from keycluster.cli.main import main
from tests.support.trail.reading.delivered import ACCOUNT, OTHER, arn
from tests.support.trail.reading.plain_records import add_regions_trail, event, on_key, write_files

SESSION = f"ASIA{'B' * 16}"
USER = {"type": "IAMUser", "accountId": ACCOUNT, "arn": f"arn:aws:iam::{ACCOUNT}:user/ci", "accessKeyId": "AKIA" * 5}
ROLE = {"type": "AssumedRole", "accountId": OTHER, "arn": f"arn:aws:sts::{OTHER}:assumed-role/r/s"}


def guest(account):
    return {"type": "AWSAccount", "accountId": account}


@pytest.mark.parametrize("caller", ["user/ci", USER["arn"], ACCOUNT, OTHER, "role/r"])
def test_a_user_takes_a_partners_role_and_uses_its_own_accounts_key(tmp_path, capsys, caller):
    started = {"credentials": {"accessKeyId": SESSION}, "assumedRoleUser": {"arn": ROLE["arn"]}}
    call = {"time": "2025-12-02", "operation": "Decrypt", "resources": on_key(arn("k"))}
    session = ROLE | {"accessKeyId": SESSION}
    write_files(
        tmp_path,
        event("2025-12-01", "sts:AssumeRole", userIdentity=USER, responseElements=started),
        event(**call, account=OTHER, userIdentity=session, chain={"sessionOrigin": [guest(ACCOUNT)]}),
        event(**call, userIdentity=guest(OTHER), chain={"sessionOrigin": [USER]}),
    )
    add_regions_trail(tmp_path)
    words = ["audit", "query", str(tmp_path), "--all-accounts", f"--caller={caller}", "--operation=Decrypt", "--json"]
    assert main(words) == 0
    assert len(capsys.readouterr().out.splitlines()) == 1
    assert main([*words, "--by-role"]) == 0
    assert [one["calls"] for one in json.loads(capsys.readouterr().out)] == [1]
