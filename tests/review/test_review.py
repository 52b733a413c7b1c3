"""The access review agrees with the report on each single key, and finds what it promises."""

import csv
import io
import re

import pytest
from msgspec.structs import replace

from keycluster.cluster.schema.iam.attachments import AttachUserPolicy
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import AccessDeniedException
from keycluster.reports.access_reports import key_access
from keycluster.reports.csv_cells import csv_cell
from keycluster.reports.role_chains import OUTSIDE
from keycluster.review.findings import Thresholds, csv_rows
from keycluster.review.report import DAY_S, review_account
from keycluster.review.snapshot import read_snapshot
from tests.support.context_on_memory import OTHER_ACCOUNT
from tests.support.full import FULL
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, deny, policy
from tests.support.random_accounts import AUDITED, ISSUER, PROVIDER, RandomAccounts, RegionClient, entries_for
from tests.support.token_issuer import AUDIENCE

ACTIONS = ("kms:Decrypt", "kms:Sign", "kms:PutKeyPolicy")


def quiet(_text):
    pass


def snapshot_of(region, caller=None):
    return RegionClient(region, caller).run(read_snapshot, quiet)


def review_of(region, caller=None):
    return review_account(snapshot_of(region, caller), Thresholds(), quiet)


def cells(review, keys, *, is_indirect):
    """Returns the level of access by key, principal and action."""
    return {
        (key, each.principal, action): level
        for each in review.principals
        for group in each.groups
        for key in (set(keys) - set(group.keys) if group.is_inverted else group.keys)
        for level, actions in (("allowed", group.allowed), ("conditional", group.conditional))
        for action in actions
        if action in ACTIONS and group.is_indirect is is_indirect
    }


def subjects(review, kind):
    return {finding.subject for finding in review.findings if finding.kind == kind}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(150 if FULL else 6))
def test_the_review_agrees_with_the_report_on_each_key(seed):
    world = RandomAccounts(seed)
    keys, client = world.add_keys(14), RegionClient(world.region)
    review = review_of(world.region)
    assert not subjects(review, "unreviewed-key")
    direct, indirect = (cells(review, keys, is_indirect=each) for each in (False, True))
    expected, reached, outside = {}, set(), set()
    for key in keys:
        report = client.run(key_access, key)
        for row in report.principals:
            expected |= {(key, row.principal, name): one.decision.access for one in row.access for name in one.actions}
        reached |= {(key, path.principal, action) for path in report.paths for action in path.actions}
        parties = {each.principal for each in (*report.principals, *report.paths) if each.type in OUTSIDE}
        outside |= {at[0] for at in (*expected, *reached) if at[0] == key and at[1] in parties and at[2] in ACTIONS}
    # A session or outsider also has the keys on which a wider entry stands for it.
    widened = {at for at in direct.keys() - expected.keys() if ":sts:" in at[1] or OTHER_ACCOUNT in at[1]}
    assert all(any((key, each, action) in expected for each in entries_for(arn)) for key, arn, action in widened)
    assert {at: direct[at] for at in direct.keys() - widened} == {
        at: level for at, level in expected.items() if at[2] in ACTIONS
    }
    assert direct
    # The report on one key gives an entry to everybody that any role on the way names. Here a wider one may stand in.
    for key, principal, action in (at for at in reached if at[2] in ACTIONS):
        assert any((key, each, action) in indirect or (key, each, action) in direct for each in entries_for(principal))
    assert {at for at in indirect if at not in expected and at[1].startswith(ROOT.removesuffix("root"))} <= reached
    assert outside <= subjects(review, "public-key") | subjects(review, "shared-key")


@pytest.fixture
def region():
    return PolicyRegion()


def test_it_finds_public_and_shared_keys_and_open_roles(region):
    private, public = region.key(AUDITED), region.key(AUDITED, allow("kms:DescribeKey", "*"))
    granted, through_role = region.key(), region.key()
    region.ask(wire.CreateGrantRequest(key_id=granted, grantee_principal=OTHER_ROOT, operations=("Decrypt",)))
    any_token = trust_policy({"Federated": PROVIDER}, "sts:AssumeRoleWithWebIdentity", **{f"{ISSUER}:aud": AUDIENCE})
    trusts = {"all": trust_policy({"AWS": "*"}), "tokens": any_token, "pod": web_trust_policy()}
    trusts |= {"partner": trust_policy({"AWS": OTHER_ROOT}), "own": trust_policy({"AWS": ROOT})}
    trusts["subjects"] = web_trust_policy("*").replace("StringEquals", "StringLike")
    trusts["characters"] = web_trust_policy("?*").replace("StringEquals", "StringLike")
    trusts["service"] = trust_policy({"Service": "objects.amazonaws.com"}, **{"aws:PrincipalAccount": OTHER_ACCOUNT})
    roles = {name: region.identities.create_role(name, trust_policy=text) for name, text in trusts.items()}
    region.change(PutRolePolicy("partner", "own", policy(allow("kms:Decrypt", Resource=[through_role, private]))))
    review = review_of(region)
    assert subjects(review, "public-key") == {public}
    assert subjects(review, "shared-key") == {granted, through_role}
    assert subjects(review, "open-trust") == {roles["all"], roles["tokens"], roles["subjects"], roles["characters"]}
    assert subjects(review, "outside-trust") == {roles["pod"], roles["partner"], roles["service"]}


