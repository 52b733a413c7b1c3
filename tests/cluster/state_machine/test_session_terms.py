"""Session policies, session tags and GetSessionToken in `apply`: versions, expiry, and the rows left behind."""

import pytest

from keycluster.cluster.schema.commands import Tick
from keycluster.cluster.schema.identity_commands import GetSessionToken
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import SECOND
from keycluster.cluster.versions import version_of
from tests.support.identity_machine import MAY_TAKE_ROLES, IdentityMachine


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
