"""The reports on a key's access miss nobody who can really use the key, or whose real decisions change."""

from collections import Counter

import pytest

from keycluster.cluster.authorisation.analysis.candidates import UNKNOWN_ACCOUNT
from keycluster.cluster.schema.iam.inline_policies import PutRolePolicy
from keycluster.cluster.schema.iam.roles import UpdateAssumeRolePolicy
from keycluster.cluster.schema.iam.services import RegisterService
from keycluster.cluster.schema.iam.sessions import RevokeRoleSessions
from keycluster.cluster.schema.keys.policies import PutKeyPolicy
from keycluster.cluster.wire.errors import ValidationException
from keycluster.reports.access_reports import current_exposures, direction, key_access, policy_preview, policy_risks
from keycluster.review.findings import Thresholds
from keycluster.review.report import review_account
from keycluster.review.snapshot import read_snapshot
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.full import FULL
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, policy
from tests.support.random_accounts import ADMIN, PROVIDER, RandomAccounts, RegionClient, entries_for
from tests.support.token_issuer import SUBJECT

BATCHES, BATCH_SIZE = (20, 25) if FULL else (1, 25)
RED = {"StringEquals": {"kms:EncryptionContext:team": "red"}}
OFFICE = {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}


def is_covered(origin, listed):
    """Another account's user may also appear as a role of that account, whose trust policy is hidden."""
    is_under_role = OTHER_ACCOUNT in origin and any(OTHER_ACCOUNT in arn and "role/" in arn for arn in listed)
    return is_under_role or not entries_for(origin).isdisjoint(listed)


def decrypting(rows, paths=()):
    direct = {row.principal for row in rows for one in row.access if "kms:Decrypt" in one.actions}
    return direct | {path.principal for path in paths if "kms:Decrypt" in path.actions}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("batch", range(BATCHES))
@pytest.mark.nightly
def test_the_matrix_and_the_preview_miss_nobody_in_random_accounts(batch):
    counts = Counter()
    for seed in range(batch * BATCH_SIZE, (batch + 1) * BATCH_SIZE):
        world = RandomAccounts(seed)
        client, reachable = RegionClient(world.region), world.reachable()
        old = [world.key_statement() for _ in range(world.draw.randint(1, 4))]
        new = [*world.draw.sample(old, world.draw.randint(len(old) - 1, len(old))), world.key_statement()]
        world.put_key_policy(policy(ADMIN, *old))
        report = client.run(key_access, world.key)
        preview = client.run(policy_preview, world.key, policy(ADMIN, *new))
        callers = {caller for each in reachable.values() for caller in each}
        before = {caller: world.decisions(caller) for caller in callers}
        world.put_key_policy(policy(ADMIN, *new))
        changed = {caller for caller in callers if world.decisions(caller) != before[caller]}
        # Every origin holds sessions by now, whose paths would make up for a missed trust policy.
        trusted = [path for path in report.paths if "has the session" not in path.steps[0].decision.reason]
        listed = decrypting(report.principals, trusted)
        previewed = decrypting(preview.changes, (*preview.gained_paths, *preview.lost_paths))
        for caller in changed:
            assert entries_for(caller.principal) & decrypting(preview.changes), (seed, caller.principal)
        for origin, becomes in reachable.items():
            able = [caller for caller in becomes if any(before[caller])]
            assert not able or is_covered(origin, listed), (seed, origin)
            assert changed.isdisjoint(becomes) or is_covered(origin, previewed), (seed, origin)
            counts["indirect"] += bool(able) and able[0].principal != origin
            counts["changed"] += not changed.isdisjoint(becomes)
            counts["unlisted"] += not is_covered(origin, listed)
            if any(
                path.principal == origin and path.access == "allowed" and "kms:Decrypt" in path.actions
                for path in report.paths
            ):
                assert any(all(before[caller]) for caller in becomes), (seed, origin)
                counts["certain"] += 1
    print(dict(counts))
    assert min(counts[name] for name in ("indirect", "changed", "unlisted", "certain")) > 0


@pytest.fixture
def region():
    return PolicyRegion()


def decrypting_role(region, name, trust):
    arn = region.identities.create_role(name, trust_policy=trust)
    region.change(PutRolePolicy(name, "own", policy(allow("kms:Decrypt"))))
    return arn


