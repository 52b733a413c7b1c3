"""A grant whose origin isn't wholly known never passes for one that is clear."""

import pytest
from msgspec.structs import replace

from keycluster.cluster.raft.messages import EntryKind, encode_version
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy, PutUserPolicy
from keycluster.cluster.schema.iam.sessions import GetSessionToken
from keycluster.cluster.schema.keys.grant_origins import RevokeGrantsMadeBy
from keycluster.cluster.schema.keys.grants import ORIGIN_MAX, UNKNOWN_ORIGIN, CreateGrant, RevokeGrant, load_grant
from keycluster.cluster.schema.region.access_keys import DeactivateAccessKey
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


@pytest.mark.parametrize("version", [7, 8])
def test_repeating_a_named_grant_makes_the_new_access_key_its_origin(version):
    machine = IdentityMachine(version=version)
    key = machine.create_key().key_id
    machine.create_user("app")
    machine.ok(PutUserPolicy("app", "p", policy(allow("kms:*"))))
    old, new = (machine.caller_with(machine.create_access_key("app")) for _ in range(2))
    first = grant(machine, key, old, "named")
    repeated = grant(machine, key, new, "named")
    assert repeated == (replace(first, origin=(new.access_key_id,)) if version == 8 else first)
    machine.ok(RevokeGrantsMadeBy(old.access_key_id, key, (first.grant_id.hex(),)))
    assert load_grant(machine.state, key, first.grant_id) == (repeated if version == 8 else None)


def test_a_grantee_cannot_clear_a_grants_origin_by_repeating_it():
    machine = IdentityMachine()
    key = machine.create_key().key_id
    grant(machine, key, machine.caller)
    for _ in range(3):
        assert OPERATOR_KEY in grant(machine, key, machine.other, "named").origin


def test_an_earlier_revocation_does_not_reach_a_grant_that_is_repeated_later():
    machine = IdentityMachine()
    key = machine.create_key().key_id
    session = machine.caller_with(machine.made(GetSessionToken(900, machine.credential("ASIA"))))
    first = grant(machine, key, machine.caller, "named")
    machine.ok(RevokeGrantsMadeBy(session.access_key_id, "", ()))
    assert grant(machine, key, session, "named") == first
    assert grant(machine, key, machine.other)


def access_keys(machine, user, count):
    machine.create_user(user)
    machine.ok(PutUserPolicy(user, "p", policy(allow("kms:*"))))
    return [machine.caller_with(machine.create_access_key(user)) for _ in range(count)]


@pytest.mark.parametrize("names", [("parent", "child", "sibling"), (None, None, None)])
def test_children_that_allow_create_grant_follow_their_parent_to_the_new_access_key(names):
    machine = IdentityMachine()
    old, new = access_keys(machine, "app", 2)

    def family(key, app):
        callers = (app, machine.other, machine.other)
        return [grant(machine, key, caller, name) for caller, name in zip(callers, names, strict=True)]

    keys = [machine.create_key().key_id for _ in range(8)]  # The grants' ids, and so their order, vary with the key.
    for key in keys:
        family(key, old)
    machine.ok(DeactivateAccessKey(old.access_key_id))
    for key in keys:
        assert {one.origin[-1] for one in family(key, new)} == {new.access_key_id}


def test_another_users_repetition_takes_a_grant_over_only_from_a_withdrawn_access_key():
    machine = IdentityMachine()
    key = machine.create_key().key_id
    [creator], [other] = access_keys(machine, "creator", 1), access_keys(machine, "other", 1)
    first = grant(machine, key, creator, "named")
    assert grant(machine, key, other, "named") == first
    machine.ok(DeactivateAccessKey(creator.access_key_id))
    assert grant(machine, key, other, "named").origin == (other.access_key_id,)
