"""A grant whose origin isn't wholly known never passes for one that is clear."""

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy
from keycluster.cluster.schema.iam.sessions import GetSessionToken
from keycluster.cluster.schema.keys.grants import ORIGIN_MAX, UNKNOWN_ORIGIN, CreateGrant, RevokeGrant, load_grant
from keycluster.cluster.wire.operations import CreateGrantResponse
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.key_machine import OPERATOR_KEY, OTHER_KEY, bytes_of
from tests.support.policy_region import allow, policy
from tests.support.session_machine import SessionMachine


def grant(machine, key, caller, name=None):
    """Lets the other account decrypt and delegate. Returns the stored grant."""
    body = CreateGrant(
        key=machine.arn(key),
        grantee_principal=f"arn:aws:iam::{OTHER_ACCOUNT}:root",
        retiring_principal=None,
        operations=("Decrypt", "CreateGrant"),
        encryption_context_subset=None,
        encryption_context_equals=None,
        source_arn=None,
        name=name,
        grantee_service_principal=None,
        retiring_service_principal=None,
        drawn=bytes_of(len(machine.entries), count=32),
    )
    grant_id = machine.ok(body, CreateGrantResponse, caller=caller).grant_id
    return load_grant(machine.state, key, bytes.fromhex(grant_id))


def test_a_grant_made_through_an_older_one_has_an_unknown_origin():
    machine = IdentityMachine(version=6)
    key = machine.create_key().key_id
    older = grant(machine, key, machine.caller, "named")
    machine.apply_payload(encode_version(7), EntryKind.VERSION)
    assert older.origin == ()
    assert grant(machine, key, machine.caller, "named") == older
    assert grant(machine, key, machine.other).origin == (OTHER_KEY, UNKNOWN_ORIGIN)


def test_a_long_chain_keeps_its_long_term_access_keys():
    machine = IdentityMachine()
    key = machine.create_key().key_id
    latest = grant(machine, key, machine.caller)
    for _ in range(ORIGIN_MAX):
        session = machine.made(GetSessionToken(900, machine.credential("ASIA")), caller=machine.other)
        parent, latest = latest, grant(machine, key, machine.caller_with(session))
        machine.ok(RevokeGrant(key, parent.grant_id.hex()))
    assert len(latest.origin) == ORIGIN_MAX
    assert {OPERATOR_KEY, OTHER_KEY, session.access_key_id} <= set(latest.origin)
    assert (latest.may_lack("ASIAOTHER"), latest.may_lack("AKIAOTHER")) == (True, False)


def test_a_chain_of_sessions_that_has_lost_an_expired_one_is_not_clear_of_any_session():
    machine = SessionMachine()
    key = machine.create_key().key_id
    machine.ok(PutRolePolicy("a", "p", policy(allow("kms:*"))))
    leaked = machine.assume("a", machine.alice)
    machine.pass_time(600)
    second = machine.assume("a", leaked)
    machine.pass_time(600)
    third = machine.assume("a", second)
    whole, partial = (grant(machine, key, machine.caller_with(one)) for one in (second, machine.assume("a", third)))
    assert leaked.access_key_id in whole.origin
    assert leaked.access_key_id not in partial.origin
    assert (whole.may_lack(leaked.access_key_id), partial.may_lack(leaked.access_key_id)) == (False, True)
    assert not partial.may_lack(OTHER_KEY)
