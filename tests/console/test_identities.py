"""Users, groups, roles, policies, credentials, and explained denials."""

import pytest

from keycluster import Credentials, errors
from keycluster.cluster.policies.shared_issuers import SHARED_ISSUERS
from tests.support.console.commands import checked
from tests.support.policy_region import allow, deny, policy

pytestmark = pytest.mark.slow


@pytest.fixture
def account(site):
    return site.new_account()


@pytest.fixture
def browser(site, account):
    return site.log_in(account.root)


def test_a_newcomer_gives_a_user_access_to_a_key_and_takes_it_away(site, browser):
    browser.get("/keys/new").submit("Create key", alias="app")
    user = checked(checked(browser.get("/identities")).submit("Create user", name="-alice"))
    *_, key_id, secret = [
        each.all("code")[0].text
        for each in checked(user.follow("Create access key").confirm()).dom.all(css_class="copyable")
    ]
    assert secret not in browser.get(user.path).response.text
    alice = site.client(Credentials(key_id, secret))

    denied = checked(user.follow("Check access").submit("Explain", action="Encrypt", resource="alias/app"))
    assert "Denied" in denied.text
    user = checked(denied.follow("Add a policy").submit("Give access").confirm())
    assert "Checked: user/-alice has this access" in user.text
    alice.encrypt(key_id="alias/app", plaintext=b"x")
    assert "already has" in checked(user.follow("Add policy").submit("Give access", key="*"), 400).text
    allowed = checked(denied.submit("Explain"))
    assert allowed.follow("statement 1 of identity policy use-key").dom.all(id="policy-use-key")

    broken = checked(user.follow("Edit").submit("Save policy", document="{oops"), 400)
    assert "{oops" in broken.text
    user = checked(broken.submit("Save policy", document=policy(deny("kms:*"))).confirm())
    with pytest.raises(errors.AccessDeniedException):
        alice.encrypt(key_id="alias/app", plaintext=b"x")
    confirmation = checked(user.follow("Deactivate"))
    assert "Last use" in confirmation.text
    user = checked(confirmation.submit("Deactivate access key"))
    assert user.rows("Access keys")[0][1] == "Inactive"
    user = checked(checked(user.follow("Activate")).submit("Activate access key"))
    assert "must delete access keys first" in checked(user.follow("Delete user"), 400).text
    user = checked(checked(user.follow("Delete key")).submit("Delete access key"))
    user = checked(checked(user.follow("Delete")).submit("Delete policy"))
    assert "No users yet" in checked(checked(user.follow("Delete user")).submit("Delete user")).text


def test_a_claim_of_an_unregistered_issuer_gets_a_warning(account, browser):
    document = policy(deny("kms:*", Condition={"StringEquals": {"mistyped.example:sub": "job"}}))
    user = browser.get("/identities").submit("Create user", name="alice")
    for form in (user.follow("Add policy"), browser.get("/identities/policies").follow("Create policy")):
        assert "isn't a registered issuer" in form.submit("Save policy", policy_name="job", document=document).text


def test_a_managed_policy_reaches_a_user_through_a_group(site, account, browser):
    alice = site.client(account.user("alice"))
    form = checked(browser.get("/identities/policies")).follow("Create policy")
    checked(form.submit("Save policy", policy_name="list", document=policy(allow("kms:ListKeys"))))
    group = checked(browser.get("/identities/groups").submit("Create group", name="team"))
    group = checked(checked(group.submit("Attach", policy="list")).confirm())
    group = checked(checked(group.submit("Add user", user="alice")).confirm())
    alice.list_keys()
    assert checked(group.follow("list")).rows("Used by") == [["team", "Group"]]
    explained = checked(browser.get("/identities/explain", principal="user/alice", action="kms:ListKeys"))
    assert "through group team" in explained.text
    assert checked(group.follow("alice").follow("Remove").confirm()).rows("Groups") == []
    with pytest.raises(errors.AccessDeniedException):
        alice.list_keys()
    assert checked(group.follow("Detach").confirm()).rows("Managed policies") == []
    assert checked(browser.get("/identities/policies").follow("Show AWS managed")).rows("Policies")


def test_sessions_are_listed_and_revoked(site, account, browser):
    alice = site.client(account.user("alice"))
    role = checked(browser.get("/identities/roles").submit("Create role", name="app", trusts="alice"))
    for name in ("one", "two"):
        alice.sts.assume_role(role_arn=f"arn:aws:iam::{account.id}:role/app", role_session_name=name)
    sessions = checked(browser.get("/identities/sessions"))
    assert [row[2] for row in sessions.rows("Sessions")] == ["user/alice"] * 2
    assert len(checked(checked(sessions.follow("Revoke")).submit("Revoke session")).rows("Sessions")) == 1
    assert "No live sessions" in checked(checked(role.follow("Revoke all")).submit("Revoke sessions")).text


def test_parts_that_the_user_may_not_read_say_so(site, account):
    account.user("hidden-user")
    user = site.log_in(account.user("few", allow("iam:ListAccessKeys")))
    for path in ("users", "groups", "roles", "policies", "sessions", "users/few", "groups/x", "roles/x"):
        view = checked(user.get(f"/identities/{path}"))
        assert "Access denied" in view.text
        assert "hidden-user" not in view.text
    assert "needs iam:GetAccessKeyLastUsed" in user.get("/identities/users/few").rows("Access keys")[0][3]
    assert user.get("/identities/nonsense").status == 404
    assert site.log_in(site.new_account().root).get("/identities/users/few").status == 404


def test_a_roles_page_warns_of_a_trust_policy_that_would_now_be_rejected(account, browser, monkeypatch):
    provider = {"Federated": f"arn:aws:iam::{account.id}:oidc-provider/ci.example.net"}
    provider["AWS"] = account.client.iam.create_user(user_name="gone").user.arn
    trusting = policy({"Effect": "Allow", "Action": "sts:AssumeRoleWithWebIdentity", "Principal": provider})
    account.client.iam.create_role(role_name="ci", assume_role_policy_document=trusting)
    account.client.iam.delete_user(user_name="gone")
    assert "Replace this" not in browser.get("/identities/roles/ci").text
    monkeypatch.setitem(SHARED_ISSUERS, "ci.example.net", SHARED_ISSUERS["gitlab.com"])  # Only in the console.
    assert "condition on ci.example.net:sub" in checked(browser.get("/identities/roles/ci")).text
