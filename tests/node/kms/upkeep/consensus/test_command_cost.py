"""The cost of a command depends on the state that it touches."""

import pytest

from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.commands import Caller, CommandBody, encode_command, region_caller
from keycluster.cluster.schema.iam.attachments import AttachGroupPolicy
from keycluster.cluster.schema.iam.groups import AddUserToGroup
from keycluster.cluster.schema.iam.inline_policies import DeleteUserPolicy, PutUserPolicy
from keycluster.cluster.schema.iam.user_role_policy_tags import TagPolicy, UntagPolicy
from keycluster.cluster.schema.keys.aliases import AliasRecord, DeleteAlias, alias_row
from keycluster.cluster.schema.keys.lifecycle import CreateKey, DisableKey
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import KeyRecord, KeyState, key_row
from keycluster.cluster.schema.records import Table, encode_record
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.roles_anywhere.records import (
    CRL_ENTRIES_MAX,
    ENTRY_BYTES,
    CrlRecord,
    Revocations,
    resource_row,
)
from keycluster.cluster.schema.roles_anywhere.resources import (
    DisableCrl,
    EnableCrl,
    ImportCrl,
    TagCertificateResource,
    UpdateCrl,
)
from keycluster.cluster.types import AccountId, ClusterTime, KeyId
from keycluster.node.kms.upkeep.consensus.command_cost import SMALLEST, UNIT_BYTES, CommandCost, cost_of
from tests.support.context_on_memory import MemoryState
from tests.support.expensive_requests import document, largest
from tests.support.iam_machine import ENCRYPTS, IamMachine
from tests.support.identity_machine import IdentityMachine, trust_policy
from tests.support.policy_region import allow

ACCOUNT = AccountId("111122223333")
KEY = KeyId("1234abcd-12ab-34cd-56ef-1234567890ab")
CALLER = Caller(ACCOUNT, "arn", "AKIAEXAMPLE", 1, "127.0.0.1")


@pytest.fixture
def state() -> MemoryState:
    """One key with a row of three units, and its alias."""
    made = MemoryState()
    made.put(
        Table.KEYS,
        key_row(KEY),
        encode_record(KeyRecord(KEY, ACCOUNT, ClusterTime(1), KeyState.ENABLED, (), description="x" * 3 * UNIT_BYTES)),
    )
    alias = encode_record(AliasRecord(KEY, ClusterTime(1), ClusterTime(1)))
    made.put(Table.ALIASES, alias_row(ACCOUNT, "alias/large"), alias)
    return made


@pytest.mark.parametrize(
    "body",
    [
        DisableKey(KEY),
        DisableKey(f"arn:aws:kms:us-east-1:{ACCOUNT}:key/{KEY}"),
        DeleteAlias("alias/large"),
    ],
)
def test_a_change_counts_what_it_rewrites(state: MemoryState, body: CommandBody) -> None:
    """The cost is the same for every way of naming the key."""
    assert cost_of(encode_command(body, CALLER), state) == CommandCost(units=4, grows=False)


def test_a_crl_counts_its_row_and_the_entries_that_it_enforces(state: MemoryState) -> None:
    """Enabling the largest one holds up `apply` for a fifth of a second, though the command has only its id."""
    revocations = Revocations("CN=CA", ClusterTime(1), bytes(ENTRY_BYTES * CRL_ENTRIES_MAX))
    crl = CrlRecord(ACCOUNT, KEY, "crl", False, ClusterTime(1), ClusterTime(1), (), KEY, revocations)
    state.put(Table.CRLS, resource_row(ACCOUNT, KEY), encode_record(crl))

    def units(body: CommandBody) -> int:
        return cost_of(encode_command(body, CALLER), state).units

    assert units(DisableCrl(KEY)) == units(TagCertificateResource(f"arn:crl/{KEY}", ())) == 63
    assert units(EnableCrl(KEY)) == units(UpdateCrl(KEY, None, b"", revocations)) == 1_063
    assert units(ImportCrl(KEY, "crl", True, (), "arn", b"", revocations)) == 1_063


def test_a_large_new_key_counts_its_texts(state: MemoryState) -> None:
    """They are in the command."""
    body = CreateKey(KEY, NewBackingKey(b"id", b"token"), "x" * 5 * UNIT_BYTES, None, ())
    assert cost_of(encode_command(body, CALLER), state) == CommandCost(units=6, grows=True)


@pytest.mark.parametrize(
    "command",
    [
        b"no command",
        encode_command(DisableKey("no such key"), CALLER),
        encode_command(DeleteAlias("alias/none"), CALLER),
        encode_command(Tick(), region_caller("n1")),
    ],
)
def test_what_meets_no_key_counts_once(state: MemoryState, command: bytes) -> None:
    """`apply` refuses it, or it concerns no key."""
    assert cost_of(command, state) == SMALLEST


def units(machine: IdentityMachine, body: CommandBody, caller: Caller | None = None) -> int:
    return cost_of(encode_command(body, caller or machine.caller), machine.state).units


def test_a_small_command_pays_for_the_policies_that_decide_about_it() -> None:
    """The caller's own, and the trust policy of a role. Short ones cost nothing."""
    machine = IdentityMachine()
    alice = machine.traveller()
    machine.create_role("plain")
    machine.create_role("long", trust_policy=trust_policy({"AWS": ACCOUNT}).ljust(8_192))
    assert units(machine, DeleteAlias("alias/none"), alice) == units(machine, machine.new_session("plain"), alice) == 1
    assert units(machine, machine.new_session("long"), alice) == 3
    machine.ok(PutUserPolicy("alice", "p", document([]).ljust(30_000)))
    assert units(machine, DeleteAlias("alias/none"), alice) == 8
    assert units(machine, DeleteUserPolicy("alice", "none")) == 30  # It may rewrite her row.
    machine.ok(PutUserPolicy("alice", "p", document(largest("question marks"))))
    assert units(machine, DeleteAlias("alias/none"), alice) > 4


def test_a_new_policy_pays_for_the_users_that_it_names() -> None:
    machine = IdentityMachine()
    policy = document([], {"AWS": [f"arn:aws:iam::{ACCOUNT}:user/{number}" for number in range(400)]})
    assert units(machine, PutKeyPolicy(KEY, policy)) > 100


def test_managed_policies_and_groups_count() -> None:
    """A caller's policies count however they reach it, and so do those that `apply` compiles for a new member."""
    machine = IamMachine()
    member, arn = machine.delegate("ann", allow("iam:*")), machine.create_policy("long", ENCRYPTS + " " * 20_000)
    machine.create_user("bob"), machine.create_group("staff")
    join, untag = AddUserToGroup("staff", "bob"), UntagPolicy(arn, ("a",))

    def costs() -> list[int]:
        commands = ((DisableKey(KEY), member), (join, machine.caller), (untag, machine.caller))
        return [cost_of(encode_command(*command), machine.state).units for command in commands]

    assert costs() == [1, 1, 1]
    machine.ok(AttachGroupPolicy("staff", arn))
    machine.ok(AddUserToGroup("staff", "ann"))
    machine.ok(TagPolicy(arn, tuple((f"k{number}", "v" * 256) for number in range(16))))
    assert costs() == [5, 5, 5]
