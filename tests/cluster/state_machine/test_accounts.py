"""Accounts' life cycle and the guardrail in `apply` (docs/internals/decisions/accounts.md)."""

import json
from types import SimpleNamespace

import pytest

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.accounts.guardrail import ResetKeyPolicy, SetGuardrail
from keycluster.cluster.schema.accounts.lifecycle import (
    CloseAccount,
    CreateAccount,
    NameAccount,
    NewAdministratorRole,
    ResumeAccounts,
    SuspendAccount,
)
from keycluster.cluster.schema.accounts.records import AccountState, is_account, load_suspension
from keycluster.cluster.schema.commands import region_caller
from keycluster.cluster.schema.iam.attachments import AttachGroupPolicy, AttachRolePolicy
from keycluster.cluster.schema.iam.boundaries import PutUserPermissionsBoundary
from keycluster.cluster.schema.iam.credentials import load_access_key
from keycluster.cluster.schema.iam.groups import AddUserToGroup
from keycluster.cluster.schema.iam.identities import IdentityCountsRecord, load_identity_counts
from keycluster.cluster.schema.iam.instance_profiles import AddRoleToInstanceProfile, CreateInstanceProfile
from keycluster.cluster.schema.iam.managed_policies import CreatePolicyVersion
from keycluster.cluster.schema.iam.oidc_providers import CreateProvider, DeleteProvider
from keycluster.cluster.schema.iam.organisations import AddAccountToOrganisation
from keycluster.cluster.schema.iam.sessions import GetSessionToken
from keycluster.cluster.schema.keys.lifecycle import CompleteKeyDeletion, DisableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.access_keys import CreateAccessKey, CreateScopedAccessKey
from keycluster.cluster.schema.region.clock import ConfirmTime, CorrectTime, Tick
from keycluster.cluster.schema.region.quotas import CountKeys, load_account
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import admin
from keycluster.node.kms.upkeep.maintenance import Maintenance
from tests.support.cluster.recovery_commands import restore
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.iam_machine import ADMINISTRATOR, ENCRYPTS, IamMachine
from tests.support.identity_machine import IdentityMachine, trust_policy
from tests.support.key_machine import OPERATOR_KEY, OTHER_KEY, caller_of, new_access_key
from tests.support.token_issuer import URL

DAY = 86_400
NEW = "555500001111"
DENIED = "AccessDeniedException"


@pytest.fixture
def machine():
    machine = IamMachine()
    for _ in range(3):
        machine.ok(CountKeys(), caller=machine.region_speaks)
    return machine


def maintain(machine):
    """Does what the leader does, until nothing is due."""
    clocks = SimpleNamespace(median_clock=machine.time)
    consensus = SimpleNamespace(view=machine.state, cluster_time=lambda: machine.time, status=lambda: clocks)
    leader = Maintenance(node="node-a", consensus=consensus, keyring=None, entropy=None)
    commands = [Tick()]
    while commands:
        for body in commands:
            machine.ok(body, caller=region_caller("node-a"))
        commands = leader.due()


def state_of(machine, account=OTHER_ACCOUNT):
    suspension = load_suspension(machine.state, account)
    return AccountState.ACTIVE if suspension is None else suspension.state


def creation(name="acme", account=NEW, *, is_chosen=False):
    return CreateAccount(name, account, is_chosen, new_access_key(f"AKIAROOT{account}", account), None)


def scoped(machine, scope, accounts_max=0):
    access_key_id = f"AKIA{scope.upper():0<16}"
    machine.ok(CreateScopedAccessKey(new_access_key(access_key_id, ACCOUNT), scope, accounts_max))
    return caller_of(ACCOUNT, access_key_id)


