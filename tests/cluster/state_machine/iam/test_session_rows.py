"""Sessions are revoked with the credentials that they came from, and no role or caller can use up an account's."""

import json

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam import sessions
from keycluster.cluster.schema.iam.access_keys import DeleteUserAccessKey, UpdateUserAccessKey
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, WebIdentity
from keycluster.cluster.schema.iam.inline_policies import PutUserPolicy
from keycluster.cluster.schema.iam.issuers import DeregisterIssuer
from keycluster.cluster.schema.iam.roles import DeleteRole
from keycluster.cluster.schema.iam.sessions import RevokeRoleSessions
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.access_keys import DeactivateAccessKey
from keycluster.cluster.state_machine.iam import sessions as iam_sessions
from keycluster.cluster.state_machine.iam.session_rows import BATCH, needs_cleanup
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.full import FULL
from tests.support.identity_machine import web_trust_policy
from tests.support.session_machine import SessionMachine
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL

THROTTLED = "ThrottlingException"
INDEXES = (Table.SOURCE_SESSIONS, Table.REVOCATIONS, Table.SESSION_COUNTS, Table.ACCOUNT_SESSIONS)


WAYS = {
    "UpdateAccessKey": lambda key, first: UpdateUserAccessKey("alice", key, False),
    "DeleteAccessKey": lambda key, first: DeleteUserAccessKey("alice", key),
    "an operator deactivates the key": lambda key, first: DeactivateAccessKey(key),
    "an operator deactivates the session": lambda key, first: DeactivateAccessKey(first),
    "the session is revoked": lambda key, first: RevokeRoleSessions("", first),
    "the role's sessions are revoked": lambda key, first: RevokeRoleSessions("a", ""),
    "DeleteRole": lambda key, first: DeleteRole("a"),
}


@pytest.mark.parametrize("way", WAYS)
def test_revocation_ends_the_whole_chain_and_nothing_else(way: str) -> None:
    machine = SessionMachine()
    first = machine.assume("a", machine.alice)
    second = machine.assume("b", first)
    chain = first, second, machine.assume("c", second)
    unrelated = machine.assume("b", machine.traveller("bob"))
    assert all(map(machine.works, chain))
    machine.ok(WAYS[way](machine.alice.access_key_id, first.access_key_id))
    assert not any(map(machine.works, chain))
    machine.clean_up()
    assert not any(map(machine.works, chain))
    assert machine.works(unrelated)
    assert (machine.stored, machine.state.count(Table.REVOCATIONS)) == (1, 0)


def test_reactivated_key_starts_new_sessions_and_old_ones_stay_revoked() -> None:
    machine = SessionMachine()
    old = [machine.assume("a", machine.alice) for _ in range(10)]
    for active in (False, True):
        machine.ok(UpdateUserAccessKey("alice", machine.alice.access_key_id, active))
    new = machine.assume("a", replace(machine.alice, credential_version=3))
    for _ in range(2):  # While the revocation is stored, and after it is deleted.
        assert machine.works(new)
        assert not any(map(machine.works, old))
        machine.clean_up()


def test_chain_that_renews_itself_outlives_its_sessions_but_not_its_key() -> None:
    """Expired sessions drop out of the sources, so the chain never gets too long."""
    machine = SessionMachine()
    session = machine.assume("a", machine.alice)
    for _ in range(2 * sessions.SOURCES_MAX):
        machine.pass_time(600)
        session = machine.assume("b", session)
    machine.ok(UpdateUserAccessKey("alice", machine.alice.access_key_id, False))
    assert not machine.works(session)


def test_chain_of_unexpired_sessions_is_limited() -> None:
    machine = SessionMachine()
    session = machine.assume("a", machine.alice)
    for _ in range(sessions.SOURCES_MAX - 2):
        session = machine.assume("a", session)
    code, text = machine.refusal(machine.new_session("a"), caller=machine.caller_with(session))
    assert (code, "chain of sessions is too long" in text) == ("ValidationException", True)


def test_deregistering_an_issuer_revokes_its_sessions_and_replacing_its_keys_does_not() -> None:
    machine = SessionMachine()
    machine.register_issuer()
    machine.create_role("pod", trust_policy=web_trust_policy())
    body = machine.new_web_session("pod")
    first = machine.made(body, caller=machine.web_caller(body.web_identity))
    chain = first, machine.assume("a", first)
    machine.register_issuer()
    assert all(map(machine.works, chain))
    machine.ok(DeregisterIssuer(URL))
    machine.register_issuer()
    assert not any(map(machine.works, chain))


