"""Grants from command to row: their permissions, who may retire or revoke them, and their cleanup."""

from typing import Any

import pytest

from keycluster.cluster.authorisation.grants import given_by
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.iam.users import DeleteUser
from keycluster.cluster.schema.keys.aliases import CreateAlias
from keycluster.cluster.schema.keys.grants import (
    FORMS_MAX,
    GRANTS_MAX,
    CreateGrant,
    KeyGrantsRecord,
    RetireGrant,
    RevokeGrant,
    key_grants_row,
    load_grant,
    operation_names,
)
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, DisableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.keys.tags import TagResource
from keycluster.cluster.schema.records import Table, store
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.region.quotas import SetAccountQuota, load_account
from keycluster.cluster.state_machine.keys.grants import GONE_PER_TICK, check_new_grant
from keycluster.cluster.types import KeyId
from keycluster.cluster.wire.errors import KmsError
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.grant_machine import ROOT, GrantMachine
from tests.support.policy_region import deny
from tests.support.policy_region import policy as policy_of

TABLES = (Table.GRANTS, Table.KEY_GRANTS, Table.GRANTEES, Table.GRANTEE_GRANTS, Table.RETIRABLE_GRANTS)
OTHER_ROOT = f"arn:aws:iam::{OTHER_ACCOUNT}:root"
TABLE_ARN = "arn:aws:dynamodb:us-east-1:123456789012:table/Orders"


@pytest.fixture
def machine() -> GrantMachine:
    return GrantMachine()


def left(machine: GrantMachine) -> dict[int, Any]:
    """All rows that grants have."""
    return {table: rows for table, rows in machine.rows().items() if table in TABLES}


def user_caller(machine: GrantMachine, arn: str) -> Caller:
    return machine.caller_with(machine.create_access_key(arn.rpartition("/")[2]))


# Permissions.


def test_a_grant_is_for_its_grantee_key_and_operations_alone(machine: GrantMachine) -> None:
    """It doesn't apply to another user, another key or an unlisted operation."""
    alice, bob = machine.create_user("alice"), machine.create_user("bob")
    grant = machine.grant(alice, "Decrypt", "DescribeKey")
    assert machine.allows(machine.principal(alice), "kms:Decrypt", {"any": "context"}) == grant
    assert machine.allows(machine.principal(alice), "kms:DescribeKey") == grant
    assert not machine.allows(machine.principal(alice), "kms:Encrypt")
    assert not machine.allows(machine.principal(alice), "kms:DisableKey")
    assert not machine.allows(machine.principal(bob), "kms:Decrypt")
    assert not machine.allows(machine.principal(alice), "kms:Decrypt", key=machine.create_key().key_id)


def test_a_roles_grant_is_for_all_its_sessions_and_a_sessions_for_that_one(machine: GrantMachine) -> None:
    """Sessions are known by the role's unique id and their name."""
    role = machine.create_role("backup")
    machine.grant(role, "Encrypt")
    machine.grant(f"arn:aws:sts::{ACCOUNT}:assumed-role/backup/nightly", "Decrypt")
    nightly, weekly = (machine.principal(role, session_name=name) for name in ("nightly", "weekly"))
    assert machine.allows(nightly, "kms:Encrypt")
    assert machine.allows(weekly, "kms:Encrypt")
    assert machine.allows(nightly, "kms:Decrypt")
    assert not machine.allows(weekly, "kms:Decrypt")


def test_an_accounts_grant_is_for_its_root(machine: GrantMachine) -> None:
    """This also holds for a cross-account grant."""
    machine.grant(OTHER_ROOT, "Decrypt")
    assert machine.allows(machine.principal(OTHER_ROOT), "kms:Decrypt")
    assert not machine.allows(machine.principal(ROOT), "kms:Decrypt")


def test_a_user_made_anew_gets_none_of_the_old_ones_grants(machine: GrantMachine) -> None:
    """The grant stays, for a unique id that nobody has any more."""
    alice = machine.create_user("alice")
    machine.grant(alice, "Decrypt", retiring_principal=alice)
    machine.ok(DeleteUser("alice"))
    assert machine.create_user("alice") == alice
    assert not machine.allows(machine.principal(alice), "kms:Decrypt")


