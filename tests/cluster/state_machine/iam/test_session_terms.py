"""Session policies, session tags and GetSessionToken in `apply`: versions, expiry, and the rows left behind."""

import pytest

from keycluster.cluster.invariant import InvariantBroken
from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam import sessions
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord
from keycluster.cluster.schema.iam.sessions import GetSessionToken, RevokeRoleSessions
from keycluster.cluster.schema.records import Table, load
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.state_machine.iam import sessions as iam_sessions
from keycluster.cluster.types import SECOND
from keycluster.cluster.versions import version_of
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import MAY_TAKE_ROLES, IdentityMachine
from tests.support.session_machine import SessionMachine


def test_only_sessions_with_policies_or_tags_need_version_3():
    machine = IdentityMachine()
    assert version_of(machine.new_session("a")) == 2
    for fields in ({"policy": "{}"}, {"policy_arns": ("arn",)}, {"tags": (("a", "b"),)}):
        assert version_of(machine.new_session("a", **fields)) == 3


@pytest.mark.parametrize(
    ("seconds", "code"), [(899, "ValidationException"), (129_600, ""), (129_601, "ValidationException")]
)
def test_a_session_token_lasts_15_minutes_to_36_hours(seconds, code):
    machine = IdentityMachine()
    outcome = machine.apply(GetSessionToken(seconds, machine.credential("ASIA")), caller=machine.traveller())
    assert (outcome.error_code or "") == code


def test_a_session_whose_policies_are_missing_is_not_taken_for_one_without_policies():
    machine = IdentityMachine()
    alice = machine.traveller()
    machine.create_role("a")
    machine.made(machine.new_session("a", policy=MAY_TAKE_ROLES), caller=alice)
    [(row, _)] = machine.state.scan(Table.SESSION_TERMS, limit=9)
    session = load(machine.state, Table.ACCESS_KEYS, row[len(ACCOUNT) :], AccessKeyRecord)
    machine.state.delete(Table.SESSION_TERMS, row)
    with pytest.raises(InvariantBroken, match="policies and tags is missing"):
        sessions.load_session_terms(machine.state, session)


def test_expired_sessions_leave_no_rows():
    machine = IdentityMachine()
    alice = machine.traveller()
    machine.create_role("a")
    machine.made(machine.new_session("a", policy=MAY_TAKE_ROLES), caller=alice)
    tokens = [machine.made(GetSessionToken(900, machine.credential("ASIA")), caller=who) for who in (alice, None)]
    machine.time += 901 * SECOND
    for token in tokens:
        assert machine.code(machine.new_session("a"), caller=machine.caller_with(token)) == "ExpiredTokenException"
    machine.ok(Tick(), caller=machine.region_speaks)
    tables = (
        Table.SESSION_TERMS,
        Table.SESSION_ENDS,
        Table.SESSION_COUNTS,
        Table.SOURCE_SESSIONS,
        Table.ACCOUNT_SESSIONS,
    )
    assert [machine.state.count(table) for table in tables] == [0] * 5


def tokens_until_throttled(machine, caller) -> int:
    codes = [
        machine.apply(GetSessionToken(900, machine.credential("ASIA")), caller=caller).error_code for _ in range(9)
    ]
    assert codes[-1] == "ThrottlingException"
    return codes.count(None)


def test_session_tokens_use_up_neither_role_sessions_nor_another_callers_reserve(monkeypatch):
    monkeypatch.setattr(iam_sessions, "SESSIONS_MAX", 1)
    monkeypatch.setattr(sessions, "TOKENS_MAX", 6)
    monkeypatch.setattr(sessions, "TOKENS_RESERVED", 2)
    machine = SessionMachine()
    callers = machine.traveller("greedy"), machine.alice, machine.caller
    assert [tokens_until_throttled(machine, caller) for caller in callers] == [6, 2, 2]
    machine.assume("a", machine.alice)
    assert machine.code(machine.new_session("a"), caller=machine.alice) == "ThrottlingException"


def test_session_tokens_from_version_3_are_indexed_once_after_the_upgrade():
    machine = SessionMachine(version=3)
    old = [machine.made(GetSessionToken(900, machine.credential("ASIA")), caller=machine.alice) for _ in range(40)]
    machine.apply_payload(encode_version(4), EntryKind.VERSION)
    machine.ok(RevokeRoleSessions("", old[0].access_key_id))
    machine.ok(GetSessionToken(900, machine.credential("ASIA")))
    machine.clean_up()
    counted = sessions.count_sessions(machine.state, ACCOUNT, sessions.TOKENS_HOLDER)
    assert machine.state.count(Table.ACCOUNT_SESSIONS) == counted == 40
    machine.pass_time(901)
    machine.clean_up()
    assert machine.state.count(Table.ACCOUNT_SESSIONS) == machine.state.count(Table.SESSION_COUNTS) == 0


@pytest.mark.parametrize(("version", "code"), [(3, "ValidationException"), (4, "InvalidParameterValueException")])
def test_a_mistake_in_session_tags_has_awss_code_from_version_4_on(version, code):
    machine = SessionMachine(version=version)
    assert machine.code(machine.new_session("a", transitive_tag_keys=("none",)), caller=machine.alice) == code
