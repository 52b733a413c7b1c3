"""Stored key policies: their principals, the lockout check, and policies accepted by version 1."""

import json

import msgspec
import pytest

from keycluster.cluster.authorisation.policy import default_policy, policy_of
from keycluster.cluster.authorisation.sharing import ACCOUNTS_MAX
from keycluster.cluster.policies import LOCKED_OUT
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.limits import DAY
from keycluster.cluster.schema.records import Table, encode_record
from keycluster.cluster.types import ClusterTime
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import KeyMachine
from tests.support.policy_region import OTHER_ROOT, ROOT, allow, deny, policy

DEFAULT = allow("kms:*", ROOT)
FIELDS_OF_VERSION_1 = 15


def shared_keys(machine: KeyMachine) -> list[str]:
    return [row.decode() for row, _ in machine.state.scan(Table.SHARED_KEYS, limit=1_000)]


def test_policy_remembers_whom_it_names() -> None:
    """It stores their unique ids, and its own text verbatim."""
    machine = IdentityMachine()
    alice = machine.create_user("alice")
    text = policy(DEFAULT, allow("kms:Encrypt", alice))
    key = machine.create_key(policy=text)
    assert key.policy == text
    assert key.policy_names == ((alice, machine.user("alice").unique_id),)
    machine.ok(PutKeyPolicy(key.key_id, default_policy(ACCOUNT, "aws")))
    changed = machine.key(key.key_id)
    assert (changed.policy, changed.policy_names, changed.shared_with) == (None, (), ())


@pytest.mark.parametrize("principal", ["user/nobody", "role/nothing", "user/path/alice", "user/ALICE"])
def test_policy_that_names_nobody_is_refused(principal: str) -> None:
    """With AWS's text. A name with another path or in other letters is another name."""
    machine = IdentityMachine()
    machine.create_user("alice")
    text = policy(DEFAULT, allow("kms:Encrypt", f"arn:aws:iam::{ACCOUNT}:{principal}"))
    key = machine.create_key()
    refusal = ("MalformedPolicyDocumentException", "Policy contains a statement with one or more invalid principals.")
    assert machine.refusal(machine.new_create_key(policy=text)) == refusal
    assert machine.refusal(PutKeyPolicy(key.key_id, text)) == refusal


def test_author_is_not_locked_out_unless_he_says_so() -> None:
    machine = IdentityMachine()
    alice = machine.create_user("alice")
    key = machine.create_key()
    for text in (
        policy(allow("kms:*", alice)),
        policy(DEFAULT, deny("kms:PutKeyPolicy", "*")),
        policy(allow("kms:Encrypt", ROOT)),
    ):
        refusal = ("MalformedPolicyDocumentException", LOCKED_OUT)
        assert machine.refusal(PutKeyPolicy(key.key_id, text)) == refusal
        assert machine.refusal(machine.new_create_key(policy=text)) == refusal
        assert machine.create_key(policy=text, bypasses_lockout_check=True).policy == text


def test_accounts_that_a_policy_may_allow_have_rows_as_long_as_it_does() -> None:
    machine = IdentityMachine()
    key = machine.create_key(policy=policy(DEFAULT, allow("kms:Encrypt", OTHER_ROOT), deny("kms:*", "210000000000")))
    assert shared_keys(machine) == [f"{OTHER_ACCOUNT}{key.key_id}"]
    machine.ok(PutKeyPolicy(key.key_id, policy(DEFAULT, allow("kms:Encrypt", "*"))))
    assert shared_keys(machine) == [f"*{key.key_id}"]
    many = [f"{number:012}" for number in range(ACCOUNTS_MAX + 1)]
    machine.ok(PutKeyPolicy(key.key_id, policy(DEFAULT, allow("kms:Encrypt", {"AWS": many}))))
    assert shared_keys(machine) == [f"*{key.key_id}"]
    machine.ok(PutKeyPolicy(key.key_id, policy(DEFAULT, allow("kms:Encrypt", {"AWS": many[1:]}))))
    assert len(shared_keys(machine)) == ACCOUNTS_MAX
    machine.ok(ScheduleKeyDeletion(key.key_id, 7))
    machine.pass_time(8 * DAY / 1e9)
    deletion_at = machine.key(key.key_id).deletion_at
    machine.ok(CompleteKeyDeletion(key.key_id, ClusterTime(deletion_at or 0)), caller=machine.region_speaks)
    assert shared_keys(machine) == []


def test_version_1_takes_the_default_policy_alone_and_stores_it_as_ever() -> None:
    machine = KeyMachine()
    same = policy(DEFAULT)
    key = machine.create_key(policy=same)
    assert key.policy == same
    assert len(msgspec.msgpack.decode(encode_record(key))) == FIELDS_OF_VERSION_1
    assert machine.code(PutKeyPolicy(key.key_id, policy(DEFAULT, allow("kms:Encrypt", OTHER_ROOT)))) == (
        "UnsupportedOperationException"
    )


def test_what_version_1_has_stored_goes_on_as_it_was() -> None:
    """Its reader took half a surrogate pair in a Sid, which today's refuses."""
    machine = KeyMachine()
    text = json.dumps({"Version": "2012-10-17", "Statement": [{**DEFAULT, "Sid": "\ud800"}]})
    key = machine.create_key(policy=text)
    assert policy_of(key, "aws", SERVING) is policy_of(machine.create_key(), "aws", SERVING)
