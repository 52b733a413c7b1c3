"""Services: how an account grants them access, their permissions, and revocation."""

import json

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.roles import DeleteRole, UpdateAssumeRolePolicy
from keycluster.cluster.schema.iam.services import (
    CreateServiceLinkedRole,
    DeleteServiceLinkedRole,
    RegisterService,
    is_managed,
)
from keycluster.cluster.schema.iam.sessions import AssumeRole
from keycluster.cluster.schema.keys.aliases import AliasRecord, CreateAlias, DeleteAlias, UpdateAlias, alias_row
from keycluster.cluster.schema.keys.lifecycle import DisableKey, ScheduleKeyDeletion
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.schema.records import Table, load
from keycluster.cluster.schema.region.access_keys import CreateAccessKey
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.iam import CreateServiceLinkedRoleResponse, DeleteServiceLinkedRoleResponse
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import MAY_TAKE_ROLES, IdentityMachine, trust_policy
from tests.support.key_machine import new_access_key

DENIED = "AccessDeniedException"
SERVICE_ACCOUNT = AccountId("777777777777")
SERVICE_KEY = "AKIASERVICEOBJECTS00"
ROLE = "AWSServiceRoleForObjects"
ROLE_ARN = f"arn:aws:iam::{ACCOUNT}:role/aws-service-role/objects.amazonaws.com/{ROLE}"


class ServiceMachine(IdentityMachine):
    """A region with the service `objects`, which account `ACCOUNT` has let in."""

    def __init__(self) -> None:
        super().__init__()
        self.ok(RegisterService("objects", SERVICE_ACCOUNT))
        self.ok(CreateAccessKey(new_access_key(SERVICE_KEY, SERVICE_ACCOUNT)))
        root = f"arn:aws:iam::{SERVICE_ACCOUNT}:root"
        self.service = Caller(SERVICE_ACCOUNT, root, SERVICE_KEY, 1, "192.0.2.7")
        self.let_in()

    def new_linked_role(self, service: str = "objects.amazonaws.com") -> CreateServiceLinkedRole:
        made = self.new_create_key()
        key_id = KeyId(f"{made.key_id[:14]}8{made.key_id[15:]}")
        return CreateServiceLinkedRole(service, "", self.unique_id("AROA"), key_id, made.backing)

    def let_in(self, caller: Caller | None = None) -> None:
        self.ok(self.new_linked_role(), caller=caller)

    def acting(self, role_arn: str = ROLE_ARN) -> Caller:
        """The service, in a session for the account."""
        body = replace(self.new_session("any"), role_arn=role_arn)
        return self.caller_with(self.made(body, caller=self.service))

    @property
    def managed(self) -> KeyRecord:
        alias = load(self.state, Table.ALIASES, alias_row(ACCOUNT, "alias/aws/objects"), AliasRecord)
        assert alias is not None
        return self.key(alias.key_id)


def test_service_is_let_in() -> None:
    machine = ServiceMachine()
    role, key = machine.role(ROLE), machine.managed
    assert json.loads(role.trust_policy)["Statement"][0]["Principal"] == {"Service": "objects.amazonaws.com"}
    assert (key.account, key.aliases, key.shared_with) == (ACCOUNT, ("alias/aws/objects",), ())
    assert is_managed(key.key_id)
    assert key.rotation_period_days == 365


def test_managed_key_is_nobodys_to_change() -> None:
    """Neither the account's root nor a user with full permissions can modify it."""
    machine = ServiceMachine()
    key_id, alias = machine.managed.key_id, "alias/aws/objects"
    machine.create_user("admin")
    everything = {"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": "*", "Resource": "*"}}
    machine.ok(PutUserPolicy("admin", "all", json.dumps(everything)))
    admin = machine.caller_with(machine.create_access_key("admin"))
    mine = machine.create_key()
    for caller in (None, admin, machine.acting()):
        for body in (
            DisableKey(key_id),
            ScheduleKeyDeletion(key_id, 7),
            PutKeyPolicy(key_id, json.dumps(everything)),
            CreateAlias("alias/other", key_id),
            DeleteAlias(alias),
            UpdateAlias(alias, mine.key_id),
        ):
            assert machine.code(body, caller=caller) == DENIED, body


def test_only_the_service_takes_its_role() -> None:
    machine = ServiceMachine()
    body = replace(machine.new_session("any"), role_arn=ROLE_ARN)
    traveller = machine.traveller()
    assert machine.code(body) == DENIED
    assert machine.code(body, caller=traveller) == DENIED
    assert machine.code(body, caller=machine.other) == DENIED
    assert machine.acting().account == ACCOUNT


