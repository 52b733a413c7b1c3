"""Simulations, reports and reviews under the guardrail and suspensions, and what they may reveal (rule A9)."""

from dataclasses import replace

import pytest

from keycluster.cluster.authorisation.guardrail import guardrail_of
from keycluster.cluster.authorisation.simulated_conditions import Conditions
from keycluster.cluster.authorisation.simulated_request import SimulatedAction, SimulatedRequest, bearer
from keycluster.cluster.schema.accounts.guardrail import SetGuardrail
from keycluster.cluster.schema.accounts.lifecycle import SuspendAccount
from keycluster.cluster.schema.iam.oidc_providers import CreateProvider
from keycluster.cluster.schema.iam.sessions import NO_TERMS
from keycluster.cluster.wire import access
from keycluster.cluster.wire import operations as wire
from keycluster.reports.access_reports import key_access
from keycluster.review.findings import Thresholds
from keycluster.review.report import review_account
from keycluster.review.snapshot import read_snapshot
from tests.support.context_on_memory import ACCOUNT, OTHER_ACCOUNT
from tests.support.identity_machine import trust_policy, web_trust_policy
from tests.support.policy_region import OTHER_ROOT, ROOT, PolicyRegion, allow, deny, policy
from tests.support.random_accounts import AUDITED, OF_KEYS, RandomAccounts, RegionClient
from tests.support.token_issuer import AUDIENCE, SUBJECT, URL

PLATFORM = "909090909090"
ONLY_PLATFORM = deny(
    ["kms:Encrypt", "kms:Decrypt", "sts:AssumeRole"],
    Sid="OnlyPlatform",
    Condition={"StringNotEquals": {"aws:PrincipalAccount": ["${aws:ResourceAccount}", PLATFORM]}},
)
OFFICE = {"NotIpAddress": {"aws:SourceIp": "203.0.113.0/24"}}


@pytest.fixture
def region():
    return PolicyRegion()


def guard(region, *statements):
    region.change(SetGuardrail(policy(*statements)))


def decisions(region, key, action):
    request = access.GetKeyAccessRequest(key_id=key, action_names=(action,), include_denied=True)
    return {row.principal: row.access[0].decision for row in region.ask(request).principals}


def simulate(region, action, resource, principal="root", caller=None):
    return region.ask(access.SimulateAccessRequest(principal=principal, action_name=action, resource=resource), caller)


def snapshot_of(region):
    return RegionClient(region).run(read_snapshot, lambda _: None)


def review_of(region):
    return review_account(snapshot_of(region), Thresholds(), lambda _: None)


def test_a_simulation_names_the_guardrail_only_to_the_keys_account(region):
    key = region.key(allow("kms:*", ROOT), allow("kms:Encrypt", OTHER_ROOT))
    assert simulate(region, "kms:Encrypt", key, caller=region.other_root).allowed
    guard(region, deny("kms:Sign"), deny("kms:Encrypt", Sid="Office", Condition=OFFICE))
    own, others = (simulate(region, "kms:Encrypt", key, caller=each) for each in (region.root, region.other_root))
    assert not own.allowed
    assert own.missing is None
    assert own.statement == access.Statement(policy_type="guardrail", policy_name="", number=2, sid="Office")
    assert not others.allowed
    assert others.statement is None
    assert "guardrail" not in repr(others)


def test_another_accounts_denial_is_the_same_whether_or_not_its_own_policies_allow_the_call(region):
    """Otherwise it could read the key's tags, by varying a condition in its own policy."""
    bob, eve = (region.user(name, allow("kms:*"), account=OTHER_ACCOUNT) for name in ("bob", "eve"))
    key = region.key(allow("kms:*", ROOT), allow("kms:*", bob.principal))
    encrypt = wire.EncryptRequest(key_id=key, plaintext=b"x")
    requests = (encrypt, wire.DecryptRequest(ciphertext_blob=region.ask(encrypt).ciphertext_blob))
    unguarded = [region.refusal(request, eve) for request in requests]
    guard(region, deny("kms:*"))
    assert all("guardrail" in region.refusal(request, region.root) for request in requests)
    assert [region.refusal(request, bob).replace("bob", "eve") for request in requests] == unguarded
    assert [region.refusal(request, eve) for request in requests] == unguarded


