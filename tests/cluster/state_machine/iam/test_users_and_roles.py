"""Users, roles, policies and access keys in `apply`, with AWS's errors."""

from typing import Any

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.iam import identities
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey, DeleteUserAccessKey, UpdateUserAccessKey
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, NewCredential, load_access_key
from keycluster.cluster.schema.iam.identities import (
    POLICIES_BYTES_MAX,
    IdentityCountsRecord,
    load_identity,
    load_identity_counts,
)
from keycluster.cluster.schema.iam.inline_policies import (
    DeleteRolePolicy,
    DeleteUserPolicy,
    PutRolePolicy,
    PutUserPolicy,
)
from keycluster.cluster.schema.iam.roles import DeleteRole, UpdateAssumeRolePolicy
from keycluster.cluster.schema.iam.users import DeleteUser
from keycluster.cluster.schema.keys.aliases import CreateAlias
from keycluster.cluster.schema.keys.lifecycle import DisableKey
from keycluster.cluster.schema.records import StateWriter, Table, store
from keycluster.cluster.schema.region.access_keys import DeactivateAccessKey
from keycluster.cluster.schema.region.members import IssueJoinToken, MemberRole
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import MAY_TAKE_ROLES, SEALED, IdentityMachine, trust_policy
from tests.support.key_machine import KeyMachine


def policy_of(size: int) -> str:
    """Returns a valid policy of `size` bytes."""
    return MAY_TAKE_ROLES + " " * (size - len(MAY_TAKE_ROLES))


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        ("EntityAlreadyExistsException", {"user": "ALICE"}),
        ("ValidationException", {"user": ""}),
        ("ValidationException", {"user": "a/b"}),
        ("ValidationException", {"user": "é"}),
        ("ValidationException", {"user": "a\n"}),
        ("ValidationException", {"user": "a" * 65}),
        ("ValidationException", {"path": "team/"}),
        ("ValidationException", {"path": f"/{'a' * 511}/"}),
        ("ValidationException", {"unique_id": "AIDA"}),
        ("ValidationException", {"unique_id": "AROA" + "A" * 17}),
    ],
)
def test_user_is_refused(code: str, fields: dict[str, Any]) -> None:
    machine = IdentityMachine()
    machine.create_user("Alice")
    assert machine.code(machine.new_user("bob", **fields)) == code
    assert machine.create_user("bob", path="/team/a:b/") == f"arn:aws:iam::{ACCOUNT}:user/team/a:b/bob"


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        ("EntityAlreadyExistsException", {"role": "BACKUP"}),
        ("ValidationException", {"role": "a b"}),
        ("ValidationException", {"unique_id": "AIDA" + "A" * 17}),
        ("ValidationException", {"session_seconds_max": 3_599}),
        ("ValidationException", {"session_seconds_max": 43_201}),
        ("ValidationException", {"description": "d" * 1_001}),
        ("MalformedPolicyDocumentException", {"trust_policy": "{}"}),
        ("MalformedPolicyDocumentException", {"trust_policy": MAY_TAKE_ROLES}),
        ("MalformedPolicyDocumentException", {"trust_policy": trust_policy({"AWS": f"arn:aws:iam::{ACCOUNT}:user/x"})}),
        ("LimitExceededException", {"trust_policy": " " * 8_193}),
    ],
)
def test_role_is_refused(code: str, fields: dict[str, Any]) -> None:
    machine = IdentityMachine()
    machine.create_role("backup")
    assert machine.code(machine.new_role("other", **fields)) == code
    machine.create_role("other")


def test_taken_unique_id_is_made_anew() -> None:
    """The error is retryable, and the node generates another id for the retry."""
    machine = IdentityMachine()
    body = machine.new_user("alice")
    machine.ok(body)
    assert machine.code(replace(body, user="bob")) == "KMSInternalException"


def test_access_keys_are_changed_without_a_gap() -> None:
    """A user has at most two keys. The old one is deactivated before deletion, and can be reactivated."""
    machine = IdentityMachine()
    machine.create_user("alice")
    old, new = machine.create_access_key("alice"), machine.create_access_key("Alice")
    third = CreateUserAccessKey("alice", machine.credential("AKIA"))
    assert machine.refusal(third) == ("LimitExceededException", "Cannot exceed quota for AccessKeysPerUser: 2")
    machine.ok(UpdateUserAccessKey("alice", old.access_key_id, active=False))
    assert is_good(machine, old) is False
    assert is_good(machine, new)
    machine.ok(UpdateUserAccessKey("alice", old.access_key_id, active=True))
    assert is_good(machine, old) is False  # A command authenticated before the change is invalid after it.
    again = load_access_key(machine.state, old.access_key_id)
    assert again is not None
    assert is_good(machine, again)
    machine.ok(DeleteUserAccessKey("alice", old.access_key_id))
    assert is_good(machine, again) is False
    machine.ok(third)
    assert machine.user("alice").access_keys == (new.access_key_id, third.credential.access_key_id)


