"""Trust anchors, profiles and CRLs in an account's quota and erasure."""

import pytest

from keycluster.cluster.schema.accounts.lifecycle import CloseAccount, CompleteAccountErasure, EraseAccountRows
from keycluster.cluster.schema.iam.standing import still_stands
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import Tick
from keycluster.cluster.schema.region.quotas import CountKeys, SetAccountQuota, load_account
from keycluster.cluster.schema.roles_anywhere import resources as commands
from keycluster.cluster.state_machine.accounts.erasure import has_rows
from keycluster.cluster.state_machine.row_charges import is_surveyed
from tests.support.certificate_machine import (
    ANCHOR,
    CRL,
    OTHER_ID,
    PROFILE,
    CertificateMachine,
    bundle,
    new_anchor,
    new_profile,
    revoking,
)
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT

TABLES = Table.TRUST_ANCHORS, Table.CERTIFICATE_PROFILES, Table.CRLS, Table.CRL_FILES
MANY = range(1, 8_001)
REVOCATIONS = [
    commands.UpdateCrl(CRL, None, bytes(170_000), revoking(*MANY)),
    commands.UpdateTrustAnchor(ANCHOR, None, bundle("new")),
    commands.DisableTrustAnchor(ANCHOR),
    commands.DeleteTrustAnchor(ANCHOR),
    commands.UpdateProfile(PROFILE, None, (), None, None, None, None),
    commands.DisableProfile(PROFILE),
    commands.DeleteProfile(PROFILE),
]


@pytest.fixture
def machine():
    machine = CertificateMachine()
    while not is_surveyed(machine.state):
        machine.ok(CountKeys(), caller=machine.region_speaks)
    return machine


def used(machine):
    return load_account(machine.state, ACCOUNT).bytes_used


@pytest.mark.parametrize(
    ("creation", "deletion"), [(new_anchor, commands.DeleteTrustAnchor), (new_profile, commands.DeleteProfile)]
)
def test_anchors_and_profiles_count_towards_the_quota(machine, creation, deletion):
    before = used(machine)
    machine.ok(creation(id=OTHER_ID))
    assert used(machine) > before
    machine.ok(deletion(OTHER_ID))
    assert used(machine) == before
    machine.ok(SetAccountQuota(ACCOUNT, None, None, before))
    assert machine.code(creation(id=OTHER_ID)) == "LimitExceededException"


@pytest.mark.parametrize("revocation", REVOCATIONS, ids=lambda body: type(body).__name__)
def test_m5_neither_a_full_quota_nor_a_full_disk_blocks_a_revocation(machine, revocation):
    login, caller = machine.new_login()
    session = machine.made(login, caller=caller)
    machine.ok(SetAccountQuota(ACCOUNT, None, None, 1))
    others = [machine.new_crl(2, id=OTHER_ID[:-2] + f"1{number}") for number in range(9)]
    for body in (*others, machine.new_crl(2, enabled=False), commands.EnableCrl(CRL), revocation):
        assert not COMMANDS[type(body)].grows
        machine.ok(body)
    assert not still_stands(machine.state, session)


def test_an_erasure_removes_only_its_accounts_resources(machine):
    machine.ok(machine.new_crl(1))
    kept = [machine.rows()[table] for table in TABLES]
    arn = machine.anchor_arn.replace(ACCOUNT, OTHER_ACCOUNT)
    for body in (new_anchor(), new_profile(role_arns=()), machine.new_crl(1, anchor_arn=arn)):
        machine.ok(body, caller=machine.other)
    machine.ok(CloseAccount(OTHER_ACCOUNT, 7))
    machine.pass_time(8 * 86_400)
    machine.ok(Tick(), caller=machine.region_speaks)
    while has_rows(machine.state, OTHER_ACCOUNT):
        machine.ok(EraseAccountRows(OTHER_ACCOUNT), caller=machine.region_speaks)
    machine.ok(CompleteAccountErasure(OTHER_ACCOUNT), caller=machine.region_speaks)
    assert [machine.rows()[table] for table in TABLES] == kept