def test_a_grant_for_a_resource_of_aws_allows_nothing(machine: GrantMachine) -> None:
    """Services don't call for resources of their own. The grant can be retired."""
    alice = machine.create_user("alice")
    grant = machine.grant(alice, "Decrypt", "RetireGrant", source_arn=TABLE_ARN)
    assert not machine.allows(machine.principal(alice), "kms:Decrypt")
    service = {"grantee_service_principal": "dynamodb.amazonaws.com", "source_arn": TABLE_ARN}
    machine.grant(None, "Decrypt", retiring_service_principal="dynamodb.amazonaws.com", **service)
    machine.ok(RetireGrant(machine.arn(machine.key_id), grant), caller=user_caller(machine, alice))


def test_a_grantee_can_give_on_only_what_its_grant_allows(machine: GrantMachine) -> None:
    """A grantee with CreateGrant can't add an operation or widen a constraint."""
    alice, bob = machine.create_user("alice"), machine.create_user("bob")
    machine.grant(alice, "Encrypt", "Decrypt")
    machine.grant(alice, "Decrypt", "CreateGrant", subset={"App": "shop"})

    def may_give(*operations: str, **members: Any) -> bool:
        return bool(machine.allows(machine.principal(alice), given_by(machine.new_grant(bob, *operations, **members))))

    assert may_give("Decrypt", subset={"app": "shop"})
    assert may_give("Decrypt", "CreateGrant", subset={"app": "shop", "stage": "test"})
    assert may_give("Decrypt", equals={"app": "shop", "stage": "test"})
    assert not may_give("Decrypt")
    assert not may_give("Decrypt", subset={"app": "Shop"})
    assert not may_give("Decrypt", equals={"stage": "test"})
    assert not may_give("Encrypt", subset={"app": "shop"})
    assert not machine.allows(machine.principal(alice), "kms:CreateGrant", {"app": "shop"})


# Names, dry runs, limits.


def test_a_named_grant_is_created_once(machine: GrantMachine) -> None:
    """A repeat has the same grant and another token; on another key the name is free."""
    alice = machine.create_user("alice")
    first = machine.ok(machine.new_grant(alice, "Decrypt", "Encrypt", name="app"))
    again = machine.ok(machine.new_grant(alice, "Encrypt", "Decrypt", name="app"))
    assert again["GrantId"] == first["GrantId"]
    assert again["GrantToken"] != first["GrantToken"]
    assert len(machine.rows()[Table.GRANTS]) == 1
    assert machine.grant(alice, "Decrypt", name="app", key=machine.create_key().key_id) != first["GrantId"]
    assert machine.grant(alice, "Decrypt") != machine.grant(alice, "Decrypt")


def test_a_name_with_other_members_is_another_grant(machine: GrantMachine) -> None:
    """This matches AWS. Each grant can be retried, retired and revoked independently."""
    alice = machine.create_user("alice")
    first, *others = (
        machine.grant(alice, "Decrypt", name="app"),
        machine.grant(alice, "Encrypt", name="app"),
        machine.grant(alice, "Decrypt", name="app", equals={}),
        machine.grant(ROOT, "Decrypt", name="app"),
    )
    assert machine.grant(alice, "Encrypt", name="app") == others[0]
    assert len({first, *others}) == len(machine.rows()[Table.GRANTS]) == 4
    machine.ok(RevokeGrant(machine.key_id, others[0], dry_run=False))
    assert machine.grant(alice, "Decrypt", name="app") == first
    assert len(machine.rows()[Table.GRANTS]) == 3


def test_a_dry_run_is_refused_with_success_and_changes_nothing(machine: GrantMachine) -> None:
    """It first makes every check of the real call."""
    grant = machine.grant(ROOT, "Decrypt")
    before = left(machine)
    arn = machine.arn(machine.key_id)
    bodies = (
        machine.new_grant(ROOT, "Encrypt", dry_run=True),
        RevokeGrant(arn, grant, True),
        RetireGrant(arn, grant, True),
    )
    for body in bodies:
        code, text = machine.refusal(body)
        assert (code, text[:40]) == ("DryRunOperationException", "The request would have succeeded, but th")
    assert left(machine) == before
    machine.ok(DisableKey(machine.key_id))
    assert machine.code(machine.new_grant(ROOT, "Encrypt", dry_run=True)) == "DisabledException"