def guardrail(action, **condition):
    statement = {"Effect": "Deny", "Action": action, "Resource": "*"} | ({"Condition": condition} if condition else {})
    return SetGuardrail(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


def test_the_upgrade_registers_accounts_that_have_only_a_root_key():
    machine = IdentityMachine(version=6)
    machine.ok(GetSessionToken(900, machine.credential("ASIA")), caller=machine.other)
    machine.ok(CreateAccessKey(new_access_key("ZZZZAFTERTHESESSIONS", NEW)))
    assert not is_account(machine.state, NEW)
    machine.apply_payload(encode_version(7), EntryKind.VERSION)
    assert sorted(machine.rows()[Table.ACCOUNTS]) == sorted(one.encode() for one in (ACCOUNT, OTHER_ACCOUNT, NEW))
    assert {row[12:].decode() for row in machine.rows()[Table.ROOT_KEYS]} == {OTHER_KEY, "ZZZZAFTERTHESESSIONS"}


def test_repeating_a_creation_changes_nothing_and_other_parameters_fail(machine):
    first = machine.ok(creation(), admin.CreateAccountResponse)
    assert (first.account, first.is_new, first.access_key_id) == (NEW, True, f"AKIAROOT{NEW}")
    assert load_account(machine.state, NEW).creator == OPERATOR_KEY
    again = machine.ok(creation(account="555500002222"), admin.CreateAccountResponse)
    assert (again.account, again.is_new, again.access_key_id) == (NEW, False, None)
    assert not is_account(machine.state, "555500002222")
    role = NewAdministratorRole("admin", machine.unique_id("AROA"), trust_policy({"AWS": ACCOUNT}))
    for other in (
        CreateAccount("acme", "555500003333", False, None, role),
        creation(account="555500003333", is_chosen=True),
        creation("other", OTHER_ACCOUNT, is_chosen=True),
    ):
        assert machine.code(other) == "AlreadyExistsException"


def test_a_name_never_moves_and_is_no_id(machine):
    machine.ok(NameAccount(OTHER_ACCOUNT, "old"))
    machine.ok(NameAccount(OTHER_ACCOUNT, "old"))
    assert machine.code(NameAccount(OTHER_ACCOUNT, "new")) == "ConflictException"
    assert machine.code(NameAccount(ACCOUNT, "old")) == "AlreadyExistsException"
    assert machine.code(NameAccount(ACCOUNT, OTHER_ACCOUNT)) == "ValidationException"
    assert machine.code(NameAccount(NEW, "nobody")) == "NotFoundException"


def test_the_scope_accounts_creates_its_number_of_accounts_with_random_ids(machine):
    onboarder, daily = scoped(machine, "accounts", 1), scoped(machine, "daily")
    assert machine.code(creation(), caller=daily) == DENIED
    assert machine.code(creation(is_chosen=True), caller=onboarder) == DENIED
    machine.ok(creation(), caller=onboarder)
    machine.ok(creation(), caller=onboarder)
    assert machine.code(creation("second", "555500002222"), caller=onboarder) == "LimitExceededException"
    assert b"CreateAccount" not in machine.rows()[Table.CUSTODY_CHANGES]
    for caller in (onboarder, daily):
        machine.ok(SuspendAccount(NEW), caller=caller)
        for body in (ResumeAccounts((NEW,)), CloseAccount(NEW, 7), SetGuardrail(None), ResetKeyPolicy("key")):
            assert machine.code(body, caller=caller) == DENIED


def test_a_suspension_stops_sessions_in_other_accounts_and_roles_for_others(machine):
    machine.ok(machine.new_role("guest", trust_policy=trust_policy({"AWS": ACCOUNT})), caller=machine.other)
    alice = machine.traveller()

    def visit():
        return machine.new_session("guest", role_arn=f"arn:aws:iam::{OTHER_ACCOUNT}:role/guest")

    machine.ok(body := visit(), caller=alice)
    session = machine.caller_with(load_access_key(machine.state, body.credential.access_key_id))
    machine.ok(SuspendAccount(ACCOUNT))
    assert "can't be used at present" in machine.refusal(machine.new_create_key(), caller=session)[1]
    assert "suspended" in machine.refusal(machine.new_create_key())[1]  # The operator, as its account's root.
    machine.ok(SuspendAccount(OTHER_ACCOUNT))
    machine.ok(ResumeAccounts((ACCOUNT,)))
    outcome = machine.apply(visit(), caller=alice)
    assert outcome.error_code == DENIED
    assert "suspended" not in outcome.error_message
    assert (outcome.denial.account, outcome.denial.reason) == (OTHER_ACCOUNT, "SUSPENDED")
    machine.ok(ResumeAccounts((OTHER_ACCOUNT,)))
    machine.ok(visit(), caller=alice)


def test_waiting_periods_stop_during_each_suspension(machine):
    keys = [machine.create_key(caller=machine.other).key_id for _ in range(40)]
    for key_id in keys:
        machine.ok(ScheduleKeyDeletion(key_id, 7), caller=machine.other)
    date = machine.key(keys[0]).deletion_at
    for _ in range(2):  # The second suspension begins before the first one's sweep is complete.
        machine.pass_time(DAY)
        machine.ok(SuspendAccount(OTHER_ACCOUNT))
        machine.pass_time(10 * DAY)
        machine.ok(ResumeAccounts((OTHER_ACCOUNT,)))
        assert machine.code(CompleteKeyDeletion(keys[0], date), caller=machine.region_speaks)
    machine.pass_time(1)
    machine.ok(ScheduleKeyDeletion(late := machine.create_key(caller=machine.other).key_id, 7), caller=machine.other)
    maintain(machine)
    assert {machine.key(key_id).deletion_at for key_id in keys} == {date + 20 * DAY * SECOND}
    assert machine.key(late).deletion_at == machine.time + 7 * DAY * SECOND
    machine.pass_time(5 * DAY - 2)
    maintain(machine)
    assert load_account(machine.state, OTHER_ACCOUNT).keys == 41
    machine.pass_time(1)
    maintain(machine)
    assert load_account(machine.state, OTHER_ACCOUNT).keys == 1


def test_a_closure_erases_all_but_operators_keys_and_its_own_evidence(machine):
    machine.ok(CreateAccessKey(new_access_key("AKIAROOT000000000000", ACCOUNT)))
    for number in range(40):
        machine.create_key()
        machine.traveller(f"user{number}")
        machine.ok(machine.new_role(f"role{number}"))
    kept = machine.create_key(caller=machine.other).key_id
    machine.ok(CloseAccount(ACCOUNT, 7))
    machine.pass_time(7 * DAY - 1)
    maintain(machine)
    assert (state_of(machine, ACCOUNT), load_account(machine.state, ACCOUNT).keys) == (AccountState.CLOSING, 40)
    machine.pass_time(1)
    maintain(machine)
    rows, account = machine.rows(), load_account(machine.state, ACCOUNT)
    assert (state_of(machine, ACCOUNT), account.keys, account.bytes_used) == (AccountState.CLOSED, 0, 0)
    left = {Table(table) for table, some in rows.items() if any(row.startswith(ACCOUNT.encode()) for row in some)}
    assert left == {Table.ACCOUNTS, Table.SUSPENSIONS, Table.IDENTITY_COUNTS}
    assert set(rows[Table.ACCESS_KEYS]) == {OPERATOR_KEY.encode(), OTHER_KEY.encode()}
    assert list(rows[Table.KEYS]) == [kept.encode()]
    assert not {Table.IDENTITIES, Table.DUE} & rows.keys()
    for reuse in (ResumeAccounts((ACCOUNT,)), CreateAccessKey(new_access_key("AKIAROOT000000000001", ACCOUNT))):
        assert machine.code(reuse) == "ConflictException"
    assert machine.code(creation(account=ACCOUNT, is_chosen=True)) == "AlreadyExistsException"


def test_an_erasure_leaves_no_iam_object_and_nothing_counted(machine):
    user, role, group = "alice", "worker", "team"
    machine.traveller(user)
    machine.create_role(role)
    machine.create_group(group)
    arn = machine.create_policy("encrypts")
    machine.register_issuer()
    for body in (
        CreatePolicyVersion(arn, ENCRYPTS, True),
        AddUserToGroup(group, user),
        AttachGroupPolicy(group, arn),
        AttachRolePolicy(role, ADMINISTRATOR),
        PutUserPermissionsBoundary(user, arn),
        CreateInstanceProfile("profile", "/", machine.unique_id("AIPA"), ()),
        AddRoleToInstanceProfile("profile", role),
        CreateProvider("https://other.example", ("app",), (), ()),
        CreateProvider(URL, ("app",), (), ()),
        DeleteProvider(f"arn:aws:iam::{ACCOUNT}:oidc-provider/{URL.removeprefix('https://')}"),
        AddAccountToOrganisation(ACCOUNT, "o-abcdefghij", ""),
        GetSessionToken(900, machine.credential("ASIA")),
        CloseAccount(ACCOUNT, 7),
    ):
        machine.ok(body)
    machine.pass_time(7 * DAY)
    maintain(machine)
    machine.ok(CountKeys(), caller=machine.region_speaks)  # The recheck of the account's policies.
    left = {Table(table) for table, some in machine.rows().items() if any(ACCOUNT.encode() in row for row in some)}
    assert left == {Table.ACCOUNTS, Table.SUSPENSIONS, Table.IDENTITY_COUNTS}
    assert (state_of(machine, ACCOUNT), load_account(machine.state, ACCOUNT).bytes_used) == (AccountState.CLOSED, 0)
    assert load_identity_counts(machine.state, ACCOUNT) == IdentityCountsRecord()


def test_a_cancelled_closure_loses_nothing(machine):
    key_id = machine.create_key(caller=machine.other).key_id
    machine.ok(CloseAccount(OTHER_ACCOUNT, 7))
    date = load_suspension(machine.state, OTHER_ACCOUNT).closes_at
    machine.pass_time(8 * DAY)
    machine.ok(ResumeAccounts((OTHER_ACCOUNT,)))
    assert machine.code(CompleteKeyDeletion(key_id, date), caller=machine.region_speaks)
    maintain(machine)
    machine.ok(DisableKey(key_id), caller=machine.other)
    assert not {Table.DUE, Table.WAITING_PERIODS, Table.SUSPENSIONS, Table.ACCOUNT_SWEEPS} & machine.rows().keys()


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_clock_jump_erases_nothing_until_it_is_confirmed(machine, is_confirmed):
    machine.ok(CloseAccount(OTHER_ACCOUNT, 7))
    machine.pass_time(8 * DAY, running=False)
    if is_confirmed:
        machine.ok(ConfirmTime())
    maintain(machine)
    assert state_of(machine) is (AccountState.CLOSED if is_confirmed else AccountState.CLOSING)


def test_a_closure_that_fast_clocks_dated_ends_after_its_period(machine):
    machine.pass_time(100 * DAY, running=False)
    machine.ok(CloseAccount(OTHER_ACCOUNT, 7))
    machine.pass_time(-100 * DAY, running=False)
    machine.ok(CorrectTime(machine.time), caller=machine.region_speaks)
    for seconds, state in ((0, AccountState.CLOSING), (7 * DAY - 1, AccountState.CLOSING), (1, AccountState.CLOSED)):
        machine.pass_time(seconds)
        maintain(machine)
        assert state_of(machine) is state


def test_an_unconfirmed_restore_erases_nothing(machine):
    key_id = machine.create_key(caller=machine.other).key_id
    machine.ok(CloseAccount(OTHER_ACCOUNT, 7))
    machine.ok(restore(machine), caller=machine.region_speaks)
    machine.pass_time(30 * DAY)
    maintain(machine)
    date = load_suspension(machine.state, OTHER_ACCOUNT).closes_at
    assert machine.code(CompleteKeyDeletion(key_id, date), caller=machine.region_speaks)
    assert load_key(machine.state, key_id) is not None


def test_the_guardrail_binds_roots_of_the_accounts_that_it_selects(machine):
    mine, theirs = machine.create_key().key_id, machine.create_key(caller=machine.other).key_id
    machine.ok(guardrail("*", StringEquals={"aws:PrincipalAccount": ACCOUNT}))
    for body in (DisableKey(mine), machine.new_create_key(), GetSessionToken(900, machine.credential("ASIA"))):
        assert machine.refusal(body)[1].endswith("with an explicit deny in a guardrail")
    machine.ok(DisableKey(theirs), caller=machine.other)
    machine.ok(SetGuardrail(None))
    machine.ok(DisableKey(mine))


def test_a_guardrail_only_denies(machine):
    allowing = SetGuardrail(guardrail("kms:*").policy.replace("Deny", "Allow"))
    assert "can only deny" in machine.refusal(allowing)[1]


def test_an_operator_resets_a_policy_that_locks_its_account_out(machine):
    statement = {"Effect": "Allow", "Principal": {"AWS": ACCOUNT}, "Action": "kms:Decrypt", "Resource": "*"}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    key_id = machine.create_key(caller=machine.other, policy=policy, bypasses_lockout_check=True).key_id
    assert machine.code(DisableKey(key_id), caller=machine.other) == DENIED
    assert machine.arn(key_id, OTHER_ACCOUNT) in machine.apply(ResetKeyPolicy(key_id)).receipt.resources
    machine.ok(DisableKey(key_id), caller=machine.other)
    assert Table.SHARED_KEYS not in machine.rows()