def test_a_simulated_login_has_its_tokens_claims(region):
    machine, name = region.identities, URL.removeprefix("https://")
    machine.register_issuer()
    machine.ok(CreateProvider(URL, (AUDIENCE,), (), ()))
    machine.create_role("pod", trust_policy=web_trust_policy())
    token = machine.new_web_session("pod").web_identity
    asked = SimulatedAction("sts:AssumeRoleWithWebIdentity", "role/pod", {}, Conditions.read(()))
    for subject, is_allowed in ((SUBJECT, False), ("another", True)):
        guard(region, deny("sts:*", Condition={"StringEquals": {f"{name}:sub": subject}}))
        who = bearer(machine.region, region.root, token, NO_TERMS, "")
        who = replace(who, subject=who.subject.under(guardrail_of(machine.state, machine.region)))
        assert (
            SimulatedRequest(machine.state, machine.region, machine.time, who, asked).load()().decision.allowed
            is is_allowed
        )


def test_a_simulation_hides_why_a_suspended_accounts_key_is_denied(region):
    text = policy(allow("kms:*", OTHER_ROOT), allow("kms:Encrypt", ROOT))
    key = region.ask(wire.CreateKeyRequest(policy=text), region.other_root).key_metadata.arn
    assert simulate(region, "kms:Encrypt", key).allowed
    not_shared = simulate(region, "kms:Decrypt", key)
    region.change(SuspendAccount(OTHER_ACCOUNT))
    found = simulate(region, "kms:Encrypt", key)
    assert (found.allowed, found.reason) == (False, not_shared.reason)


def test_a_session_from_a_suspended_account_is_simulated_as_denied(region):
    machine, key = region.identities, region.key(allow("kms:*", ROOT), allow("kms:Encrypt", "*"))
    role = machine.create_role("support", trust_policy=trust_policy({"AWS": OTHER_ROOT}))
    body = machine.new_session("", role_arn=role)
    region.change(body, caller=region.user("bob", allow("sts:*"), account=OTHER_ACCOUNT))
    assert simulate(region, "kms:Encrypt", key, body.credential.access_key_id).allowed
    region.change(SuspendAccount(OTHER_ACCOUNT))
    found = simulate(region, "kms:Encrypt", key, body.credential.access_key_id)
    assert not found.allowed
    assert "suspen" not in repr(found)


def test_own_permissions_include_the_guardrails_certain_denials(region):
    key = region.key()
    long_wait = {"NumericLessThan": {"kms:ScheduleKeyDeletionPendingWindowInDays": 31}}
    guard(region, deny("kms:DisableKey"), deny("kms:ScheduleKeyDeletion", Condition=long_wait))
    actions = ("kms:DisableKey", "kms:ScheduleKeyDeletion", "kms:Encrypt")
    found = region.ask(access.GetCallerPermissionsRequest(action_names=actions, resource=key))
    assert found.denied_actions == ("kms:DisableKey",)


def test_a_report_has_the_guardrails_statements_but_not_its_text(region):
    key = region.key(AUDITED, allow(["kms:Encrypt", "kms:Decrypt"], {"AWS": [ROOT, OTHER_ROOT, "*"]}))
    guard(region, ONLY_PLATFORM, deny("kms:Decrypt", Condition=OFFICE))
    encrypt, decrypt = decisions(region, key, "kms:Encrypt"), decisions(region, key, "kms:Decrypt")
    assert {name: one.access for name, one in encrypt.items()} == {
        ROOT: "allowed",
        OTHER_ROOT: "denied",
        "*": "conditional",
    }
    assert encrypt[OTHER_ROOT].statement.sid == "OnlyPlatform"
    assert encrypt["*"].is_limited
    assert decrypt[ROOT].access == "conditional"
    assert [(one.effect, one.statement.policy_type, one.statement.number) for one in decrypt[ROOT].conditions] == [
        ("Deny", "guardrail", 2)
    ]
    shown = repr((RegionClient(region).run(key_access, key), snapshot_of(region), review_of(region)))
    assert PLATFORM not in shown
    assert "203.0.113" not in shown