def test_a_path_names_each_role_and_hides_the_other_accounts_principals(region):
    key, ann = region.key(), region.user("ann")
    region.user("secret-name", allow("*"), account=OTHER_ACCOUNT)
    hop = region.identities.create_role("hop", trust_policy=trust_policy({"AWS": [ann.principal, OTHER_ROOT]}))
    last = decrypting_role(region, "last", trust_policy({"AWS": hop}))
    pod = decrypting_role(region, "pod", web_trust_policy())
    report = RegionClient(region).run(key_access, key, action_names=["kms:Decrypt"])
    assert {path.principal: ([step.role for step in path.steps], path.access) for path in report.paths} == {
        hop: ([last], "allowed"),
        ann.principal: ([hop, last], "allowed"),
        OTHER_ROOT: ([hop, last], "conditional"),
        PROVIDER: ([pod], "conditional"),
    }
    assert "secret-name" not in repr(report)
    filtered = RegionClient(region).run(key_access, key, principal_filter="USER/ANN")
    assert (filtered.principals, [path.principal for path in filtered.paths]) == ((), [ann.principal])


@pytest.mark.slow
def test_pages_of_any_size_give_the_same_report(monkeypatch):
    world = RandomAccounts(1)
    whole = RegionClient(world.region).run(key_access, world.key)
    assert whole.paths
    monkeypatch.setattr("keycluster.cluster.authorisation.analysis.pages.PAGE_STEPS", 0)
    monkeypatch.setattr("keycluster.reports.access_paths.ROLES_PER_REQUEST_MAX", 1)
    paged = RegionClient(world.region).run(key_access, world.key)
    assert [(path.principal, path.access, len(path.steps)) for path in sorted(paged.paths, key=repr)] == [
        (path.principal, path.access, len(path.steps)) for path in sorted(whole.paths, key=repr)
    ]


@pytest.mark.parametrize(
    ("statement", "action"),
    [
        (allow("kms:PutKeyPolicy"), "kms:PutKeyPolicy"),
        (allow("kms:CreateGrant"), "kms:CreateGrant"),
        (allow("kms:ReEncrypt*"), "kms:ReEncryptFrom"),
        (allow("kms:TagResource"), "kms:TagResource"),
        (allow("kms:UpdateAlias"), "kms:UpdateAlias"),
        (allow("iam:CreateAccessKey", Resource=f"arn:aws:iam::{ACCOUNT}:user/b*"), "iam:CreateAccessKey"),
        (allow("iam:PutUserPolicy", Resource="arn:aws:iam::*:user/${aws:username}"), "iam:PutUserPolicy"),
        (allow("iam:Update*", Resource=f"arn:aws:iam::{ACCOUNT}:role/app"), "iam:UpdateAssumeRolePolicy"),
        (allow("iam:AddUserToGroup", Condition={"StringEquals": {"aws:ResourceTag/a": "b"}}), "iam:AddUserToGroup"),
        (allow("iam:*AccessKey*", Resource="arn:aws:iam::*:user/${aws:username}"), None),
        (allow("iam:Put*", Resource="arn:aws:kms:*:*:key/*"), None),
        (allow(["iam:Get*", "iam:List*", "sts:AssumeRole"]), None),
    ],
)
def test_principals_that_could_give_themselves_access_are_listed_separately(region, statement, action):
    key, ann, bob = region.key(), region.user("ann", statement), region.user("bob")
    role = region.identities.create_role("admin", trusts=bob.principal)
    region.change(PutRolePolicy("admin", "own", policy(statement)))
    report = RegionClient(region).run(key_access, key, action_names=["kms:Decrypt"])
    assert decrypting(report.principals, report.paths) == {ROOT}
    found = {
        name: [path for path in report.escalations if path.principal == name] for name in (ann.principal, bob.principal)
    }
    assert [path.actions for path in found[ann.principal]] == ([(action,)] if action else [])
    assert [path.steps[0].role for path in found[bob.principal]] == ([role] if action else [])


def test_without_the_permission_the_report_says_what_it_left_out(region):
    key = region.key()
    auditor = region.user("auditor", allow(["kms:*", "keycluster:*"]))
    decrypting_role(region, "app", trust_policy({"AWS": OTHER_ROOT}))
    report = RegionClient(region, auditor).run(key_access, key)
    assert not report.paths
    assert "iam:GetAccountAuthorizationDetails" in report.left_out[0]


