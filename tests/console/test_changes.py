"""The flow that all changes share: conflicts, risks, confirmation, repetition, and hidden actions."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from keycluster import Tag
from keycluster.cluster.schema.iam.aws_policies import ALLOWS_NOTHING, aws_policy_document
from keycluster.console import drafts
from keycluster.console.app import sections
from keycluster.console.forms import BadInput, Fields
from keycluster.console.pages import identity_policies
from keycluster.console.pages.identities import AWS_POLICIES
from tests.support.console.commands import checked
from tests.support.policy_region import allow, deny, policy


@pytest.fixture
def account(site):
    return site.new_account()


@pytest.fixture
def browser(site, account):
    return site.log_in(account.root)


@pytest.fixture
def key(account):
    return account.client.create_key(description="first").key_metadata.key_id


def test_every_post_is_a_change_except_trying_a_key():
    posts = [route for section in sections() for route in section.routes if route.method == "POST"]
    assert [route.path for route in posts if not route.is_change] == ["/keys/{key_id}/try"]


def test_the_offered_aws_policies_are_not_empty():
    assert ALLOWS_NOTHING not in [aws_policy_document(f"arn:aws:iam::aws:policy/{name}") for name in AWS_POLICIES]


def test_drafts_are_bounded_and_expire():
    kept, half = drafts.Drafts(), Fields([("a", "x" * (drafts.CHARACTERS_MAX // 2))])
    for name in "ab":
        kept.fill(kept.add(name, drafts.Draft("/", created=0)), half)
    assert (kept.find("a", "/"), kept.find("b", "/other"), kept.find("b", "/").fields) == (None, None, half)
    with pytest.raises(BadInput):
        kept.fill(kept.find("b", "/"), Fields(half.pairs * 2))
    kept.expire(drafts.LIFETIME_S)
    assert kept.find("b", "/") is None
    for number in range(drafts.DRAFTS_MAX + 1):
        kept.add(str(number), drafts.Draft("/", created=0))
    assert (kept.find("0", "/"), bool(kept.find("1", "/"))) == (None, True)


@pytest.mark.slow
class TestFlow:
    def test_a_form_makes_one_change_however_often_it_is_sent(self, account, browser):
        form = browser.get("/keys/new")
        with ThreadPoolExecutor(3) as pool:
            paths = set(pool.map(lambda _: form.submit("Create key").path, range(3)))
        assert (len(paths), len(account.client.list_keys().keys)) == (1, 1)
        assert "already submitted" in form.submit("Create key").text
        browser.get("/keys/new").submit("Create key")
        assert len(account.client.list_keys().keys) == 2

    def test_a_secret_is_shown_once_and_a_reload_creates_no_other(self, account, browser):
        account.client.iam.create_user(user_name="alice")
        review = browser.get("/identities/users/alice").follow("Create access key")
        shown = review.confirm()
        secret = shown.dom.all(css_class="copyable")[-1].text
        assert (len(secret), shown.response.request.method) == (40, "GET")
        for again in (browser.get(str(shown.response.url)), review.confirm()):
            assert "already submitted" in again.text
            assert secret not in again.response.text
        assert len(account.client.iam.list_access_keys(user_name="alice").access_key_metadata) == 1

    def test_a_post_without_the_reviews_fingerprint_only_leads_to_the_review(self, account, browser, key):
        for fields in ({}, {"confirmed": "guess"}):
            review = checked(browser.post(f"/keys/{key}/disable", **fields))
            assert review.response.request.method == "GET"
            assert all(text in review.text for text in ("Region us-east-1", f"us-east-1 key enable {key}"))
        assert account.client.describe_key(key_id=key).key_metadata.enabled
        review.confirm()
        account.client.enable_key(key_id=key)
        assert "already submitted" in review.confirm().text
        assert account.client.describe_key(key_id=key).key_metadata.enabled
        assert browser.get(f"/keys/{key}/disable", draft="unknown").status == 410

    def test_a_risk_that_appears_after_the_review_is_shown_first(self, account, browser, key):
        review = browser.get(f"/keys/{key}/disable")
        account.client.encrypt(key_id=key, plaintext=b"x")
        review = review.confirm()
        assert "This key is in use" in review.warnings[0]
        assert "The key is disabled" in review.confirm().text

    def test_the_key_policy_editor_shows_a_new_risk_before_it_saves(self, account, browser, key):
        def trusting(trusted):
            return policy({"Effect": "Allow", "Principal": {"AWS": trusted}, "Action": "sts:AssumeRole"})

        iam = account.client.iam
        role = iam.create_role(role_name="app", assume_role_policy_document=trusting(account.id)).role.arn
        text = policy(allow("kms:*", account.id), allow("kms:Decrypt", role))
        review = browser.get(f"/keys/{key}/policy").submit("Preview changes", policy=text)
        iam.update_assume_role_policy(role_name="app", policy_document=trusting("999999999999"))
        review = review.submit("Save policy")
        assert role not in account.client.get_key_policy(key_id=key).policy
        assert all(part in review.text for part in ("The review has changed", "Last use", "Save the previous policy"))
        assert review.text.count("Account 999999999999 would be able to") == 1
        assert "is saved" in review.submit("Save policy").text

    def test_a_user_that_was_recreated_after_the_review_gets_nothing(self, account, browser):
        iam = account.client.iam
        iam.create_user(user_name="alice")
        iam.create_group(group_name="team")
        page = browser.get("/identities/users/alice")
        reviews = [
            page.follow("Create access key"),
            page.submit("Attach", policy="arn:aws:iam::aws:policy/AdministratorAccess"),
            page.submit("Add to group", group="team"),
            page.follow("Add policy").submit("Give access", key="*"),
        ]
        iam.delete_user(user_name="alice")
        iam.create_user(user_name="alice")
        assert ["has changed since you opened it" in review.confirm().text for review in reviews] == [True] * 4

    def test_the_import_form_names_a_missing_permission_before_it_takes_material(self, site, account):
        key = account.client.create_key(origin="EXTERNAL").key_metadata.key_id
        importer = account.user("importer", allow(["kms:GetParametersForImport", "kms:ImportKeyMaterial"]))
        form = site.log_in(importer).get(f"/keys/{key}/import")
        assert ("kms:DescribeKey" in form.text, form.dom.all("textarea")) == (True, [])

    def test_an_edit_doesnt_overwrite_somebody_elses(self, account, browser, key):
        account.user("alice", allow("kms:Encrypt"))
        page, editor = browser.get(f"/keys/{key}"), browser.get("/identities/users/alice").follow("Edit")
        account.client.update_key_description(key_id=key, description="theirs")
        theirs = policy(deny("kms:Sign"))
        account.client.iam.put_user_policy(user_name="alice", policy_name="own", policy_document=theirs)
        reviews = page.submit("Save description", description="mine"), editor.submit("Save policy")
        for review, shown in zip(reviews, ("theirs", "kms:Sign"), strict=True):
            assert "has changed since you opened it" in review.warnings[0]
            assert shown in review.text
        assert account.client.describe_key(key_id=key).key_metadata.description == "theirs"
        assert all("is saved" in review.confirm().text for review in reviews)
        editor = browser.get("/identities/users/alice").follow("Edit")
        assert editor.submit("Save policy").warnings == []

    def test_a_routine_change_with_a_risk_is_reviewed(self, account, browser, key):
        account.client.tag_resource(key_id=key, tags=[Tag(tag_key="team", tag_value="red")])
        review = browser.get(f"/keys/{key}").submit("Add tag", tag_key="team", tag_value="blue")
        assert "replaces the tag team=red" in review.warnings[0]
        outsider = "arn:aws:iam::210987654321:root"
        review = browser.get("/identities/roles").submit("Create role", name="partner", trusts=outsider)
        assert (review.warnings, account.client.iam.list_roles().roles) == (
            [f"{outsider} is outside this account."],
            (),
        )

    def test_a_managed_policy_is_picked_and_its_risks_are_shown(self, account, browser):
        account.user("alice")
        page = browser.get("/identities/users/alice")
        choices = {
            each.text: each.attributes["value"] for each in page.dom.all("select", name="policy")[0].all("option")
        }
        review = checked(page.submit("Attach", policy=choices["AdministratorAccess (AWS managed)"]))
        assert len(review.warnings) == 4
        assert "AdministratorAccess" in checked(review.confirm()).rows("Managed policies")[0]
        account.client.iam.create_group(group_name="admins")
        account.client.iam.put_group_policy(
            group_name="admins", policy_name="a", policy_document=policy(allow("iam:Put*"))
        )
        assert "any other permission" in page.submit("Add to group", group="admins").warnings[0]

    def test_taking_away_ones_own_access_is_a_risk(self, site, account):
        page = site.log_in(account.user("admin", allow("iam:*"))).get("/identities/users/admin")
        assert "will be logged out" in page.follow("Deactivate").warnings[-1]
        assert "logged in as this user" in page.follow("Delete own").warnings[-1]


@pytest.mark.slow
class TestGivingAccess:
    def give(self, browser, key):
        return checked(browser.get("/identities/users/alice/policy").submit("Give access", key=key))

    def test_a_key_policy_that_doesnt_delegate_is_reported(self, account, browser):
        account.user("alice")
        root = f"arn:aws:iam::{account.id}:root"
        only_root = allow("kms:*", account.id, Condition={"ArnEquals": {"aws:PrincipalArn": root}})
        review = self.give(browser, account.client.create_key(policy=policy(only_root)).key_metadata.key_id)
        assert "will still be denied kms:Encrypt" in review.warnings[0]
        assert "is still denied kms:Encrypt" in review.confirm().warnings[0]

    def test_actions_that_the_key_cant_perform_are_reported(self, account, browser):
        account.user("alice")
        key = account.client.create_key(key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY").key_metadata.key_id
        review = self.give(browser, key)
        for view in (review, review.confirm()):
            assert "doesn't support kms:Encrypt, kms:Decrypt, kms:GenerateDataKey." in "".join(view.warnings)

    def test_each_user_of_a_group_is_checked_or_the_result_says_so(self, account, browser, key, monkeypatch):
        account.client.iam.create_group(group_name="team")
        for name in ("alice", "bob"):
            account.user(name, deny("kms:Decrypt"))
            account.client.iam.add_user_to_group(group_name="team", user_name=name)
        form = browser.get("/identities/groups/team/policy")
        warning = form.submit("Give access", key=key).confirm().warnings[0]
        assert all(f"user/{name} is still denied kms:Decrypt" in warning for name in ("alice", "bob"))
        monkeypatch.setattr(identity_policies, "MEMBERS_CHECKED_MAX", 1)
        done = form.submit("Give access", key=key, action="kms:Encrypt", policy_name="second").confirm()
        assert "other users weren't checked" in done.warnings[0]

    def test_a_boundary_is_reported(self, account, browser, key):
        account.user("alice")
        limit = account.client.iam.create_policy(policy_name="limit", policy_document=policy(allow("kms:Encrypt")))
        account.client.iam.put_user_permissions_boundary(user_name="alice", permissions_boundary=limit.policy.arn)
        warning = self.give(browser, key).confirm().warnings[0].partition("Equivalent")[0]
        assert ("permissions boundary" in warning, "kms:Decrypt" in warning, "kms:Encrypt" in warning) == (1, 1, 0)

    def test_a_grant_under_a_deny_or_on_a_disabled_key_is_reported(self, account, browser, key):
        account.user("alice", deny("kms:Decrypt"))
        form = browser.get(f"/keys/{key}/grants")
        assert "Nobody" not in (warning := form.submit("Create grant", grantee="alice").confirm().warnings[0])
        assert "still denied kms:Decrypt: a statement denies it (statement 1 of identity policy own)" in warning
        account.client.disable_key(key_id=key)
        assert "state Disabled" in self.give(browser, key).warnings[-1]

    def test_an_impossible_check_is_not_reported_as_success(self, site, account, key):
        account.user("alice")
        admin = site.log_in(account.user("admin", allow(["kms:*", "iam:PutUserPolicy", "iam:GetUserPolicy"])))
        assert "couldn't be checked" in self.give(admin, key).confirm().warnings[0]
        review = admin.get(f"/keys/{key}/grants").submit("Create grant", grantee="arn:aws:iam::210987654321:root")
        assert "outside this account" in review.warnings[0]
        assert "wasn't checked" in review.confirm().warnings[0]


@pytest.mark.slow
def test_only_actions_that_the_user_may_take_are_offered(site, account, key):
    account.client.create_alias(alias_name="alias/app", target_key_id=key)
    account.client.tag_resource(key_id=key, tags=[Tag(tag_key="a", tag_value="b")])
    reads = allow(["kms:Describe*", "kms:List*", "kms:Get*", "iam:Get*", "iam:List*"])
    reader = site.log_in(account.user("reader", reads))
    stopper = site.log_in(account.user("stopper", reads, allow(["kms:DisableKey", "iam:UpdateAccessKey"])))
    account.client.create_grant(key_id=key, grantee_principal=f"arn:aws:iam::{account.id}:root", operations=["Encrypt"])
    account.client.iam.create_group(group_name="team")
    account.client.iam.add_user_to_group(group_name="team", user_name="reader")
    paths = ["/keys", *(f"/keys/{key}{tab}" for tab in ("", "/grants", "/material", "/try"))]
    paths += [f"/identities/{each}" for each in ("users", "roles", "policies", "users/reader", "groups/team")]

    def offered(browser):
        mains = [browser.get(path).dom.all("main")[0] for path in paths]
        return {each.text for main in mains for each in (*main.all("button"), *main.all("a", css_class="button"))}

    assert offered(reader) == {"", "Search", "All calls", "Calls", "Show AWS managed"}
    assert offered(stopper) - offered(reader) == {"Disable", "Deactivate"}
