"""Permissions are checked in both directions: a revoked one must not work, and a continuously held one must."""

import json
from typing import Any

import pytest

from keycluster.simulations.checkers.history import Call, Outcome, ok, refused, unknown
from keycluster.simulations.checkers.permissions import check_rights, date_text
from tests.support.simulations.checkers.histories import Script, described

KEY, OTHER = "00000000-0000-4000-8000-00000000000a", "00000000-0000-4000-8000-00000000000b"
ACCOUNT, BORROWER = "123456789012", "444455556666"
ADA = f"arn:aws:iam::{ACCOUNT}:user/ada"
ROLE = f"arn:aws:iam::{ACCOUNT}:role/backup"
ROOT = f"arn:aws:iam::{ACCOUNT}:root"
DENIED = refused("AccessDeniedException")
NOON = 1_900_000_000.0


def statement(**members: Any) -> str:
    return json.dumps({"Statement": [{"Effect": "Allow", "Action": ["kms:Encrypt"], "Resource": "*", **members}]})


class Rights(Script):
    """A script on two keys and a user with an access key."""

    def __init__(self) -> None:
        super().__init__(account=ACCOUNT)
        for key in (KEY, OTHER):
            self.do("CreateKey", {}, ok({"KeyMetadata": described(key)}), key=key)
        self.make_user("AIDA1", "AKIA1")

    def make_user(self, unique_id: str, access_key_id: str) -> None:
        self.do("iam:CreateUser", {"UserName": "ada"}, ok({"User": named("User", "ada", unique_id, ADA)}))
        own = {"UserName": "ada", "AccessKeyId": access_key_id}
        self.do("iam:CreateAccessKey", {"UserName": "ada"}, ok({"AccessKey": own}))

    def put_key_policy(self, *principals: str, key: str = KEY, outcome: Outcome | None = None) -> Call:
        statements = [{"Principal": {"AWS": principal}} for principal in (ROOT, *principals)]
        return self.do("PutKeyPolicy", {"KeyId": key, "Policy": json.dumps({"Statement": statements})}, outcome)

    def put_user_policy(self) -> Call:
        own = {"UserName": "ada", "PolicyName": "own"}
        return self.do("iam:PutUserPolicy", {**own, "PolicyDocument": statement()})

    def encrypt(self, outcome: Outcome | None = None, *, by: str = "AKIA1", key: str = KEY) -> Call:
        used = ok({"KeyId": f"arn:aws:kms:r:0:key/{key}"})
        return self.do("Encrypt", {"KeyId": key}, outcome or used, access_key_id=by)

    def numbers(self) -> list[int]:
        """Returns the numbers of the calls that the checker reports."""
        return [int(failure.message[1:].partition(" ")[0]) for failure in check_rights(self.history)]


def named(kind: str, name: str, unique_id: str, arn: str) -> dict[str, str]:
    return {f"{kind}Name": name, f"{kind}Id": unique_id, "Arn": arn}


@pytest.fixture
def script() -> Rights:
    return Rights()


def test_right_by_the_keys_policy(script: Rights) -> None:
    too_early = script.encrypt()
    script.encrypt(DENIED)
    script.put_key_policy(ADA)
    script.encrypt()
    script.encrypt(refused("DisabledException"))  # A caller without permission must not learn the key's state.
    elsewhere = script.encrypt(key=OTHER)
    wrongly_refused = script.encrypt(DENIED)
    script.put_key_policy()
    too_late = script.encrypt()
    script.encrypt(DENIED)
    assert script.numbers() == [call.number for call in (too_early, elsewhere, wrongly_refused, too_late)]


def test_any_source_is_enough(script: Rights) -> None:
    """The user's own policy applies to all keys, and a grant to one."""
    granted = {"KeyId": KEY, "GranteePrincipal": ADA}
    script.do("CreateGrant", granted, ok({"GrantId": "g1"}))
    script.put_user_policy()
    script.do("RevokeGrant", {"KeyId": KEY, "GrantId": "g1"})
    script.encrypt()
    script.encrypt(key=OTHER)
    assert script.numbers() == []
    script.do("iam:DeleteUserPolicy", {"UserName": "ada", "PolicyName": "own"})
    assert script.numbers() == []
    late = script.encrypt()
    assert script.numbers() == [late.number]


def test_change_without_an_answer_excuses_both(script: Rights) -> None:
    script.put_key_policy(ADA, outcome=unknown("DeadlineExceeded"))
    script.encrypt()
    script.encrypt(DENIED)
    assert script.numbers() == []


def test_name_made_anew_has_nothing_until_it_is_named_anew(script: Rights) -> None:
    script.put_key_policy(ADA)
    script.do("iam:DeleteUser", {"UserName": "ada"})
    script.make_user("AIDA2", "AKIA2")
    script.encrypt(DENIED, by="AKIA2")
    inherited = script.encrypt(by="AKIA2")
    script.put_key_policy(ADA)
    script.encrypt(by="AKIA2")
    refused_still = script.encrypt(DENIED, by="AKIA2")
    assert script.numbers() == [inherited.number, refused_still.number]


def test_policy_for_later_sessions(script: Rights) -> None:
    """AWS revokes a role's sessions this way, by their issue time."""
    script.do("iam:CreateRole", {"RoleName": "backup"}, ok({"Role": named("Role", "backup", "AROA1", ROLE)}))
    for number in (0, 1):
        taken = {"AccessKeyId": f"ASIA{number}", "Expiration": NOON + number + 900}
        answer = {"Credentials": taken, "AssumedRoleUser": {"AssumedRoleId": "AROA1:nightly"}}
        script.do("sts:AssumeRole", {"RoleArn": ROLE, "DurationSeconds": 900}, ok(answer))
    only = {"DateGreaterThan": {"aws:TokenIssueTime": date_text(NOON)}}
    own = {"RoleName": "backup", "PolicyName": "own", "PolicyDocument": statement(Condition=only)}
    script.do("iam:PutRolePolicy", own)
    script.encrypt(DENIED, by="ASIA0")
    script.encrypt(by="ASIA1")
    assert script.numbers() == []
    wrong = script.encrypt(by="ASIA0"), script.encrypt(DENIED, by="ASIA1")
    assert script.numbers() == [call.number for call in wrong]


def test_alias_lent_to_another_account(script: Rights) -> None:
    """The permission applies to the alias's current key."""
    alias = f"arn:aws:kms:us-east-1:{ACCOUNT}:alias/lent"
    script.put_key_policy(f"arn:aws:iam::{BORROWER}:root")
    script.do("CreateAlias", {"AliasName": "alias/lent", "TargetKeyId": KEY})
    script.do("CreateAccessKey", {"Account": BORROWER}, ok({"AccessKeyId": "AKIAB"}))
    script.encrypt(by="AKIAB", key=alias)
    script.do("UpdateAlias", {"AliasName": "alias/lent", "TargetKeyId": OTHER})
    script.encrypt(DENIED, by="AKIAB", key=alias)
    late = script.encrypt(by="AKIAB", key=alias)
    assert script.numbers() == [late.number]


def test_root_is_refused_nothing(script: Rights) -> None:
    """The root user calls with its own access key."""
    script.do("CreateAccessKey", {"Account": ACCOUNT}, ok({"AccessKeyId": "AKIAR"}))
    script.encrypt(by="AKIAR")
    wrong = script.encrypt(DENIED, by="AKIAR")
    assert script.numbers() == [wrong.number]