def test_users_of_a_services_own_account_are_listed_for_a_role_that_trusts_the_service(region):
    region.identities.ok(RegisterService("objects", ACCOUNT))
    key, user = region.key(), region.user("operator")
    decrypting_role(region, "app", trust_policy({"Service": "objects.amazonaws.com"}))
    region.identities.made(region.identities.new_session("app"), caller=user)
    assert user.principal in {path.principal for path in RegionClient(region).run(key_access, key).paths}
    review = review_account(RegionClient(region).run(read_snapshot, lambda _: None), Thresholds(), lambda _: None)
    assert user.principal in {each.principal for each in review.principals}


def test_the_preview_lists_a_wider_condition_but_not_an_equivalent_policy(region):
    ann, bob = region.user("ann", allow("kms:Encrypt", Condition=RED)), region.user("bob")
    old = [ADMIN, allow("kms:Encrypt", ROOT, Condition=OFFICE)]
    key, client = region.key(*old), RegionClient(region)

    def changed(*statements):
        return [row.principal for row in client.run(policy_preview, key, policy(*statements)).changes]

    assert changed(*old, allow("kms:Encrypt", ann.principal, Condition=RED)) == [ann.principal]
    assert changed(old[1] | {"Sid": "Moved"}, ADMIN, allow("kms:Encrypt", bob.principal)) == [bob.principal]


def test_the_preview_lists_a_role_whose_sessions_policies_stop_or_begin_to_count(region):
    role, client = region.identities.create_role("app"), RegionClient(region)
    only_role = {"StringEquals": {"aws:PrincipalArn": role, "aws:PrincipalAccount": ACCOUNT}}
    named, everybody = allow("kms:Decrypt", role), allow("kms:Decrypt", "*", Condition=only_role)
    for old, new, expected in ((named, everybody, "gains"), (everybody, named, "loses")):
        [row] = client.run(policy_preview, region.key(ADMIN, old), policy(ADMIN, new)).changes
        assert (row.principal, direction(row.access[0])) == (role, expected)


def test_a_wider_statement_that_subjects_sessions_to_their_own_policies_is_no_pure_gain(region):
    role, client = region.identities.create_role("app"), RegionClient(region)
    only_role = {"StringEquals": {"aws:PrincipalArn": role, "aws:PrincipalAccount": ACCOUNT}}
    key = region.key(ADMIN, allow("kms:Decrypt", "*", Condition=only_role | OFFICE))
    for new, expected in ((role, "changes"), ("*", "gains")):
        preview = client.run(policy_preview, key, policy(ADMIN, allow("kms:Decrypt", new, Condition=only_role)))
        assert [direction(row.access[0]) for row in preview.changes if row.principal == role] == [expected]


def test_no_value_in_a_condition_hides_public_access(region):
    others = {"StringNotEquals": {"aws:PrincipalAccount": [UNKNOWN_ACCOUNT, ACCOUNT]}}
    key = region.key()  # Only an earlier release would have accepted the policy.
    region.change(PutKeyPolicy(key, policy(ADMIN, allow("kms:Decrypt", "*", Condition=others)), True))
    report = RegionClient(region).run(key_access, key)
    assert "*" in decrypting(report.principals)


def test_a_filter_for_a_role_keeps_its_named_sessions(region):
    role, session = region.identities.create_role("shop"), f"arn:aws:sts::{ACCOUNT}:assumed-role/shop/night"
    key = region.key(ADMIN, allow("kms:Decrypt", session))
    assert decrypting(RegionClient(region).run(key_access, key, principal_filter=role).principals) == {session}


def test_a_filter_keeps_the_entries_that_stand_for_the_principal(region):
    key = region.key(ADMIN, allow("kms:Encrypt", OTHER_ROOT), allow("kms:Decrypt", "*"))
    report = RegionClient(region).run(key_access, key, principal_filter=f"arn:aws:iam::{OTHER_ACCOUNT}:user/bob")
    assert {row.principal for row in report.principals} == {"*", OTHER_ROOT}
    assert current_exposures(report)


def test_replicating_is_an_escalation_and_related_keys_are_out_of_scope(region):
    ann, client = region.user("ann", allow("kms:ReplicateKey")), RegionClient(region)
    single, related = region.key(), region.key(multi_region=True)
    for key in (single, related):
        report = client.run(key_access, key, action_names=["kms:Decrypt"])
        assert (ann.principal in {path.principal for path in report.escalations}) is (key == related)
        assert not report.left_out
    auditor = region.user("auditor", allow(["keycluster:*", "iam:Get*", "kms:GetKeyPolicy", "kms:ListGrants"]))
    report = RegionClient(region, auditor).run(key_access, related)
    assert "related keys" in report.not_covered
    assert "related keys" not in repr(report.left_out)


