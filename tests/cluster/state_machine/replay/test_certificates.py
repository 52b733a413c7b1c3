"""Trust anchors, profiles and CRLs after a restore (rule M4). tests/region/backups/ replays them from a real trail."""

import pytest

from keycluster.cluster import features
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.replay.revocations import CERTIFICATE_KINDS, Revocation
from keycluster.cluster.schema.roles_anywhere.resources import EnableTrustAnchor, UpdateProfile
from tests.support.certificate_machine import (
    ANCHOR,
    CRL,
    OTHER_ID,
    PROFILE,
    ROLE,
    CertificateMachine,
    bundle,
    revoking,
)
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.policy_region import allow, policy
from tests.support.replay_steps import changes, restore, revocation

LISTS, MANAGED = policy(allow("kms:ListKeys")), f"arn:aws:iam::{ACCOUNT}:policy/lost"


@pytest.fixture
def machine():
    machine = CertificateMachine()
    machine.ok(machine.new_crl(1))
    restore(machine)
    return machine


def replay(machine, kind, target, **fields):
    return changes(machine, revocation(kind, target, **{"account": ACCOUNT} | fields))


@pytest.mark.parametrize(
    ("keys", "left", "is_enabled"),
    [("new\nold\nlater", ("old", "new"), True), ("new\nlater", ("new",), True), ("later", ("old", "new"), False)],
)
def test_an_anchor_keeps_only_the_cas_that_it_still_had(machine, keys, left, is_enabled):
    replay(machine, Revocation.NARROW_TRUST_ANCHOR, ANCHOR, value=keys)
    assert (machine.anchor.bundle, machine.anchor.enabled) == (bundle(*left), is_enabled)


def test_an_anchor_is_deleted_with_its_crls_and_only_in_its_account(machine):
    assert not replay(machine, Revocation.DELETE_TRUST_ANCHOR, ANCHOR, account=OTHER_ACCOUNT)
    assert replay(machine, Revocation.DELETE_TRUST_ANCHOR, ANCHOR)
    assert not {Table.TRUST_ANCHORS, Table.CRLS, Table.CRL_FILES} & machine.rows().keys()


def test_a_lost_crl_disables_its_anchor_until_it_is_imported_again(machine):
    assert not replay(machine, Revocation.REQUIRE_CRL, ANCHOR, name=CRL, value=revoking(1).digest)
    lost = {"name": CRL, "value": revoking(1, 2).digest}
    assert replay(machine, Revocation.REQUIRE_CRL, ANCHOR, **lost)
    assert not machine.anchor.enabled
    machine.ok(machine.new_crl(1, 2, id=OTHER_ID))
    machine.ok(EnableTrustAnchor(ANCHOR))
    assert not replay(machine, Revocation.REQUIRE_CRL, ANCHOR, **lost)


def test_a_profile_gains_no_role_and_no_time(machine):
    assert replay(machine, Revocation.NARROW_PROFILE_ROLES, PROFILE, value=f"{ROLE}-later\n{ROLE}")
    assert not replay(machine, Revocation.LIMIT_PROFILE_SESSIONS, PROFILE, time=7200)
    assert (machine.profile.role_arns, machine.profile.seconds) == ((ROLE,), 3600)


@pytest.mark.parametrize(
    ("restored", "last", "expected"),
    [
        ("", f"{MANAGED}\n{LISTS}", (LISTS, (MANAGED,), True)),
        (LISTS, f"\n{LISTS}", (LISTS, (), True)),
        (LISTS, f"{MANAGED}\n{LISTS}", (LISTS, (), False)),
        (LISTS, f"\n{policy(allow('*'))}", (LISTS, (), False)),
        (LISTS, "", (LISTS, (), False)),
    ],
)
def test_session_policies_never_allow_more_than_the_backups(machine, restored, last, expected):
    machine.ok(UpdateProfile(PROFILE, None, None, None, None, restored, None))
    replay(machine, Revocation.LIMIT_PROFILE_POLICIES, PROFILE, value=last)
    assert (machine.profile.policy, machine.profile.policy_arns, machine.profile.enabled) == expected


def test_a_malformed_session_policy_is_refused(machine):
    body = revocation(Revocation.LIMIT_PROFILE_POLICIES, PROFILE, account=ACCOUNT, value="\n{}")
    assert machine.code(body) == "MalformedPolicyDocumentException"


@pytest.mark.parametrize("target", [f"trust-anchor/{ANCHOR}", f"profile/{PROFILE}", f"crl/{CRL}"])
def test_a_tag_gets_its_last_value(machine, target):
    for value in ("red", "blue", None):
        assert replay(machine, Revocation.SET_CERTIFICATE_TAG, target, name="team", value=value)


@pytest.mark.parametrize("kind", CERTIFICATE_KINDS)
def test_an_older_region_has_none_of_these_kinds(kind):
    machine = IdentityMachine(version=features.CERTIFICATE_LOGINS.since - 1)
    restore(machine)
    assert machine.code(revocation(kind, ANCHOR, account=ACCOUNT)) == "KMSInternalException"
