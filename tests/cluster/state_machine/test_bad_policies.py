"""Policies that nobody should store, by every command that takes one: refused with AWS's code, in little time."""

import json
from typing import Any, Final

import pytest

from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.roles import UpdateAssumeRolePolicy
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.records import Table
from tests.support.context_on_memory import ACCOUNT, MemoryState
from tests.support.identity_machine import IdentityMachine, trust_policy
from tests.support.policy_region import ROOT
from tests.support.processor import at_most

SECONDS_MAX: Final = 0.25
MALFORMED, TOO_LONG = "MalformedPolicyDocumentException", "LimitExceededException"
TABLES: Final = (Table.KEYS, Table.ACCOUNT_KEYS, Table.SHARED_KEYS, Table.USERS, Table.ROLES, Table.IDENTITIES)
COMMANDS: Final = (
    "CreateKey",
    "PutKeyPolicy",
    "PutUserPolicy",
    "PutRolePolicy",
    "CreateRole",
    "UpdateAssumeRolePolicy",
)


class Policed(IdentityMachine):
    def __init__(self) -> None:
        self.memory = MemoryState()
        super().__init__(self.memory)
        self.create_user("alice")
        self.create_role("app")
        self.key_id = self.create_key().key_id

    def storing(self, command: str, text: str) -> CommandBody:
        made: dict[str, CommandBody] = {
            "CreateKey": self.new_create_key(policy=text),
            "PutKeyPolicy": PutKeyPolicy(self.key_id, text),
            "PutUserPolicy": PutUserPolicy("alice", "p", text),
            "PutRolePolicy": PutRolePolicy("app", "p", text),
            "CreateRole": self.new_role("new", trust_policy=text),
            "UpdateAssumeRolePolicy": UpdateAssumeRolePolicy("app", text),
        }
        return made[command]

    def rows(self) -> dict[int, dict[bytes, bytes]]:
        return {table: dict(self.memory.tables.get(table, {})) for table in TABLES}


def good(command: str) -> dict[str, Any]:
    """A policy that the command takes."""
    if command in ("CreateRole", "UpdateAssumeRolePolicy"):
        trusting: dict[str, Any] = json.loads(trust_policy({"AWS": ROOT}))
        return trusting
    statement = {"Effect": "Allow", "Action": "kms:*", "Resource": "*"}
    if command in ("CreateKey", "PutKeyPolicy"):
        statement |= {"Principal": {"AWS": ROOT}}
    return {"Version": "2012-10-17", "Statement": [statement]}


def changed(policy: dict[str, Any], **elements: Any) -> str:
    """Returns the policy with elements of its first statement replaced."""
    return json.dumps({**policy, "Statement": [{**policy["Statement"][0], **elements}]})


def nested(depth: int) -> str:
    return "[" * depth + "]" * depth


BAD: Final = {
    "no JSON": lambda policy: json.dumps(policy)[:-1],
    "a member twice": lambda policy: json.dumps(policy)[:-1] + ', "Version": "2012-10-17"}',
    "nested 10,000 deep": lambda policy: (
        changed(policy)[:-1] + f', "Id": {nested(3_500 if "sts:" in json.dumps(policy) else 10_000)}}}'
    ),
    "an unknown element": lambda policy: changed(policy, Resources="*"),
    "an unknown condition key": lambda policy: changed(policy, Condition={"Null": {"aws:SourceVpce": "true"}}),
    "an unknown operator": lambda policy: changed(policy, Condition={"StringIs": {"aws:username": "a"}}),
    "no action": lambda policy: changed(policy, Action=[]),
    "half a surrogate pair": lambda policy: changed(policy, Sid="\ud800"),
    "a thousand stars and more": lambda policy: changed(
        policy, Condition={"StringNotLike": {"aws:nothing": ["*" * 1_000] * 5}}
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", BAD)
@pytest.mark.parametrize("command", COMMANDS)
def test_a_bad_policy_changes_nothing(command: str, what: str) -> None:
    refuse(command, BAD[what](good(command)), MALFORMED)


@pytest.mark.parametrize("command", COMMANDS)
def test_a_policy_has_a_greatest_length(command: str) -> None:
    """A policy of exactly that length is accepted."""
    bytes_max = 8_192 if command in ("CreateRole", "UpdateAssumeRolePolicy") else 32_768
    text = json.dumps(good(command))
    refuse(command, text.ljust(bytes_max + 1), TOO_LONG)
    machine = Policed()
    machine.ok(machine.storing(command, text.ljust(bytes_max)))


@pytest.mark.parametrize("command", ["CreateKey", "PutKeyPolicy", "CreateRole", "UpdateAssumeRolePolicy"])
@pytest.mark.parametrize("name", [f"arn:aws:iam::{ACCOUNT}:user/nobody", "arn:aws:iam:::user", "arn:aws", "?" * 500])
def test_a_principal_that_does_not_exist_is_refused(command: str, name: str) -> None:
    refuse(command, changed(good(command), Principal={"AWS": [ROOT, name]}), MALFORMED)


@pytest.mark.parametrize("command", ["CreateKey", "PutKeyPolicy", "PutUserPolicy", "PutRolePolicy"])
@pytest.mark.parametrize("arn", ["kms", "arn:aws", "arn:aws:kms", "arn:aws:kms:us-east-1:x:key/*", "a" + ":" * 9_000])
def test_a_malformed_arn_is_refused(command: str, arn: str) -> None:
    refuse(command, changed(good(command), Resource=arn), MALFORMED)


@pytest.mark.parametrize("command", ["CreateKey", "PutKeyPolicy"])
def test_a_policy_that_locks_everybody_out_is_refused(command: str) -> None:
    refuse(command, changed(good(command), Effect="Deny"), MALFORMED)


def refuse(command: str, text: str, code: str) -> None:
    machine = Policed()
    body, before = machine.storing(command, text), machine.rows()
    with at_most(SECONDS_MAX):
        assert machine.code(body) == code
    assert machine.rows() == before
