"""A stateful Hypothesis test of users, roles, access keys and sessions against a simple model.

The model holds the current entities by name and unique id. It predicts which commands are rejected and how, and whether
the newest credentials are still valid. Finally, a second replica applies the same log and must have the same rows.
"""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.iam.access_keys import CreateUserAccessKey, DeleteUserAccessKey, UpdateUserAccessKey
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, load_access_key
from keycluster.cluster.schema.iam.identities import IdentityCountsRecord, load_identity_counts, roles_of, users_of
from keycluster.cluster.schema.iam.inline_policies import DeleteUserPolicy, PutUserPolicy
from keycluster.cluster.schema.iam.roles import DeleteRole
from keycluster.cluster.schema.iam.users import DeleteUser
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.access_keys import DeactivateAccessKey
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.state_machine.apply import apply_entry
from tests.support.context_on_memory import ACCOUNT, MemoryState
from tests.support.full import FULL
from tests.support.identity_machine import MAY_TAKE_ROLES, IdentityMachine

NAMES = st.sampled_from(["alice", "Alice", "bob"])
ROLES = st.sampled_from(["backup", "BACKUP", "reports"])
MISSING, CONFLICT = "NoSuchEntityException", "DeleteConflictException"


@dataclass
class ModelUser:
    unique_id: str
    keys: dict[str, bool] = field(default_factory=dict)
    """Whether each access key is active."""
    has_policy: bool = False