def test_public_access_outside_parties_and_a_lockout_are_risks(region):
    key, client = region.key(ADMIN), RegionClient(region)
    role = region.identities.create_role("app", trusts=OTHER_ROOT)

    def risks(*statements):
        return policy_risks(client.run(policy_preview, key, policy(*statements)))

    assert risks(ADMIN, allow("kms:Decrypt", region.user("ann").principal)) == []
    assert risks(ADMIN, allow("kms:Decrypt", "*", Condition={"StringEquals": {"kms:CallerAccount": ACCOUNT}})) == [
        f"Account {OTHER_ACCOUNT} would be able to call Decrypt, by assuming {role}."
    ]
    assert risks(ADMIN, allow("kms:Decrypt", "*", Condition=RED))[0] == (
        "Public access: every account would be able to call Decrypt, under conditions."
    )
    assert [text[:18] for text in risks(allow("kms:Decrypt", OTHER_ROOT))] == [
        "This policy locks ",
        f"Account {OTHER_ACCOUNT}"[:18],
    ]
    public = client.run(key_access, region.key(ADMIN, allow("kms:Encrypt", "*")))
    assert current_exposures(public) == ["Public access: every account can call Encrypt."]


OWN_ROLES, ORGANISATION = f"arn:aws:iam::{ACCOUNT}:role/*", "o-a1b2c3d4e5"
IN_ORGANISATION = {"StringEquals": {"aws:PrincipalOrgID": ORGANISATION}}


def public_findings(region):
    review = review_account(RegionClient(region).run(read_snapshot, lambda _: None), Thresholds(), lambda _: None)
    return [each.detail for each in review.findings if each.kind in ("public-key", "open-trust")]


@pytest.mark.parametrize(
    ("effect", "operator", "name", "values", "is_public"),
    [
        ("Allow", "StringEquals", "aws:PrincipalOrgID", ORGANISATION, False),
        ("Allow", "StringEquals", "aws:PrincipalOrgID", "${aws:ResourceOrgID}", False),
        ("Allow", "ForAnyValue:StringLike", "aws:PrincipalOrgPaths", f"{ORGANISATION}/*", False),
        ("Allow", "ArnLike", "aws:PrincipalArn", OWN_ROLES, False),
        ("Allow", "StringLike", "aws:userid", "AROAEXAMPLE:*", False),
        ("Allow", "StringEquals", "aws:PrincipalAccount", "${aws:ResourceAccount}", False),
        ("Deny", "StringNotEquals", "aws:PrincipalOrgID", ORGANISATION, False),
        ("Deny", "ArnNotLike", "aws:PrincipalArn", OWN_ROLES, False),
        ("Allow", "StringEqualsIfExists", "aws:PrincipalOrgID", ORGANISATION, True),
        ("Allow", "StringNotEquals", "aws:PrincipalOrgID", ORGANISATION, True),
        ("Allow", "StringLike", "aws:PrincipalOrgID", [ORGANISATION, "o-*"], True),
        ("Allow", "ForAllValues:StringLike", "aws:PrincipalOrgPaths", f"{ORGANISATION}/*", True),
        ("Allow", "ArnLike", "aws:PrincipalArn", [OWN_ROLES, "arn:aws:iam::*:role/app"], True),
        ("Allow", "StringLike", "aws:PrincipalArn", OWN_ROLES.replace("aws", "*"), True),
        ("Allow", "ArnNotLike", "aws:PrincipalArn", OWN_ROLES, True),
        ("Deny", "ForAnyValue:StringNotLike", "aws:PrincipalOrgPaths", f"{ORGANISATION}/*", True),
    ],
)
def test_everybody_is_public_unless_a_condition_keeps_strangers_out(region, effect, operator, name, values, is_public):
    statement = allow("kms:Decrypt", "*", Condition={operator: {name: values}}) | {"Effect": effect}
    key = region.key(allow("*", ROOT), statement, *([allow("kms:Decrypt", "*")] if effect == "Deny" else []))
    assert bool(current_exposures(RegionClient(region).run(key_access, key))) is is_public
    assert bool(public_findings(region)) is is_public