def is_good(machine: IdentityMachine, access_key: AccessKeyRecord) -> bool:
    """Whether a command with this access key is authenticated, regardless of its permissions."""
    code = machine.code(DisableKey("key"), caller=machine.caller_with(access_key))
    assert code in ("UnrecognizedClientException", "AccessDeniedException", "NotFoundException")
    return code != "UnrecognizedClientException"


@pytest.mark.parametrize(
    "credential",
    [
        NewCredential("ASIA" + "A" * 16, SEALED),
        NewCredential("AKIA" + "A" * 17, SEALED),
        NewCredential("AKIA" + "é" * 16, SEALED),
        NewCredential("AKIA" + "A" * 16, b"in the clear"),
        NewCredential("AKIA" + "A" * 16, SEALED + bytes(1_024)),
    ],
)
def test_malformed_access_key_is_refused(credential: NewCredential) -> None:
    machine = IdentityMachine()
    machine.create_user("alice")
    assert machine.code(CreateUserAccessKey("alice", credential)) == "ValidationException"


def test_user_with_keys_or_policies_stays() -> None:
    machine = IdentityMachine()
    machine.create_user("alice")
    access_key = machine.create_access_key("alice")
    machine.ok(PutUserPolicy("alice", "roles", MAY_TAKE_ROLES))
    conflict = "DeleteConflictException"
    assert machine.refusal(DeleteUser("alice")) == (conflict, "Cannot delete entity, must delete access keys first.")
    machine.ok(DeleteUserAccessKey("alice", access_key.access_key_id))
    assert machine.refusal(DeleteUser("alice")) == (conflict, "Cannot delete entity, must delete policies first.")
    machine.ok(DeleteUserPolicy("alice", "roles"))
    machine.ok(DeleteUser("alice"))
    machine.create_role("backup")
    machine.ok(PutRolePolicy("backup", "roles", MAY_TAKE_ROLES))
    assert machine.code(DeleteRole("backup")) == conflict
    machine.ok(DeleteRolePolicy("backup", "roles"))
    machine.ok(DeleteRole("backup"))
    assert load_identity_counts(machine.state, ACCOUNT) == IdentityCountsRecord()
    assert not {Table.USERS, Table.ROLES, Table.IDENTITIES} & machine.rows().keys()


