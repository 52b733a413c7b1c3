"""Bindings, people and operators' sessions after a restore (rule O6)."""

import pytest
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.iam.credentials import WebIdentity, load_access_key
from keycluster.cluster.schema.iam.issuers import fingerprint, load_issuer
from keycluster.cluster.schema.iam.people import is_person_revoked
from keycluster.cluster.schema.region.operator_sessions import StartOperatorSession
from keycluster.cluster.schema.region.operators import BindOperator, RevokePerson, load_bindings, terms_text
from keycluster.cluster.schema.region.restore import ConfirmRestore
from keycluster.cluster.schema.replay.revocations import OPERATOR_KINDS, Revocation
from keycluster.cluster.types import SECOND
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.replay_steps import changes, restore, revocation
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL

TERMS = URL, AUDIENCE, "groups", "platform", "accounts", OTHER_ACCOUNT
BIND = BindOperator("ops", *TERMS, 10)
UNBIND = revocation(Revocation.UNBIND_OPERATOR, "ops")
REVOKE = revocation(Revocation.REVOKE_PERSON, URL, name=SUBJECT)


@pytest.fixture
def machine():
    machine = IdentityMachine()
    machine.register_issuer()
    machine.ok(BIND)
    return machine


def bound_again(terms=TERMS, accounts_max=10):
    return revocation(Revocation.NARROW_BINDING, "ops", value=terms_text(*terms), time=accounts_max)


def test_a_removal_spares_a_binding_that_was_created_after_the_restore(machine):
    restore(machine)
    assert changes(machine, UNBIND)
    assert not load_bindings(machine.state)
    machine.pass_time(1)
    machine.ok(BIND)
    assert not changes(machine, UNBIND)
    assert not changes(machine, bound_again((*TERMS[:-1], ACCOUNT)))


@pytest.mark.parametrize("changed", range(len(TERMS)))
def test_a_name_that_was_bound_again_with_other_terms_is_removed(machine, changed):
    restore(machine)
    assert changes(machine, bound_again((*TERMS[:changed], "other", *TERMS[changed + 1 :])))
    assert not load_bindings(machine.state)


@pytest.mark.parametrize(("accounts_max", "left"), [(3, 3), (10, 10), (50, 10)])
def test_a_name_that_was_bound_again_with_the_same_terms_gets_the_smaller_allowance(machine, accounts_max, left):
    restore(machine)
    assert changes(machine, bound_again(accounts_max=accounts_max)) == (left < 10)
    assert load_bindings(machine.state)["ops"].accounts_left == left


def test_a_closure_removes_its_accounts_bindings_even_without_their_records(machine):
    machine.ok(replace(BIND, name="kept", account=ACCOUNT))
    restore(machine)
    assert changes(machine, revocation(Revocation.CLOSE_ACCOUNT, OTHER_ACCOUNT, time=machine.time // SECOND))
    assert list(load_bindings(machine.state)) == ["kept"]


def test_a_person_is_revoked_even_if_the_backup_lacks_their_issuer():
    machine = IdentityMachine()
    restore(machine)
    assert changes(machine, REVOKE)
    assert is_person_revoked(machine.state, machine.new_web_session("role").web_identity)
    assert machine.code(replace(REVOKE, name="")) == "ValidationException"


def test_a_person_who_is_revoked_in_the_backup_needs_no_replay(machine):
    machine.ok(RevokePerson(URL, SUBJECT))
    restore(machine)
    assert not changes(machine, REVOKE)


@pytest.mark.parametrize("kind", OPERATOR_KINDS)
def test_an_older_region_has_none_of_these_kinds(kind):
    machine = IdentityMachine(version=features.OPERATOR_LOGINS.since - 1)
    restore(machine)
    assert machine.code(replace(REVOKE, kind=kind)) == "KMSInternalException"


def test_a_restore_ends_operators_sessions_and_starts_none_before_its_confirmation(machine):
    def login():
        claims = (("groups", ("platform",)), ("oaud", (AUDIENCE,)), ("sub", (SUBJECT,)))
        token = WebIdentity(URL, claims, key_fingerprint=fingerprint(load_issuer(machine.state, URL).keys[0]))
        times = machine.time, machine.time + 600 * SECOND
        body = StartOperatorSession("ops", OTHER_ACCOUNT, "ann", "", machine.credential("ASIA"), token, *times)
        return body, machine.web_caller(token, OTHER_ACCOUNT)

    body, caller = login()
    session = machine.made(body, caller=caller)
    restore(machine)
    assert load_access_key(machine.state, session.access_key_id) is None
    body, caller = login()
    assert machine.code(body, caller=caller)
    machine.ok(ConfirmRestore())
    machine.ok(body, caller=caller)