class IdentityLifecycle(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.machine = IdentityMachine()
        self.users: dict[str, ModelUser] = {}
        self.roles: dict[str, str] = {}
        self.ended: set[str] = set()
        self.started_with: dict[str, AccessKeyRecord] = {}
        self.made: list[AccessKeyRecord] = []
        self.probe = self.machine.new_create_key()

    def send(self, body: CommandBody, refused: str | None = None) -> bool:
        """Applies the root's command, which must end as the model says. Returns whether it was carried out."""
        outcome = self.machine.apply(body)
        assert outcome.error_code == refused, (body, outcome)
        return refused is None

    @initialize()
    def begin_with_one_of_each(self) -> None:
        self.create_user("alice")
        self.give_policy("alice")
        self.create_key("alice")
        self.create_role("backup")
        self.take_role("backup", 0, 900)

    # Users

    @rule(name=NAMES)
    def create_user(self, name: str) -> None:
        body = self.machine.new_user(name)
        if self.send(body, "EntityAlreadyExistsException" if name.lower() in self.users else None):
            self.users[name.lower()] = ModelUser(body.unique_id)

    @rule(name=NAMES)
    def delete_user(self, name: str) -> None:
        user = self.users.get(name.lower())
        refused = MISSING if user is None else CONFLICT if user.keys or user.has_policy else None
        if self.send(DeleteUser(name), refused):
            del self.users[name.lower()]

    @rule(name=NAMES)
    def clear_out_and_delete_user(self, name: str) -> None:
        """It takes four steps in the right order to get rid of one."""
        user = self.users.get(name.lower())
        for access_key_id in tuple(user.keys) if user else ():
            self.delete_key(name, access_key_id)
        if user is not None and user.has_policy:
            self.send(DeleteUserPolicy(name, "roles"))
            user.has_policy = False
        self.delete_user(name)

    @rule(name=NAMES)
    def give_policy(self, name: str) -> None:
        if self.send(PutUserPolicy(name, "roles", MAY_TAKE_ROLES), None if name.lower() in self.users else MISSING):
            self.users[name.lower()].has_policy = True

    # Access keys

    @rule(name=NAMES)
    def create_key(self, name: str) -> None:
        user, credential = self.users.get(name.lower()), self.machine.credential("AKIA")
        refused = MISSING if user is None else "LimitExceededException" if len(user.keys) == 2 else None
        if self.send(CreateUserAccessKey(name, credential), refused) and user is not None:
            user.keys[credential.access_key_id] = True
            self.note(credential.access_key_id)

    @rule(name=NAMES, number=st.integers(0, 5), active=st.booleans())
    def switch_key(self, name: str, number: int, active: bool) -> None:
        user, access_key_id = self.users.get(name.lower()), self.any_key(number)
        refused = None if user is not None and access_key_id in user.keys else MISSING
        if self.send(UpdateUserAccessKey(name, access_key_id, active), refused) and user is not None:
            user.keys[access_key_id] = active
            self.note(access_key_id)

    @rule(name=NAMES, number=st.integers(0, 5))
    def delete_any_key(self, name: str, number: int) -> None:
        self.delete_key(name, self.any_key(number))

    def delete_key(self, name: str, access_key_id: str) -> None:
        user = self.users.get(name.lower())
        refused = None if user is not None and access_key_id in user.keys else MISSING
        if self.send(DeleteUserAccessKey(name, access_key_id), refused) and user is not None:
            del user.keys[access_key_id]

    @rule(number=st.integers(0, 5))
    def withdraw_as_operator(self, number: int) -> None:
        access_key_id = self.any_key(number)
        is_there = load_access_key(self.machine.state, access_key_id) is not None
        if self.send(DeactivateAccessKey(access_key_id), None if is_there else "NotFoundException"):
            self.ended.add(access_key_id)
            for user in self.users.values():
                user.keys.pop(access_key_id, None)

    def any_key(self, number: int) -> str:
        """Returns one of the newest access key ids, which may have been deleted."""
        return self.made[-1 - number % len(self.made)].access_key_id

    def note(self, access_key_id: str) -> None:
        record = load_access_key(self.machine.state, access_key_id)
        assert record is not None
        self.made.append(record)

    # Roles

    @rule(name=ROLES)
    def create_role(self, name: str) -> None:
        body = self.machine.new_role(name, session_seconds_max=43_200)
        if self.send(body, "EntityAlreadyExistsException" if name.lower() in self.roles else None):
            self.roles[name.lower()] = body.unique_id

    @rule(name=ROLES)
    def delete_role(self, name: str) -> None:
        if self.send(DeleteRole(name), None if name.lower() in self.roles else MISSING):
            del self.roles[name.lower()]

    @rule(name=ROLES, number=st.integers(0, 5), seconds=st.sampled_from([900, 1800]))
    def take_role(self, name: str, number: int, seconds: int) -> None:
        """Uses one of the newest credentials. Only a user with the policy succeeds, and only by the role's ARN."""
        by = self.made[-1 - number % len(self.made)]
        body = self.machine.new_session(name, seconds=seconds)
        outcome = self.machine.apply(body, caller=self.machine.caller_with(by))
        owner = next((user for user in self.users.values() if user.unique_id == by.identity), None)
        is_named = name.lower() in self.roles and self.machine.role(name).name == name
        may = self.refusal(by) is None and owner is not None and owner.has_policy and is_named
        assert (outcome.error_code is None) is may, (name, by, outcome)
        if may:
            self.started_with[body.credential.access_key_id] = by
            self.note(body.credential.access_key_id)

    # Time

    @rule(seconds=st.sampled_from([1, 600, 900]))
    def pass_time(self, seconds: int) -> None:
        self.machine.pass_time(seconds)

    @rule()
    def tick(self) -> None:
        self.machine.ok(Tick(), caller=self.machine.region_speaks)

    # Invariants

    def refusal(self, made: AccessKeyRecord) -> str | None:
        """Why a credential isn't good any more, by the model."""
        unknown = "UnrecognizedClientException"
        if made.expires:
            if made.access_key_id in self.ended or made.identity not in self.roles.values():
                return unknown
            if self.refusal(self.started_with[made.access_key_id]):
                return unknown
            is_there = load_access_key(self.machine.state, made.access_key_id) is not None
            return None if self.machine.time < made.expires else "ExpiredTokenException" if is_there else unknown
        owner = next((user for user in self.users.values() if user.unique_id == made.identity), None)
        newest = load_access_key(self.machine.state, made.access_key_id)
        is_newest = newest is not None and newest.version == made.version
        return None if owner is not None and owner.keys.get(made.access_key_id) and is_newest else unknown

    @invariant()
    def credentials_are_as_good_as_the_model_says(self) -> None:
        """Checks the newest credentials. A valid one passes authentication, and is then denied access."""
        for made in self.made[-3:]:
            outcome = self.machine.apply(self.probe, caller=self.machine.caller_with(made))
            assert outcome.error_code == (self.refusal(made) or "AccessDeniedException"), made

    @invariant()
    def rows_are_as_the_model_says(self) -> None:
        state = self.machine.state
        users = {user.name.lower(): user for user in users_of(state, ACCOUNT, limit=10)}
        assert {name: user.unique_id for name, user in users.items()} == {
            name: user.unique_id for name, user in self.users.items()
        }
        assert all(set(users[name].access_keys) == set(user.keys) for name, user in self.users.items())
        assert {role.name.lower(): role.unique_id for role in roles_of(state, ACCOUNT, limit=10)} == self.roles
        sessions = state.count(Table.SESSION_ENDS)
        counts = IdentityCountsRecord(len(self.users), len(self.roles), sessions)
        assert load_identity_counts(state, ACCOUNT) == counts
        assert state.count(Table.IDENTITIES) == len(self.users) + len(self.roles)
        assert state.count(Table.ACCESS_KEYS) == 2 + sessions + sum(len(user.keys) for user in self.users.values())

    def teardown(self) -> None:
        """No row depends on anything but the log."""
        replica = MemoryState()
        for entry in self.machine.entries:
            apply_entry(replica, entry)
        assert {table: rows for table, rows in replica.tables.items() if rows} == self.machine.rows()


IdentityLifecycle.TestCase.settings = settings(
    max_examples=200 if FULL else 25, stateful_step_count=40 if FULL else 30, deadline=None
)
TestIdentityLifecycle = pytest.mark.slow(IdentityLifecycle.TestCase)
