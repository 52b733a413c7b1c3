"""From version 3 on, every row that an account creates counts against its quota, also those from before."""

from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey, DeleteUserAccessKey, UpdateUserAccessKey
from keycluster.cluster.schema.iam.inline_policies import DeleteUserPolicy, PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.roles import DeleteRole
from keycluster.cluster.schema.iam.users import DeleteUser
from keycluster.cluster.schema.keys.aliases import CreateAlias, DeleteAlias
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.region.quotas import CountKeys, SetAccountQuota, load_account
from keycluster.cluster.state_machine.row_charges import SURVEYED_ROWS_MAX
from keycluster.simulations.region.checks.accounts import look_at_accounts
from tests.support.cluster.upgrading_machine import Upgrading
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.expensive_requests import document

LONG = document([]).ljust(20_000)
SHARING = document([], {"AWS": [ACCOUNT, OTHER_ACCOUNT]})


def used(machine: Upgrading) -> int:
    return load_account(machine.state, ACCOUNT).bytes_used


def mismatches(machine: Upgrading) -> list[str]:
    found: list[str] = []
    look_at_accounts(machine.state, lambda _, text: found.append(text))
    return found


def test_a_full_quota_refuses_what_grows_and_nothing_that_revokes() -> None:
    machine = Upgrading()
    machine.upgrade()
    machine.survey()
    key = machine.create_key().key_id
    empty = used(machine)
    machine.create_user("alice")
    machine.create_role("app")
    machine.ok(PutUserPolicy("alice", "long", LONG))
    machine.ok(CreateAlias("alias/a", key))
    access_key = machine.create_access_key("alice").access_key_id
    assert used(machine) > empty + len(LONG)
    machine.ok(SetAccountQuota(ACCOUNT, None, None, used(machine)))
    for body in (
        machine.new_user("bob"),
        machine.new_role("other"),
        PutRolePolicy("app", "long", LONG),
        CreateAlias("alias/b", key),
        CreateUserAccessKey("alice", machine.credential("AKIA")),
    ):
        code, message = machine.refusal(body)
        assert (code, "its quota" in message) == ("LimitExceededException", True)
    machine.ok(machine.new_user("bob"), caller=machine.other)
    machine.ok(SetAccountQuota(ACCOUNT, None, None, 1))
    for body in (
        UpdateUserAccessKey("alice", access_key, False),
        DeleteUserAccessKey("alice", access_key),
        DeleteUserPolicy("alice", "long"),
        DeleteUser("alice"),
        DeleteRole("app"),
        DeleteAlias("alias/a"),
    ):
        machine.ok(body)
    assert used(machine) == empty


def test_the_survey_takes_small_steps_and_refuses_nothing() -> None:
    machine = Upgrading()
    machine.ok(SetAccountQuota(ACCOUNT, None, None, 1))
    for number in range(3 * SURVEYED_ROWS_MAX):
        machine.create_user(f"user{number}")
    for number in range(6):
        machine.create_role(f"role{number}")
        machine.ok(PutRolePolicy(f"role{number}", "long", LONG))
    machine.ok(CountKeys(), caller=machine.region_speaks)
    assert used(machine) == 0
    machine.upgrade()
    assert machine.survey() == 3 + 3 + 1
    assert used(machine) > 6 * len(LONG)
    assert not mismatches(machine)


WRITES = st.lists(st.tuples(st.integers(0, 9), st.integers(0, 3)), max_size=25)


def write(machine: Upgrading, keys: list[str], kind: int, number: int) -> None:
    name, key = f"name{number}", keys[number]
    bodies: list[CommandBody] = [
        machine.new_user(name),
        machine.new_role(name),
        PutUserPolicy(name, "long", LONG),
        DeleteUserPolicy(name, "long"),
        DeleteUser(name),
        CreateUserAccessKey(name, machine.credential("AKIA")),
        CreateAlias(f"alias/{name}", key),
        DeleteAlias(f"alias/{name}"),
        PutKeyPolicy(key, SHARING),
        CountKeys(),
    ]
    machine.apply(bodies[kind], caller=machine.region_speaks if kind == 9 else None)


@settings(max_examples=40, deadline=None)
@given(WRITES, WRITES, st.integers(0, 3))
def test_each_row_is_charged_once_whenever_it_is_written(
    before: list[tuple[int, int]], after: list[tuple[int, int]], surveyed: int
) -> None:
    machine = Upgrading()
    keys = [machine.create_key(description="é" * 8_000).key_id for _ in range(4)]
    for kind, number in before:
        write(machine, keys, kind, number)
    machine.upgrade()
    for kind, number in [(9, 0)] * surveyed + after:
        write(machine, keys, kind, number)
        assert not mismatches(machine)
    machine.survey()
    assert not mismatches(machine)