def test_a_key_has_so_many_grants_and_no_more(machine: GrantMachine) -> None:
    """The count is in a row of its own."""
    row = key_grants_row(machine.key_id)
    store(machine.state, Table.KEY_GRANTS, row, KeyGrantsRecord(GRANTS_MAX - 1, 0))
    machine.grant(ROOT, "Decrypt")
    assert machine.code(machine.new_grant(ROOT, "Decrypt")) == "LimitExceededException"


def test_a_principals_grants_have_so_many_forms_and_no_more(machine: GrantMachine) -> None:
    """Values don't count, and a form is free again with its last grant."""
    first = machine.grant(ROOT, "Decrypt", subset={"0": ""})
    for number in range(1, FORMS_MAX):
        machine.grant(ROOT, "Decrypt", subset={str(number): ""})
    machine.grant(ROOT, "Decrypt", subset={"1": "another value"})
    one_more = machine.new_grant(ROOT, "Decrypt", subset={"more": ""})
    assert machine.code(one_more) == "LimitExceededException"
    machine.ok(RevokeGrant(machine.key_id, first))
    machine.ok(one_more)


def test_grants_count_towards_the_accounts_bytes(machine: GrantMachine) -> None:
    """Every grant counts, and grants above the quota are rejected."""
    before = load_account(machine.state, ACCOUNT).bytes_used
    grant = machine.grant(ROOT, "Decrypt")
    used = load_account(machine.state, ACCOUNT).bytes_used
    assert used > before
    machine.ok(SetAccountQuota(ACCOUNT, None, None, used))
    assert machine.code(machine.new_grant(ROOT, "Decrypt")) == "LimitExceededException"
    machine.ok(RevokeGrant(machine.key_id, grant))
    assert load_account(machine.state, ACCOUNT).bytes_used == before
    assert not left(machine)


# Retiring and revoking.


def test_a_revoked_grant_is_gone(machine: GrantMachine) -> None:
    """It can't be revoked twice."""
    grant = machine.grant(ROOT, "Decrypt")
    machine.ok(RevokeGrant(machine.key_id, grant))
    assert not machine.allows(machine.principal(ROOT), "kms:Decrypt")
    assert machine.refusal(RevokeGrant(machine.key_id, grant)) == ("NotFoundException", f"Grant ID {grant} not found")
    assert machine.code(RevokeGrant(machine.key_id, "one")) == "InvalidGrantIdException"


def test_grants_end_in_every_state_of_their_key(machine: GrantMachine) -> None:
    """They can be created only while it is enabled."""
    arn, pending = machine.arn(machine.key_id), ScheduleKeyDeletion(machine.key_id, 7)
    grants = [machine.grant(ROOT, "Decrypt") for _ in range(4)]
    for change, code in ((DisableKey(machine.key_id), "DisabledException"), (pending, "KMSInvalidStateException")):
        machine.ok(change)
        assert machine.code(machine.new_grant(ROOT, "Decrypt")) == code
        machine.ok(RevokeGrant(arn, grants.pop()))
        machine.ok(RetireGrant(arn, grants.pop()))
    assert not left(machine)


def may_retire(machine: GrantMachine, caller: Caller, **members: Any) -> bool:
    """Whether the caller may retire a new grant for Alice."""
    operations = members.pop("operations", ("Decrypt",))
    grant = machine.grant(f"arn:aws:iam::{ACCOUNT}:user/alice", *operations, **members)
    outcome = machine.apply(RetireGrant(machine.arn(machine.key_id), grant), caller=caller)
    assert outcome.error_code in (None, "AccessDeniedException")
    assert (load_grant(machine.state, machine.key_id, bytes.fromhex(grant)) is None) is (outcome.error_code is None)
    return outcome.error_code is None


