"""An operator puts accounts into organisations, and policies see each change in the next decision."""

import pytest

from keycluster.cluster.schema.iam.organisations import (
    AddAccountToOrganisation,
    RemoveAccountFromOrganisation,
    load_membership,
)
from keycluster.cluster.wire import operations as wire
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import IdentityMachine
from tests.support.policy_region import ROOT, PolicyRegion, allow, deny, policy

ORG, UNIT = "o-a1b2c3d4e5", "r-ab12/ou-ab12-11111111"
IN_ORG = {"StringEquals": {"aws:PrincipalOrgID": ORG}}
JOIN, LEAVE = AddAccountToOrganisation(OTHER_ACCOUNT, ORG, UNIT), RemoveAccountFromOrganisation(OTHER_ACCOUNT)


def uses(region, caller, key):
    """Whether the caller may use the key. The node, its cached decision and `apply` must agree."""
    encrypt = wire.EncryptRequest(key_id=key, plaintext=b"x")
    grant = wire.CreateGrantRequest(key_id=key, grantee_principal=ROOT, operations=("Decrypt",))
    (allowed,) = {region.may(caller, request) for request in (encrypt, encrypt, grant)}
    return allowed


@pytest.mark.parametrize(
    "condition",
    [
        IN_ORG,
        {"ForAnyValue:StringEquals": {"aws:PrincipalOrgPaths": f"{ORG}/{UNIT}/"}},
        {"ForAnyValue:StringLike": {"aws:PrincipalOrgPaths": f"{ORG}/*"}},
        {"StringEquals": {"aws:PrincipalOrgID": "${aws:ResourceOrgID}"}},
    ],
)
def test_an_account_has_access_only_while_it_is_a_member(condition):
    region = PolicyRegion()
    region.change(AddAccountToOrganisation(ACCOUNT, ORG, ""))
    carol = region.user("carol", allow("kms:*"), account=OTHER_ACCOUNT)
    key = region.key(allow("kms:*", ROOT), allow("kms:*", "*", Condition=condition))
    assert not uses(region, carol, key)
    region.change(JOIN)
    assert uses(region, carol, key)
    region.change(LEAVE)
    assert not uses(region, carol, key)
    region.change(AddAccountToOrganisation(OTHER_ACCOUNT, "o-another", UNIT))
    assert not uses(region, carol, key)


def test_a_deny_of_foreign_resources_follows_the_keys_account():
    region = PolicyRegion()
    outside = deny("kms:*", Condition={"StringNotEquals": {"aws:ResourceOrgID": ORG}})
    carol = region.user("carol", allow("kms:*"), outside, account=OTHER_ACCOUNT)
    key = region.key(allow("kms:*", "*"))
    region.change(JOIN)
    assert not uses(region, carol, key)
    region.change(AddAccountToOrganisation(ACCOUNT, ORG, ""))
    assert uses(region, carol, key)
    region.change(RemoveAccountFromOrganisation(ACCOUNT))
    assert not uses(region, carol, key)


def test_a_trust_policy_can_name_an_organisation():
    machine = IdentityMachine()
    trust = {"Effect": "Allow", "Principal": {"AWS": "*"}, "Action": "sts:AssumeRole", "Condition": IN_ORG}
    machine.ok(machine.new_role("shared", trust_policy=policy(trust)))
    traveller = machine.traveller("traveller")
    assert machine.code(machine.new_session("shared"), caller=traveller) == "AccessDeniedException"
    machine.ok(AddAccountToOrganisation(ACCOUNT, ORG, ""))
    machine.ok(machine.new_session("shared"), caller=traveller)


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (AddAccountToOrganisation(OTHER_ACCOUNT, "o-another", ""), "ConflictException"),
        (AddAccountToOrganisation("12", ORG, ""), "ValidationException"),
        (AddAccountToOrganisation(OTHER_ACCOUNT, "acme", ""), "ValidationException"),
        (AddAccountToOrganisation(OTHER_ACCOUNT, ORG, "ou-ab12-11111111"), "ValidationException"),
        (AddAccountToOrganisation(OTHER_ACCOUNT, ORG, "r-ab12" + "/ou-a" * 6), "ValidationException"),
        (RemoveAccountFromOrganisation(ACCOUNT), "NotFoundException"),
    ],
)
def test_a_mistake_changes_nothing(body, code):
    machine = IdentityMachine()
    machine.ok(JOIN)
    before = load_membership(machine.state, OTHER_ACCOUNT)
    assert machine.code(body) == code
    assert load_membership(machine.state, OTHER_ACCOUNT) == before


def test_only_operators_change_organisations_and_only_from_version_3():
    machine = IdentityMachine()
    assert machine.code(JOIN, caller=machine.other) == "AccessDeniedException"
    machine.ok(JOIN)
    assert machine.code(LEAVE, caller=machine.other) == "AccessDeniedException"
    assert IdentityMachine(version=2).code(JOIN) == "KMSInternalException"