@pytest.mark.parametrize(("version", "is_hidden"), [(7, False), (8, True)])
def test_a_denied_revocation_reveals_nothing_about_the_session(version: int, is_hidden: bool) -> None:
    """Version 7 keeps its message, because the replicated state has it."""
    machine = SessionMachine(version=version)
    live, absent = machine.assume("b", machine.traveller("bob")).access_key_id, "ASIA" + "A" * 16
    about_live, about_absent = (
        machine.refusal(RevokeRoleSessions("", one), caller=machine.alice)[1].replace(one, "ID")
        for one in (live, absent)
    )
    assert ("role/b" not in about_live, about_live == about_absent) == (is_hidden, is_hidden)


def test_revoking_needs_the_permission_on_the_sessions_role() -> None:
    machine = SessionMachine()
    bob = machine.traveller("bob")
    of_a, of_b = (machine.assume(role, bob) for role in "ab")
    allow = {"Effect": "Allow", "Action": "iam:RevokeRoleSessions", "Resource": f"arn:aws:iam::{ACCOUNT}:role/a"}
    machine.ok(PutUserPolicy("alice", "revoke", json.dumps({"Version": "2012-10-17", "Statement": allow})))
    for body in (RevokeRoleSessions("b", ""), RevokeRoleSessions("", of_b.access_key_id)):
        assert machine.code(body, caller=machine.alice) == "AccessDeniedException"
        assert machine.code(body, caller=machine.other) == "NoSuchEntityException"
    assert machine.code(RevokeRoleSessions("", machine.alice.access_key_id)) == "NoSuchEntityException"
    assert machine.code(RevokeRoleSessions("", "")) == "ValidationException"
    assert machine.code(RevokeRoleSessions("a", of_a.access_key_id)) == "ValidationException"
    machine.ok(RevokeRoleSessions("", of_a.access_key_id), caller=machine.alice)
    assert (machine.works(of_a), machine.works(of_b)) == (False, True)


def test_access_key_revokes_its_own_sessions_without_a_permission_in_any_account() -> None:
    machine = SessionMachine()
    gina, gus = machine.guest("gina"), machine.guest("gus")
    session = machine.assume("a", gina)
    body = RevokeRoleSessions("", session.access_key_id)
    assert machine.code(body, caller=gus) == "AccessDeniedException"
    machine.ok(body, caller=gina)
    assert not machine.works(session)


# Quotas.


def test_caller_has_one_quota_for_all_roles_keys_and_chains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "CALLER_SESSIONS_MAX", 3)
    machine = SessionMachine()
    second_key = machine.create_access_key("alice")
    chained = machine.assume("b", machine.assume("a", machine.alice))
    machine.assume("c", second_key)
    for caller in (machine.alice, machine.caller_with(second_key), machine.caller_with(chained)):
        assert machine.code(machine.new_session("c"), caller=caller) == THROTTLED
    machine.assume("c", machine.traveller("bob"))
    machine.ok(DeleteUserAccessKey("alice", machine.alice.access_key_id))
    machine.assume("c", second_key)


def test_another_account_has_one_quota_for_all_its_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "CALLER_SESSIONS_MAX", 2)
    machine = SessionMachine()
    session = machine.assume("b", machine.assume("a", machine.guest("gina")))
    assert (session.origin.started_by, session.origin.access_key_id) == (OTHER_ACCOUNT, "")
    assert machine.code(machine.new_session("c"), caller=machine.guest("gus")) == THROTTLED
    machine.assume("c", machine.alice)


def test_each_subject_of_an_issuer_has_its_own_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "CALLER_SESSIONS_MAX", 1)
    machine = SessionMachine()
    machine.register_issuer()
    machine.create_role("pod", trust_policy=web_trust_policy([SUBJECT, "other"]))

    def code(subject: str) -> str | None:
        token = WebIdentity(URL, (("aud", (AUDIENCE,)), ("sub", (subject,))))
        body = machine.new_web_session("pod", web_identity=token)
        return machine.apply(body, caller=machine.web_caller(token)).error_code

    assert [code(subject) for subject in (SUBJECT, SUBJECT, "other")] == [None, THROTTLED, None]


def test_role_has_a_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "ROLE_SESSIONS_MAX", 2)
    machine = SessionMachine()
    bob = machine.traveller("bob")
    machine.assume("a", machine.alice)
    machine.assume("a", bob)
    assert machine.code(machine.new_session("a"), caller=bob) == THROTTLED
    machine.assume("b", bob)


def test_deleting_a_role_frees_its_sessions_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """An account at its quota can start the next session immediately."""
    count = 3 * BATCH
    monkeypatch.setattr(iam_sessions, "SESSIONS_MAX", count)
    machine = SessionMachine()
    for _ in range(count):
        machine.assume("a", machine.alice)
    assert machine.code(machine.new_session("b"), caller=machine.alice) == THROTTLED
    machine.ok(DeleteRole("a"))
    assert machine.stored == count
    machine.tick()
    assert machine.stored == count - BATCH
    monkeypatch.setattr(iam_sessions, "SESSIONS_MAX", count - BATCH)
    machine.assume("b", machine.alice)
    machine.clean_up()
    assert machine.stored == 1