def test_an_outsider_has_the_keys_of_its_account_and_the_public_ones(region):
    bob = region.user("bob", account=OTHER_ACCOUNT).principal
    *shared, public = (region.key(AUDITED, allow("kms:Encrypt", name)) for name in (bob, OTHER_ROOT, "*"))
    review = review_of(region)
    assert {each.principal: each.count for each in review.principals} == {bob: 3, OTHER_ROOT: 2, "*": 1, ROOT: 3}
    assert (subjects(review, "shared-key"), subjects(review, "public-key")) == ({*shared}, {public})


def test_a_chain_through_another_account_or_a_condition_is_not_stated_as_fact(region):
    region.ask(wire.CreateGrantRequest(key_id=region.key(), grantee_principal=OTHER_ROOT, operations=("Decrypt",)))
    trusts = {"open": {}, "guarded": {"sts:ExternalId": "x"}}
    roles = {
        name: region.identities.create_role(name, trust_policy=trust_policy({"AWS": ROOT}, **tests))
        for name, tests in trusts.items()
    }
    for name in trusts:
        region.change(PutRolePolicy(name, "own", policy(allow("kms:Decrypt"))))
    ann = region.user("ann", allow("sts:AssumeRole")).principal
    rows = {row[4]: row[0] for row in csv_rows(review_of(region)) if row[1] == ann and row[0].endswith("-assume")}
    assert rows == {roles["open"]: "can-assume", roles["guarded"]: "may-assume", OTHER_ROOT: "may-assume"}


def test_an_outsider_has_the_keys_of_roles_that_trust_its_account(region):
    bob = region.user("bob", account=OTHER_ACCOUNT).principal
    region.key(AUDITED, allow("kms:Encrypt", bob))
    region.identities.create_role("partner", trust_policy=trust_policy({"AWS": OTHER_ROOT}))
    region.change(PutRolePolicy("partner", "own", policy(allow("kms:Decrypt", Resource=region.key()))))
    assert {each.principal: each.count for each in review_of(region).principals}[bob] == 2


@pytest.mark.parametrize("action", ["iam:ListAccessKeys", "iam:GetAccessKeyLastUsed", "kms:ListKeyRotations"])
def test_it_reveals_nothing_whose_own_action_is_denied(region, action):
    region.key()
    auditor = region.user("auditor", allow("*"), deny(action))
    snapshot = snapshot_of(region, auditor)
    assert not (snapshot.keys if action.startswith("kms:") else snapshot.access_keys)
    assert re.match("1 of 1 keys|the access keys of 1 users", review_of(region, auditor).left_out[0])


def test_it_finds_unused_and_old_keys_and_credentials(region):
    rotating, still, deleted, ann = region.key(), region.key(), region.key(), region.user("ann")
    region.ask(wire.EnableKeyRotationRequest(key_id=rotating))
    region.ask(wire.ScheduleKeyDeletionRequest(key_id=deleted))
    snapshot = snapshot_of(region)
    now = snapshot.account.time

    def after(days, *, tracked=now):
        snapshot.account = replace(snapshot.account, time=now + days * DAY_S, tracking_start_date=tracked)
        return review_account(snapshot, Thresholds(), quiet)

    found = [(each.kind, each.subject) for each in after(89).findings]
    assert found == [("unrotated-key", still), ("permanent-credential", ann.principal)]
    assert subjects(after(91), "unused-key") == {rotating, still}
    assert subjects(after(91), "unused-credential") == subjects(after(91), "old-credential") == {ann.principal}
    assert subjects(after(400), "unrotated-key") == {rotating, still}
    for tracked in (None, now + 80 * DAY_S):
        assert not subjects(after(91, tracked=tracked), "unused-key")
        assert "unused keys" in after(91, tracked=tracked).left_out[0]


def test_a_security_auditor_is_told_of_the_keys_that_it_may_not_read(region):
    auditor = region.user("auditor")
    with pytest.raises(AccessDeniedException, match="iam:GetAccountAuthorizationDetails"):
        review_of(region, auditor)
    region.change(AttachUserPolicy("auditor", "arn:aws:iam::aws:policy/SecurityAudit"))
    region.key()
    hidden = region.key(allow(["kms:Describe*", "kms:List*"], ROOT), allow("kms:Decrypt", "*", Sid="Secret"))
    assert "Secret" not in repr(snapshot_of(region, auditor))
    review = review_of(region, auditor)
    assert (review.key_count, subjects(review, "unreviewed-key")) == (1, {hidden})
    assert review.left_out[0].startswith("1 of 2 keys")
    assert next(csv_rows(review))[0] == "not-checked"


def test_hostile_text_stays_text_in_the_export(region):
    hostile = '=cmd|" /C calc"!A0\n@SUM(1);-2'
    region.identities.create_role("app", trust_policy=trust_policy({"AWS": OTHER_ROOT}, **{"sts:ExternalId": hostile}))
    region.user("-user")
    text = io.StringIO()
    csv.writer(text).writerows(map(csv_cell, row) for row in csv_rows(review_of(region)))
    assert "calc" in text.getvalue()
    for row in csv.reader(io.StringIO(text.getvalue())):
        assert len(row) == 5
        assert not any(part.lstrip().startswith(tuple("=+-@")) for cell in row for part in cell.split(";"))