def test_a_grant_is_retired_by_whom_it_names_and_by_its_account(machine: GrantMachine) -> None:
    """Allowed are the retiring principal, a grantee with RetireGrant, the root, and anyone its policies allow."""
    alice, bob = machine.create_user("alice"), machine.create_user("bob")
    by_alice, by_bob = user_caller(machine, alice), user_caller(machine, bob)
    assert may_retire(machine, by_alice, operations=("Decrypt", "RetireGrant"), equals={"app": "shop"})
    assert not may_retire(machine, by_alice)
    assert may_retire(machine, by_bob, retiring_principal=bob)
    assert not may_retire(machine, by_bob)
    assert may_retire(machine, machine.caller)
    machine.ok(PutUserPolicy("bob", "retire", policy("Allow")))
    assert may_retire(machine, by_bob)
    machine.ok(PutUserPolicy("bob", "retire", policy("Deny")))
    assert not may_retire(machine, by_bob, retiring_principal=bob)


@pytest.mark.parametrize("version", [3, 4])
@pytest.mark.parametrize(
    "condition",
    [
        {"StringEquals": {"aws:ResourceTag/env": "prod"}},
        {"ForAnyValue:StringEquals": {"kms:ResourceAliases": "alias/prod"}},
        {"StringEquals": {"kms:KeySpec": "SYMMETRIC_DEFAULT"}},
    ],
)
def test_conditions_on_the_key_apply_to_retiring_from_version_4(version: int, condition: dict[str, Any]) -> None:
    machine = GrantMachine(version=version)
    machine.ok(TagResource(machine.key_id, (("env", "prod"),)))
    machine.ok(CreateAlias("alias/prod", machine.key_id))
    machine.create_user("alice")
    by_bob = user_caller(machine, machine.create_user("bob"))
    machine.ok(PutUserPolicy("bob", "all", policy("Allow")))
    machine.ok(PutUserPolicy("bob", "not-prod", policy_of(deny("kms:*", Condition=condition))))
    assert may_retire(machine, by_bob) is (version < 4)


def policy(effect: str) -> str:
    return f'{{"Version": "2012-10-17", "Statement": {{"Effect": "{effect}", "Action": "kms:*", "Resource": "*"}}}}'


def test_another_account_retires_what_names_it_and_learns_of_nothing_else(machine: GrantMachine) -> None:
    """A grant that it may not retire gives the same error as a missing grant."""
    machine.create_user("alice")
    assert may_retire(machine, machine.other, retiring_principal=OTHER_ROOT)
    grant, arn = machine.grant(ROOT, "Decrypt"), machine.arn(machine.key_id)
    there, absent = RetireGrant(arn, grant), RetireGrant(arn, "0" * 64)
    assert machine.refusal(there, caller=machine.other) == machine.refusal(absent, caller=machine.other)


@pytest.mark.parametrize(("version", "code"), [(2, "AccessDeniedException"), (3, "NotFoundException")])
def test_retiring_a_grant_twice_tells_the_keys_account_that_it_is_gone(version: int, code: str) -> None:
    """Terraform counts NotFoundException as success, so a grant that still exists must never cause it."""
    machine = GrantMachine(version=version)
    stranger = user_caller(machine, machine.create_user("stranger"))
    retire = RetireGrant(machine.key_id, machine.grant(ROOT, "Decrypt"))
    assert machine.code(retire, caller=stranger) == "AccessDeniedException"
    machine.ok(retire)
    assert machine.code(retire) == code


def test_the_grants_of_a_deleted_key_go_in_small_steps(machine: GrantMachine) -> None:
    """They immediately stop counting towards any quota, and never apply to another key."""
    kept = machine.create_key().key_id
    machine.grant(ROOT, "Decrypt", key=kept)
    before, used = left(machine), load_account(machine.state, ACCOUNT).bytes_used
    for _ in range(GONE_PER_TICK + 10):
        machine.grant(ROOT, "Decrypt", retiring_principal=ROOT)
    gone = delete_key(machine, machine.key_id)
    assert load_account(machine.state, ACCOUNT).bytes_used == used
    assert len(machine.rows()[Table.GRANTS]) == GONE_PER_TICK + 11
    machine.ok(Tick(), caller=machine.region_speaks)
    assert len(machine.rows()[Table.GRANTS]) == 11
    assert machine.code(RetireGrant(machine.arn(gone.key_id), "0" * 64)) == "NotFoundException"
    machine.ok(Tick(), caller=machine.region_speaks)
    assert left(machine) == before