# Sessions from version 2.


def test_version_2_stores_no_origin_and_revokes_nothing() -> None:
    machine = SessionMachine(version=2)
    session = machine.assume("a", machine.alice)
    machine.ok(DeactivateAccessKey(machine.alice.access_key_id))
    machine.ok(DeleteRole("b"))
    assert (session.origin, machine.works(session)) == (None, True)
    assert not any(map(machine.state.count, INDEXES))
    assert not needs_cleanup(machine.state)


@pytest.mark.parametrize("ticks", [0, 1, 5])
def test_sessions_from_version_2_are_revoked_by_role_or_id_at_any_point_of_the_migration(ticks: int) -> None:
    machine = SessionMachine(version=2)
    old = {role: [machine.assume(role, machine.alice) for _ in range(BATCH)] for role in "abc"}
    machine.ok(DeleteRole("c"))
    machine.apply_payload(encode_version(3), EntryKind.VERSION)
    for _ in range(ticks):
        machine.tick()
    one, *kept = old["b"]
    revoked = [*old["a"], one, machine.assume("b", one), machine.assume("b", old["a"][0])]
    machine.ok(RevokeRoleSessions("a", ""))
    machine.ok(RevokeRoleSessions("", one.access_key_id))
    machine.ok(DeactivateAccessKey(machine.alice.access_key_id))  # Its sessions don't name it.
    kept.append(machine.assume("a", machine.traveller("bob")))
    for _ in range(2):
        assert not any(map(machine.works, revoked))
        assert all(map(machine.works, kept))
        machine.clean_up()
    assert machine.stored == machine.state.count(Table.ACCOUNT_SESSIONS) == len(kept)


class Chains(RuleBasedStateMachine):
    """Compares the lazy revocation with a model that walks the tree of sessions."""

    def __init__(self) -> None:
        super().__init__()
        self.machine = SessionMachine()
        self.started: list[tuple[AccessKeyRecord, AccessKeyRecord | None]] = []  # Each with its parent.
        self.revoked: set[str] = set()

    def is_live(self, session: AccessKeyRecord) -> bool:
        return session.access_key_id not in self.revoked and self.machine.time < session.expires

    def live(self, number: int) -> AccessKeyRecord | None:
        found = [session for session, _ in self.started if self.is_live(session)]
        return found[-1 - number % len(found)] if found else None

    def revoke(self, is_meant) -> None:
        for session, parent in self.started:  # Parents come first.
            if is_meant(session) or (parent is not None and parent.access_key_id in self.revoked):
                self.revoked.add(session.access_key_id)

    @rule(role=st.sampled_from("abc"), chained=st.lists(st.integers(0, 3), max_size=3), hour=st.booleans())
    def assume(self, role: str, chained: list[int], hour: bool) -> None:
        for parent in [self.live(number) for number in chained] or [None]:
            session = self.machine.assume(role, parent or self.machine.alice, seconds=3600 if hour else 900)
            self.started.append((session, parent))

    @rule(number=st.integers(0, 9))
    def revoke_one(self, number: int) -> None:
        if (meant := self.live(number)) is not None:
            self.machine.ok(RevokeRoleSessions("", meant.access_key_id))
            self.revoke(lambda session: session == meant)

    @rule(role=st.sampled_from("abc"), deletes=st.booleans())
    def revoke_role(self, role: str, deletes: bool) -> None:
        unique_id = self.machine.role(role).unique_id
        self.machine.ok(DeleteRole(role) if deletes else RevokeRoleSessions(role, ""))
        if deletes:
            self.machine.open_role(role)
        self.revoke(lambda session: session.identity == unique_id)

    @rule()
    def switch_the_key_off_and_on(self) -> None:
        alice = self.machine.alice
        for active in (False, True):
            self.machine.ok(UpdateUserAccessKey("alice", alice.access_key_id, active))
        self.machine.alice = replace(alice, credential_version=alice.credential_version + 2)
        self.revoke(lambda session: True)

    @rule(seconds=st.sampled_from([0, 500]), ticks=st.booleans())
    def wait(self, seconds: int, ticks: bool) -> None:
        self.machine.pass_time(seconds)
        if ticks:
            self.machine.tick()

    @invariant()
    def sessions_work_as_in_the_model(self) -> None:
        for session, _ in self.started[-8:]:
            assert self.machine.works(session) == self.is_live(session)

    def teardown(self) -> None:
        self.machine.clean_up()
        assert self.machine.stored == sum(self.is_live(session) for session, _ in self.started)
        self.machine.pass_time(3600)
        self.machine.clean_up()
        assert not any(map(self.machine.state.count, INDEXES))


Chains.TestCase.settings = settings(max_examples=300 if FULL else 25, stateful_step_count=25, deadline=None)
TestChains = Chains.TestCase