def test_policies_are_replaced_and_limited_together() -> None:
    machine = IdentityMachine()
    machine.create_user("alice")
    half = policy_of(POLICIES_BYTES_MAX // 2)
    machine.ok(PutUserPolicy("alice", "b", half))
    machine.ok(PutUserPolicy("alice", "a", half))
    machine.ok(PutUserPolicy("alice", "a", half))
    assert [policy.name for policy in machine.user("alice").policies] == ["a", "b"]
    assert machine.refusal(PutUserPolicy("alice", "c", MAY_TAKE_ROLES)) == (
        "LimitExceededException",
        f"Maximum policy size of {POLICIES_BYTES_MAX} bytes exceeded for user alice",
    )
    machine.ok(PutUserPolicy("alice", "a", MAY_TAKE_ROLES))
    machine.ok(PutUserPolicy("alice", "c", MAY_TAKE_ROLES))
    assert machine.code(PutUserPolicy("alice", "d", "{}")) == "MalformedPolicyDocumentException"
    assert machine.code(PutUserPolicy("alice", "d" * 129, MAY_TAKE_ROLES)) == "ValidationException"


MISSING: dict[str, tuple[CommandBody, str]] = {
    "user": (DeleteUser("bob"), "The user with name bob cannot be found."),
    "user for a policy": (PutUserPolicy("bob", "p", MAY_TAKE_ROLES), "The user with name bob cannot be found."),
    "role": (DeleteRole("r"), "The role with name r cannot be found."),
    "role for a policy": (UpdateAssumeRolePolicy("r", MAY_TAKE_ROLES), "The role with name r cannot be found."),
    "user's policy": (DeleteUserPolicy("alice", "p"), "The user policy with name p cannot be found."),
    "role's policy": (DeleteRolePolicy("backup", "p"), "The role policy with name p cannot be found."),
    "access key": (DeleteUserAccessKey("alice", "AKIA1"), "The Access Key with id AKIA1 cannot be found."),
}


@pytest.mark.parametrize("what", MISSING)
def test_what_is_not_there_has_one_error(what: str) -> None:
    machine = IdentityMachine()
    machine.create_user("alice")
    machine.create_role("backup")
    body, text = MISSING[what]
    assert machine.refusal(body) == ("NoSuchEntityException", text)


def test_accounts_know_nothing_of_each_others_users() -> None:
    """Access key ids reveal nothing either."""
    machine = IdentityMachine()
    machine.create_user("alice")
    access_key = machine.create_access_key("alice")
    assert machine.code(DeleteUser("alice"), caller=machine.other) == "NoSuchEntityException"
    machine.ok(machine.new_user("alice"), caller=machine.other)
    theirs = DeleteUserAccessKey("alice", access_key.access_key_id)
    assert machine.code(theirs, caller=machine.other) == "NoSuchEntityException"
    assert machine.user("alice", OTHER_ACCOUNT).unique_id != machine.user("alice").unique_id


def test_root_key_is_no_users() -> None:
    """IAM can't touch the access keys that operators make."""
    machine = IdentityMachine()
    machine.create_user("alice")
    off = UpdateUserAccessKey("alice", machine.caller.access_key_id, active=False)
    assert machine.code(off) == "NoSuchEntityException"


def test_operator_withdraws_a_users_key_for_ever() -> None:
    """Mere deactivation could be undone through IAM."""
    machine = IdentityMachine()
    machine.create_user("alice")
    access_key = machine.create_access_key("alice")
    machine.ok(DeactivateAccessKey(access_key.access_key_id))
    assert is_good(machine, access_key) is False
    assert machine.user("alice").access_keys == ()
    on = UpdateUserAccessKey("alice", access_key.access_key_id, active=True)
    assert machine.code(on) == "NoSuchEntityException"


def test_user_without_an_evaluator_may_do_nothing() -> None:
    """It can use neither its account's keys and users nor operators' commands."""
    machine = IdentityMachine()
    key = machine.create_key()
    caller = machine.traveller()
    operators = IssueJoinToken(bytes(16), SEALED, MemberRole.VOTER, "az-1")
    asked = (
        DisableKey(key.key_id),
        DisableKey(machine.arn(key.key_id)),
        CreateAlias("alias/a", key.key_id),
        machine.new_create_key(),
        machine.new_user("bob"),
        machine.new_role("other"),
        PutUserPolicy("alice", "more", MAY_TAKE_ROLES),
        CreateUserAccessKey("alice", machine.credential("AKIA")),
        operators,
    )
    for body in asked:
        code, text = machine.refusal(body, caller=caller)
        assert (code, text.split()[1]) == ("AccessDeniedException", caller.principal), body


def test_user_is_not_taken_for_its_root() -> None:
    """The access key's record decides, whatever the command claims."""
    machine = IdentityMachine()
    caller = machine.traveller()
    for fields in ({"identity": ""}, {"principal": machine.caller.principal}, {"identity": machine.unique_id("AIDA")}):
        assert machine.code(DisableKey("key"), caller=replace(caller, **fields)) == "UnrecognizedClientException"
    root = replace(machine.caller, identity=caller.identity)
    assert machine.code(DisableKey("key"), caller=root) == "UnrecognizedClientException"


def test_name_made_anew_repeats_no_request_of_the_old_one() -> None:
    """A request id is remembered for ten minutes. The new user must not receive the old user's responses."""
    machine = IdentityMachine()
    first = machine.traveller()
    how = {"request_id": bytes(15) + b"1", "params_hash": bytes(32)}
    machine.apply(DisableKey("key"), caller=first, **how)
    machine.ok(DeleteUserAccessKey("alice", first.access_key_id))
    machine.ok(DeleteUserPolicy("alice", "roles"))
    machine.ok(DeleteUser("alice"))
    assert load_identity(machine.state, first.identity) is None
    second = machine.traveller()
    assert second.principal == first.principal
    other = {**how, "params_hash": b"\x01" * 32}
    assert machine.code(DisableKey("key"), caller=second, **other) != "IdempotentParameterMismatchException"


@pytest.mark.parametrize("kind", ["users", "roles"])
def test_account_has_a_limited_number(kind: str) -> None:
    machine = IdentityMachine()
    most = identities.USERS_MAX if kind == "users" else identities.ROLES_MAX
    put_counts(machine.state, IdentityCountsRecord(**{kind: most - 1}))
    new = machine.new_user if kind == "users" else machine.new_role
    machine.ok(new("last"))
    name = "UsersPerAccount" if kind == "users" else "RolesPerAccount"
    assert machine.refusal(new("more")) == ("LimitExceededException", f"Cannot exceed quota for {name}: {most}")
    machine.ok(new("more"), caller=machine.other)


def put_counts(state: StateWriter, counts: IdentityCountsRecord) -> None:
    store(state, Table.IDENTITY_COUNTS, ACCOUNT.encode(), counts)


def test_region_in_the_first_version_knows_nothing_of_it() -> None:
    """All members have to apply the same, and an older release couldn't."""
    old, new = KeyMachine(), IdentityMachine()
    assert old.refusal(new.new_user("alice")) == ("KMSInternalException", "The log entry is not a command")
    caller = replace(old.caller, secure=True)
    assert old.refusal(DisableKey("key"), caller=caller) == ("KMSInternalException", "The log entry is not a command")