def test_service_takes_a_role_that_names_it_and_no_other() -> None:
    """Its root has no right to roles that trust its account: no root has."""
    machine = ServiceMachine()
    named = machine.create_role("named", trust_policy=trust_policy({"Service": "objects.amazonaws.com"}))
    others = [
        machine.create_role("account", trust_policy=trust_policy({"AWS": str(SERVICE_ACCOUNT)})),
        machine.create_role("other", trust_policy=trust_policy({"Service": "s3.amazonaws.com"})),
        machine.create_role("all", trust_policy=trust_policy({"AWS": "*"})),
    ]
    machine.acting(named)
    for arn in others:
        assert machine.code(replace(machine.new_session("any"), role_arn=arn), caller=machine.service) == DENIED


def test_users_of_the_services_account_need_a_policy() -> None:
    machine = ServiceMachine()
    machine.ok(machine.new_user("worker"), caller=machine.service)
    worker = machine.caller_with(
        machine.made(CreateUserAccessKey("worker", machine.credential("AKIA")), caller=machine.service)
    )
    body: AssumeRole = replace(machine.new_session("any"), role_arn=ROLE_ARN)
    assert machine.code(body, caller=worker) == DENIED
    machine.ok(PutUserPolicy("worker", "roles", MAY_TAKE_ROLES), caller=machine.service)
    machine.made(body, caller=worker)


def test_thrown_out_and_let_in_again() -> None:
    """The old session stays good for nothing. The managed key is the same."""
    machine = ServiceMachine()
    session, key = machine.acting(), machine.managed
    answer = machine.ok(DeleteServiceLinkedRole(ROLE), DeleteServiceLinkedRoleResponse)
    assert answer.deletion_task_id.startswith("task/aws-service-role/objects.amazonaws.com/")
    assert machine.code(machine.new_create_key(), caller=session) == "UnrecognizedClientException"
    body = replace(machine.new_session("any"), role_arn=ROLE_ARN)
    assert machine.code(body, caller=machine.service) == DENIED
    machine.let_in()
    assert machine.code(machine.new_create_key(), caller=session) == "UnrecognizedClientException"
    assert machine.managed == key
    machine.made(body, caller=machine.service)


def test_linked_role_is_the_services() -> None:
    machine = ServiceMachine()
    for body in (
        DeleteRole(ROLE),
        UpdateAssumeRolePolicy(ROLE, trust_policy({"AWS": "*"})),
        PutRolePolicy(ROLE, "more", MAY_TAKE_ROLES),
    ):
        assert machine.code(body) == "UnmodifiableEntityException"
    own = machine.new_role("own", path="/aws-service-role/objects.amazonaws.com/")
    assert machine.code(own) == "ValidationException"
    machine.create_role("plain")
    assert machine.code(DeleteServiceLinkedRole("plain")) == "NoSuchEntityException"


def test_letting_in_is_refused() -> None:
    machine = ServiceMachine()
    assert machine.code(machine.new_linked_role()) == "InvalidInputException"
    for unknown in ("s3.amazonaws.com", "objects", "x/y.amazonaws.com", "Objects.amazonaws.com"):
        assert machine.code(machine.new_linked_role(unknown)) == "NoSuchEntityException"
    machine.create_user("alice")
    alice = machine.caller_with(machine.create_access_key("alice"))
    assert machine.code(DeleteServiceLinkedRole(ROLE), caller=alice) == DENIED
    malformed = replace(machine.new_linked_role(), key_id=machine.new_create_key().key_id)
    assert machine.code(malformed, caller=machine.other) == "ValidationException"


@pytest.mark.parametrize(
    ("code", "body"),
    [
        ("AlreadyExistsException", RegisterService("objects", AccountId("888888888888"))),
        ("AlreadyExistsException", RegisterService("backup", SERVICE_ACCOUNT)),
        ("ValidationException", RegisterService("Objects", AccountId("888888888888"))),
        ("ValidationException", RegisterService("a-b", AccountId("888888888888"))),
        ("ValidationException", RegisterService("backup", AccountId("8"))),
    ],
)
def test_registration_is_refused(code: str, body: RegisterService) -> None:
    assert ServiceMachine().code(body) == code


def test_only_operators_register_services() -> None:
    machine = ServiceMachine()
    assert machine.code(RegisterService("backup", OTHER_ACCOUNT), caller=machine.other) == DENIED


def test_answer_describes_the_role() -> None:
    machine = ServiceMachine()
    answer = machine.ok(machine.new_linked_role(), CreateServiceLinkedRoleResponse, caller=machine.other)
    assert answer.role is not None
    assert answer.role.arn == ROLE_ARN.replace(ACCOUNT, OTHER_ACCOUNT)