def test_reports_on_roles_and_identities_include_the_guardrail(region):
    region.identities.create_role("partner", trust_policy=trust_policy({"AWS": OTHER_ROOT}))
    region.user("ann", allow("iam:AddUserToGroup"))
    of_role = access.GetRoleAccessRequest(role_names=("partner",))
    assert region.ask(of_role).trusts
    assert "iam:AddUserToGroup" in repr(region.ask(access.GetIdentityAccessRequest()))
    guard(region, ONLY_PLATFORM, deny("iam:AddUserToGroup"))
    assert not region.ask(of_role).trusts
    assert "iam:AddUserToGroup" not in repr(region.ask(access.GetIdentityAccessRequest()))


def test_no_report_reveals_another_accounts_suspension(region):
    bob = region.user("bob", account=OTHER_ACCOUNT).principal
    key = region.key(AUDITED, allow("kms:Encrypt", OTHER_ROOT), allow("kms:Decrypt", bob))
    region.identities.create_role("partner", trust_policy=trust_policy({"AWS": OTHER_ROOT}))
    requests = (
        access.GetKeyAccessRequest(key_id=key, include_denied=True),
        access.PreviewKeyPolicyRequest(key_id=key, policy=policy(AUDITED)),
        access.GetRoleAccessRequest(role_names=("partner",)),
    )
    before = [*map(region.ask, requests), review_of(region).principals]
    region.change(SuspendAccount(OTHER_ACCOUNT))
    assert [*map(region.ask, requests), review_of(region).principals] == before


def test_a_review_applies_the_statements_that_can_concern_its_account(region):
    key = region.key(AUDITED, allow(["kms:Encrypt", "kms:Decrypt"], "*"), allow("kms:GenerateDataKey", ROOT))

    def outcome():
        review = review_of(region)
        (group,) = next(each for each in review.principals if each.principal == ROOT).groups
        kinds = {each.kind for each in review.findings if each.subject == key} - {"unrotated-key"}
        assert "guardrail" not in repr(review.left_out)
        return set(group.allowed), set(group.conditional), kinds, "guardrail" in review.not_covered

    unguarded = outcome()
    assert unguarded[2] == {"public-key"}
    guard(
        region,
        deny("kms:Encrypt", Condition={"StringEquals": {"aws:ResourceAccount": OTHER_ACCOUNT}}),
        deny("kms:Decrypt", Resource=f"arn:aws:kms:*:{OTHER_ACCOUNT}:key/*"),
    )
    assert outcome() == unguarded
    own = {"StringEquals": {"aws:ResourceAccount": ACCOUNT}}
    guard(region, ONLY_PLATFORM, deny("kms:GenerateDataKey", Condition=own), deny("kms:Decrypt", Condition=OFFICE))
    assert outcome() == ({"kms:Encrypt", "kms:PutKeyPolicy"}, {"kms:Decrypt"}, {"shared-key"}, True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(OF_KEYS)))
def test_a_review_never_contradicts_a_real_call(seed):
    world = RandomAccounts(seed)
    world.put_key_policy(policy(AUDITED, allow("kms:Decrypt", "*")))
    guard(world.region, deny("kms:Decrypt", Condition=OF_KEYS[seed]))
    groups = {each.principal: each.groups for each in review_of(world.region).principals}
    for user in (user for user in world.users if user.account == ACCOUNT):
        direct, real = [one for one in groups[user.principal] if not one.is_indirect], world.decisions(user)
        if any("kms:Decrypt" in one.allowed for one in direct):
            assert all(real)
        elif not any("kms:Decrypt" in one.conditional for one in direct):
            assert not any(real)
