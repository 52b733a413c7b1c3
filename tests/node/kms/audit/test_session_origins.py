"""Each account's records name the part of a session's chain that the account may know."""

from msgspec.structs import replace

from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy
from keycluster.node.kms.audit.record import RecordedCaller, RoleSession
from keycluster.node.kms.audit.session_origins import earlier_callers
from keycluster.node.kms.audit.user_identity import session_origin
from tests.support.context_on_memory import ACCOUNT
from tests.support.identity_machine import MAY_TAKE_ROLES, trust_policy
from tests.support.session_machine import SessionMachine
from tests.support.trail.reading.delivered import record


def shown(machine, session, account):
    origin = earlier_callers(machine.state, machine.region, session)
    caller = RecordedCaller(session.principal, session.identity, RoleSession("", session.created, origin=origin))
    entries = session_origin(replace(record(1, "2026-12-20T04:00", caller=caller), account=account))
    return [(one.get("arn") or one.get("accountId") or one["type"]).rpartition(":")[2] for one in entries]


def test_a_partners_user_is_named_only_to_the_partner():
    machine = SessionMachine()
    session = machine.assume("b", machine.assume("a", machine.guest("carol")))
    assert shown(machine, session, ACCOUNT) == [machine.other.account, "role/a"]
    assert shown(machine, session, machine.other.account) == ["user/carol"]
    assert shown(machine, session, "999999999999") == []


def test_a_caller_that_the_state_has_forgotten_is_marked():
    machine = SessionMachine()
    other = machine.other.account
    machine.ok(machine.new_role("far", trust_policy=trust_policy({"AWS": "*"})), caller=machine.other)
    machine.ok(PutRolePolicy("far", "roles", MAY_TAKE_ROLES), caller=machine.other)
    machine.ok(PutRolePolicy("a", "roles", MAY_TAKE_ROLES))
    far = machine.assume("far", machine.assume("a", machine.alice), role_arn=f"arn:aws:iam::{other}:role/far")
    session = machine.assume("b", far, seconds=3_600)
    assert shown(machine, session, ACCOUNT) == ["user/alice", "role/a", "assumed-role/a/session", other]
    machine.pass_time(2 * 86_400)
    machine.clean_up()
    assert "Unknown" in shown(machine, session, ACCOUNT)