def delete_key(machine: GrantMachine, key_id: KeyId) -> KeyRecord:
    machine.ok(ScheduleKeyDeletion(key_id, 7))
    machine.pass_time(7 * 24 * 3600 + 1)
    key = machine.key(key_id)
    assert key.deletion_at is not None
    machine.ok(CompleteKeyDeletion(key_id, key.deletion_at), caller=machine.region_speaks)
    return key


# Bad input.


def with_members(**members: Any) -> dict[str, Any]:
    return {"grantee": ROOT, "operations": ("Decrypt",)} | members


@pytest.mark.parametrize(
    ("members", "code", "text"),
    [
        (with_members(grantee=None), "ValidationException", "either GranteePrincipal or"),
        (
            with_members(grantee_service_principal="a.amazonaws.com"),
            "ValidationException",
            "either GranteePrincipal or",
        ),
        (
            with_members(grantee=None, grantee_service_principal="a.amazonaws.com", retiring_principal=ROOT),
            "ValidationException",
            "needs a SourceArn",
        ),
        (
            with_members(grantee=None, grantee_service_principal="a.amazonaws.com", source_arn=TABLE_ARN),
            "ValidationException",
            "needs a SourceArn",
        ),
        (
            with_members(retiring_principal=ROOT, retiring_service_principal="a.amazonaws.com"),
            "ValidationException",
            "both RetiringPrincipal",
        ),
        (with_members(operations=()), "ValidationException", "greater than or equal to 1"),
        (with_members(operations=("CreateGrant",)), "ValidationException", "only the CreateGrant operation"),
        (with_members(operations=("Sign",)), "ValidationException", "Sign: not supported"),
        (with_members(equals={"a": "1"}, subset={"a": "1"}), "ValidationException", "More than one constraint"),
        (with_members(equals={str(place): "" for place in range(9)}), "ValidationException", "at most 8"),
        (with_members(subset={"a": "b" * 384}), "ValidationException", "at most 384"),
        (with_members(grantee="alice"), "InvalidArnException", "ARN is not valid: alice"),
        (with_members(grantee="*"), "InvalidArnException", "ARN is not valid"),
        (with_members(grantee=ROOT.replace("aws", "aws-cn")), "InvalidArnException", "ARN is not valid"),
        (
            with_members(grantee=f"arn:aws:iam::{ACCOUNT}:user/nobody"),
            "InvalidArnException",
            "does not refer to a valid",
        ),
        (with_members(retiring_principal=f"arn:aws:iam::{ACCOUNT}:role/none"), "InvalidArnException", "does not refer"),
        (with_members(name="n" * 257), "ValidationException", "less than or equal to 256"),
    ],
)
def test_a_bad_grant_is_refused_and_changes_nothing(
    machine: GrantMachine, members: dict[str, Any], code: str, text: str
) -> None:
    """The error has AWS's code."""
    grantee, operations = members.pop("grantee"), members.pop("operations")
    refused, told = machine.refusal(machine.new_grant(grantee, *operations, **members))
    assert (refused, text in told) == (code, True), told
    assert not left(machine)


def test_members_are_checked_before_the_key_is_looked_up(machine: GrantMachine) -> None:
    """AWS checks in the same order."""
    missing = "1234abcd-12ab-34cd-56ef-1234567890ab"
    assert machine.code(machine.new_grant(None, "Decrypt", key=missing)) == "ValidationException"
    assert machine.code(machine.new_grant("alice", "Decrypt", key=missing)) == "NotFoundException"


@pytest.mark.parametrize("pairs", [(("b", ""), ("a", "")), (("a", ""), ("a", "1"))])
def test_a_command_has_one_form_of_an_encryption_context(machine: GrantMachine, pairs: Any) -> None:
    """Names are sorted and unique, so that a constraint has only one encoding."""
    body = machine.new_grant(ROOT, "Decrypt")
    with pytest.raises(KmsError, match="malformed"):
        check_new_grant(
            CreateGrant(
                **{name: getattr(body, name) for name in body.__struct_fields__} | {"encryption_context_equals": pairs}
            )
        )


def test_rows_name_operations_in_awss_order() -> None:
    """Each operation's bit is permanent."""
    assert operation_names(0b1000000000011) == ("Decrypt", "Encrypt", "GenerateDataKeyPair")