def test_an_account_that_only_an_arn_pattern_names_is_listed(region):
    theirs = {"ArnLike": {"aws:PrincipalArn": OWN_ROLES.replace(ACCOUNT, OTHER_ACCOUNT)}}
    report = RegionClient(region).run(key_access, region.key(ADMIN, allow("kms:Decrypt", "*", Condition=theirs)))
    assert decrypting(report.principals) == {OTHER_ROOT}


def test_an_organisations_access_hides_no_public_path(region):
    key = region.key(allow("*", ROOT), allow("kms:Decrypt", "*", Condition=IN_ORGANISATION))
    decrypting_role(region, "limited", trust_policy({"AWS": "*"}, **IN_ORGANISATION["StringEquals"]))
    assert current_exposures(RegionClient(region).run(key_access, key)) == public_findings(region) == []
    role = decrypting_role(region, "open", trust_policy({"AWS": "*"}))
    [exposure] = current_exposures(RegionClient(region).run(key_access, key))
    assert role in exposure
    assert public_findings(region)[0] == (
        "Every account may call Decrypt, by assuming a role. That depends on conditions, or on other accounts, for "
        "Decrypt."
    )


def test_a_filter_tells_a_principal_without_access_from_a_typo(region):
    key, ann, client = region.key(), region.user("ann"), RegionClient(region)
    report = client.run(key_access, key, principal_filter="ann")
    assert (report.selected, report.principals, report.paths) == ((ann.principal,), (), ())
    assert report.not_covered.startswith("operators")
    for typo in ("anne", "group/ann", "AKIA" + "A" * 16, ann.principal + "e", "system:serviceaccount:a:b"):
        with pytest.raises(ValidationException, match="names no known principal"):
            client.run(key_access, key, principal_filter=typo)


def test_a_filter_resolves_unique_ids(region):
    key, ann, client = region.key(), region.user("ann"), RegionClient(region)
    role = decrypting_role(region, "reader", trust_policy({"AWS": ann.principal}))
    assert client.run(key_access, key, principal_filter=ann.identity).paths[0].principal == ann.principal
    report = client.run(key_access, key, principal_filter=region.identities.role("reader").unique_id)
    assert report.principals[0].principal == role


def test_sessions_that_outlast_their_trust_are_listed_under_each_name(region):
    key, machine, client = region.key(), region.identities, RegionClient(region)
    machine.register_issuer()
    ann, partner = region.user("ann"), region.user("partner", allow("*"), account=OTHER_ACCOUNT)
    hop = machine.create_role("hop", trusts=ann.principal)
    decrypting_role(region, "reader", trust_policy({"AWS": [hop, OTHER_ROOT]}))
    decrypting_role(region, "pod", web_trust_policy())
    first = machine.made(machine.new_session("hop"), caller=ann)
    for caller in (machine.caller_with(first), partner):
        machine.made(machine.new_session("reader"), caller=caller)
    machine.made(body := machine.new_web_session("pod"), caller=machine.web_caller(body.web_identity))
    for role in ("reader", "pod"):
        region.change(UpdateAssumeRolePolicy(role, trust_policy({"AWS": ROOT})))
    names = ["ann", ann.access_key_id, "role/hop", first.access_key_id, partner.principal, f"web-identity/{SUBJECT}"]

    def cleared(*more):
        reports = {name: client.run(key_access, key, principal_filter=name) for name in (*names, *more)}
        return [name for name, report in reports.items() if not decrypting(report.principals, report.paths)]

    assert cleared(SUBJECT, OTHER_ACCOUNT) == []
    for role in ("reader", "pod"):
        region.change(RevokeRoleSessions(role, ""))
    assert cleared() == names


def test_no_name_clears_a_partner_that_has_access(region):
    partner, client = region.user("export", allow("*"), account=OTHER_ACCOUNT), RegionClient(region)
    region.user("export-viewer")
    key = region.key(ADMIN, allow("kms:Decrypt", partner.principal))
    for name in (OTHER_ROOT, partner.principal + "s"):
        assert decrypting(client.run(key_access, key, principal_filter=name).principals) == {partner.principal}
    key = region.key(ADMIN, allow("kms:Decrypt", OTHER_ROOT))
    assert OTHER_ACCOUNT in client.run(key_access, key, principal_filter="user/export").left_out[0]
