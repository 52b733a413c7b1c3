"""Reviews say what will happen, all forms read names and pairs alike, and long lists can be searched."""

import json
import time

import botocore.session
import pytest

from keycluster import GrantConstraints, Tag
from keycluster.cluster.authorisation.action_names import is_mistyped
from keycluster.cluster.authorisation.policy_problems import mistyped_actions
from keycluster.console import listing
from keycluster.console.constraint_words import in_words
from keycluster.console.formatting import ago, timestamp
from tests.support.console.commands import checked
from tests.support.console.site import console_site
from tests.support.identity_machine import trust_policy
from tests.support.policy_region import allow, deny, policy
from tests.support.region.delivered_events import delivered
from tests.support.region.dev_region import dev_region
from tests.support.waiting import wait_for

slow = pytest.mark.slow
DAY_S = 86_400


@pytest.fixture
def account(site):
    return site.new_account()


@pytest.fixture
def browser(site, account):
    return site.log_in(account.root)


def new_key(account, *aliases, **fields):
    key = account.client.create_key(**fields).key_metadata.key_id
    for alias in aliases:
        account.client.create_alias(alias_name=f"alias/{alias}", target_key_id=key)
    return key


def test_a_distant_deadline_has_its_own_number_of_days():
    assert [ago(time.time() + days * DAY_S - 5) for days in (7, 2560)] == ["in 7 days", "in 2,560 days"]


@pytest.mark.parametrize(
    ("rule", "words"),
    [
        (r"satisfy regular expression pattern: [\w+=,.@-]+", "can have only letters, digits, _ and the characters"),
        (r"satisfy regular expression pattern: cluster-[2-7a-zA-Z]{11,16}", "doesn't have a valid form"),
        ("have length less than or equal to 64", "can have at most 64 characters"),
    ],
)
def test_a_violated_constraint_is_put_into_words(rule, words):
    message = f"1 validation error detected: Value 'a b' at 'userName' failed to satisfy constraint: Member must {rule}"
    assert in_words(message).startswith(f"The user name {words}")


@pytest.mark.parametrize("typed", ["iam:CreateAccesKey", "iam:createaccesskeys", "aim:CreateAccessKey"])
def test_a_mistyped_action_of_another_service_is_named(typed):
    [problem] = mistyped_actions(policy(deny(typed)))
    assert f"no action {typed} (did you mean iam:CreateAccessKey?)" in problem.message


def test_no_action_of_aws_counts_as_mistyped():
    session = botocore.session.get_session()
    names = {service: session.get_service_model(service).operation_names for service in ("iam", "sts", "cloudtrail")}
    actions = [f"{service}:{name}" for service in names for name in names[service]]
    actions += ["iam:PassRole", "sts:TagSession", "iam:CreateUser*", "iam:Upload*", "s3:GetObject", "*"]
    assert list(filter(is_mistyped, actions)) == []


@slow
def test_a_deletions_review_has_the_date_and_the_typed_days(account, browser):
    key = new_key(account)
    dates = {timestamp(time.time() + 7 * DAY_S + later, "%Y-%m-%d") for later in (0, 600)}
    review = checked(browser.get(f"/keys/{key}/schedule-deletion").submit("Review", days="7"))
    assert any(date in review.text for date in dates)
    assert review.commands[-1].endswith("--days 7")
    assert "will be deleted in 7 days" in review.confirm().text
    assert "pending deletion" in checked(browser.get(f"/keys/{key}/enable"), 400).text


@slow
def test_a_review_refuses_a_request_that_must_fail(account, browser):
    key, imported = new_key(account, "app"), new_key(account, "own", origin="EXTERNAL")
    new_key(account, "signer", key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY")
    grant = browser.get(f"/keys/{key}/grants").submit("Create grant", grantee="nobody")
    assert "no user named nobody" in checked(grant, 400).text
    move = browser.get(f"/keys/{key}").follow("Move alias/app").submit("Review", target="signer")
    assert "same type and key usage" in checked(move, 400).text
    browser.get(f"/keys/{imported}/import").submit("Review", material="ab" * 32, encoding="hex", never="on").confirm()
    assert "No available key material" in checked(browser.get(f"/keys/{imported}/rotate"), 400).text
    assert "at most 256" in checked(browser.get("/keys/new").submit("Create key", alias="a" * 300), 400).text
    assert len(account.client.list_keys().keys) == 3

    locked = policy(allow("kms:Encrypt") | {"Principal": {"AWS": f"arn:aws:iam::{account.id}:root"}})
    review = browser.get(f"/keys/{key}/policy").submit("Preview changes", policy=locked)
    assert "locks you out" in review.text
    assert "Save policy" not in review.text


@slow
def test_a_review_refuses_a_name_that_the_api_rejects(account, browser):
    account.user("bob")
    grant = browser.get(f"/keys/{new_key(account)}/grants").submit("Create grant", grantee="bob", name="billing job")
    assert "The name can have only letters" in checked(grant, 400).text
    form = browser.get("/identities/users/bob/policy")
    inline = form.submit("Save policy", policy_name="use key", document=policy(allow("kms:Encrypt")))
    assert "The policy name can have only letters" in checked(inline, 400).text


@slow
def test_a_review_refuses_a_grant_that_the_region_rejects(account, browser):
    account.user("bob")
    key, signer = new_key(account), new_key(account, key_spec="ECC_NIST_P256", key_usage="SIGN_VERIFY")

    def review(key, pairs):
        context = {"context_key": [f"name{number}" for number in range(pairs)], "context_value": ["value"] * pairs}
        return browser.get(f"/keys/{key}/grants").submit("Create grant", grantee="bob", **context)

    assert "at most 8 encryption context pairs" in checked(review(key, 9), 400).text
    assert "constraints are not supported" in checked(review(signer, 1), 400).text
    accepted = checked(review(key, 8))
    assert not account.client.list_grants(key_id=key).grants
    accepted.confirm()
    assert len(account.client.list_grants(key_id=key).grants) == 1


@slow
def test_a_review_refuses_to_revoke_a_missing_session(site, account, browser):
    def review(session):
        return browser.get("/identities/sessions/revoke", session=session)

    assert "has no session" in checked(review("ASIA" + "A" * 16), 404).text
    assert "at least 16" in checked(review("ASIA"), 400).text

    # A caller may revoke a session that it has started in another account.
    other, trust = site.new_account(), trust_policy({"AWS": account.id})
    role = other.client.iam.create_role(role_name="guest", assume_role_policy_document=trust).role.arn
    alice = account.user("alice", allow(["sts:AssumeRole", "iam:*"]))
    session = site.client(alice).sts.assume_role(role_arn=role, role_session_name="visit").credentials.access_key_id
    checked(review(session), 404)
    browser = site.log_in(alice)
    assert "The session is revoked" in checked(review(session)).confirm().text
    checked(review(session), 404)


@slow
def test_a_review_refuses_a_malformed_policy(site, account, browser):
    account.user("bob")
    malformed = policy(allow("kms:Encrypt") | {"Effect": "Permit"})
    inline = browser.get("/identities/users/bob/policy").submit("Save policy", policy_name="p", document=malformed)
    assert "Effect" in checked(inline, 400).text
    assert "Nothing is changed until you confirm" not in inline.text
    checked(site.log_in(site.operator.root).post("/accounts/new", name="malformed", trust_policy=malformed), 400)


@slow
def test_a_review_refuses_a_third_access_key(account, browser):
    account.user("bob")
    account.client.iam.create_access_key(user_name="bob")
    assert "AccessKeysPerUser: 2" in checked(browser.get("/identities/users/bob").follow("Create access key"), 400).text


@slow
def test_a_review_refuses_a_replica_that_cant_be_created(account, browser):
    form = browser.get(f"/keys/{new_key(account, multi_region=True)}/replicate")
    for region in ("us-east-1", "eu-west-1", "EU west"):
        assert "no active link" in checked(form.submit("Review", replica_region=region), 400).text


@slow
def test_an_imported_key_shows_its_real_state(account, browser):
    key = new_key(account, "own", origin="EXTERNAL")
    account.client.schedule_key_deletion(key_id=key)
    assert "The key waits for its material" in browser.get(f"/keys/{key}").submit("Cancel deletion").text
    for material, fields in (("ab", {"never": "on"}), ("cd", {"never": "on", "new": "on"})):
        review = browser.get(f"/keys/{key}/import").submit("Review", material=material * 32, encoding="hex", **fields)
        assert "alias/own" in review.text
        assert "Undo" not in review.text
        checked(review.confirm())
    older = account.client.describe_key(key_id=key).key_metadata.current_key_material_id
    review = browser.get(f"/keys/{key}/rotate")
    assert "alias/own" in review.text
    checked(review.confirm())
    wait_for(lambda: account.client.describe_key(key_id=key).key_metadata.current_key_material_id != older)
    account.client.delete_imported_key_material(key_id=key, key_material_id=older)
    assert "lacks 1 of its 2 key materials" in browser.get(f"/keys/{key}").text


@slow
def test_the_next_rotation_has_its_date(account, browser):
    key = new_key(account)
    view = browser.get(f"/keys/{key}/material").submit("Turn on", days="2560")
    date = timestamp(account.client.get_key_rotation_status(key_id=key).next_rotation_date, "%Y-%m-%d")
    assert f"in 2,560 days, on {date}" in view.text.replace(" ,", ",")


@slow
def test_a_mistyped_action_is_named(site, tmp_path):
    account, browser, hint = site.operator, site.log_in(site.operator.root), "kms:Decrpyt (did you mean kms:Decrypt?)"
    key, root = new_key(account), {"Principal": {"AWS": f"arn:aws:iam::{account.id}:root"}}
    text = policy(allow("kms:*") | root, allow(["kms:Decrpyt", "kms:reencrypt*", "kms:Sing*"]) | root)
    warnings = browser.get(f"/keys/{key}/policy").submit("Preview changes", policy=text).warnings
    assert [hint in warnings[0], "kms:Sing*" in warnings[1], len(warnings)] == [True, True, 2]
    (tmp_path / "policy.json").write_text(text)
    assert hint in site.region.operate("key", "put-policy", key, str(tmp_path / "policy.json"), "--preview").stdout
    account.user("typist")
    form = browser.get("/identities/users/typist/policy")
    assert hint in form.submit("Save policy", policy_name="p", document=policy(allow("kms:Decrpyt"))).text
    refused = form.submit("Save policy", policy_name="q", document=policy(deny("kms:Decrpyt")))
    assert (refused.status, "did you mean kms:Decrypt?" in refused.text) == (400, True)
    explained = browser.get("/identities/explain").submit("Explain", principal="typist", action="kms:Decrpyt")
    assert "no such action (did you mean kms:Decrypt?)" in explained.text


@slow
def test_all_forms_take_short_names(account, browser):
    iam = account.client.iam
    bob = iam.create_user(user_name="bob", path="/team/").user.arn
    role = iam.create_role(role_name="job", path="/batch/", assume_role_policy_document=trust_policy({"AWS": bob}))
    iam.create_group(group_name="staff")
    key = (
        browser.get("/keys/new")
        .submit("Create key", alias="payments", tag_key="env", tag_value="prod")
        .path.rpartition("/")[2]
    )
    assert account.client.list_resource_tags(key_id=key).tags == (Tag(tag_key="env", tag_value="prod"),)
    assert len(browser.get("/keys", tag_key="env", tag_value="prod").rows()) == 1
    assert browser.get("/keys/open", key="payments").path == f"/keys/{key}"

    denied = browser.get("/identities/explain").submit(
        "Explain", principal="bob", action="Decrypt", resource="payments"
    )
    given = denied.follow("Add a policy").submit("Give access", key="payments").confirm()
    assert "has this access" in given.text
    stored = json.loads(iam.get_user_policy(user_name="bob", policy_name="use-key").policy_document)
    assert stored["Statement"][0]["Action"] == ["kms:Decrypt"]

    browser.get(f"/keys/{key}/grants").submit(
        "Create grant", grantee="role/job", context_key="tenant", context_value="acme"
    ).confirm()
    (grant,) = account.client.list_grants(key_id=key).grants
    assert (grant.grantee_principal, grant.constraints.encryption_context_subset) == (role.role.arn, {"tenant": "acme"})
    checked(browser.get("/identities/groups/staff").submit("Add user", user="user/bob").confirm())
    assert bob in checked(browser.get("/identities/roles").submit("Create role", name="r", trusts="user/bob")).text
    refused = checked(browser.get("/identities/users").submit("Create user", name="a b"), 400)
    assert "The user name can have only letters" in refused.text


@slow
@pytest.mark.parametrize("name", [".", ".."])
def test_a_user_named_like_a_directory_has_a_page(account, browser, name):
    view = checked(browser.get("/identities/users").submit("Create user", name=name))
    assert f"user/{name}" in view.text
    checked(view.follow("Delete user").confirm())
    assert not account.client.iam.list_users().users


@slow
def test_a_grant_is_found_by_its_grantee_name_context_or_id(site, monkeypatch):
    monkeypatch.setattr(listing, "ROWS_PER_PAGE", 40)
    account, browser = site.operator, site.log_in(site.operator.root)
    key, many = new_key(account), account.client.iam.create_user(user_name="many").user.arn
    rare = account.client.iam.create_user(user_name="rare", path="/team/").user.arn

    def grant(grantee, name, tenant):
        context = GrantConstraints(encryption_context_subset={"tenant": tenant})
        return account.client.create_grant(
            key_id=key, grantee_principal=grantee, operations=["Decrypt"], name=name, constraints=context
        ).grant_id

    wanted = grant(rare, "needle", "acme")
    for number in range(105):
        grant(many, f"g{number:03}", "other")
    view = checked(browser.get(f"/keys/{key}/grants"))
    assert "106 grants" in view.text
    assert view.rows()[0][1].startswith("g104")
    assert view.submit("Search", sort="name").follow("Next page").rows()[0][1].startswith("g040")
    for search in ("user/rare", "Needle", "tenant = acme", wanted[:16]):
        found = checked(view.submit("Search", q=search))
        assert "1 of 106 grants" in found.text
        assert wanted in found.rows()[0][1]
    listed = json.loads(site.region.operate("grant", "list", key, "--search", "tenant=acme", "--json").stdout)
    assert [each["GrantId"] for each in listed["Grants"]] == [wanted]
    account.client.revoke_grant(key_id=key, grant_id=wanted)
    assert "This grant is gone" in browser.get(f"/keys/{key}/grants", grant_id=wanted).text


@slow
def test_keys_are_ordered_and_show_the_alias_that_was_searched(site):
    browser = site.log_in(site.operator.root)
    keys = [new_key(site.operator, *names) for names in (["sort-b"], ["sort-c"], ["sort-a", "sort-z"])]
    for order, places in {"alias": (2, 0, 1), "newest": (2, 1, 0), "oldest": (0, 1, 2)}.items():
        rows = checked(browser.get("/keys", q="sort-", sort=order)).rows()
        assert all(keys[place] in row[0] for place, row in zip(places, rows, strict=True))
        listed = json.loads(site.region.operate("key", "list", "--search", "sort-", "--sort", order, "--json").stdout)
        assert [each["KeyId"] for each in listed["Keys"]] == [keys[place] for place in places]
    assert browser.get("/keys", q="sort-z").rows()[0][0].startswith("alias/sort-z")


@slow
def test_users_are_searched_and_an_access_key_links_to_its_calls(account, browser):
    account.user("bob")
    access_key = account.user("alice").access_key_id
    view = browser.get("/identities/users").submit("Search", q="ALI")
    assert [row[0] for row in view.rows()] == ["alice"]
    assert view.follow("alice").follow(access_key).response.url.params["principal"] == access_key


@slow
def test_a_list_finds_a_name_without_its_path(account, browser):
    account.client.iam.create_user(user_name="bob", path="/team/")
    account.user("alice")
    assert [row[0] for row in browser.get("/identities/users", q="user/bob").rows()] == ["bob"]


@slow
def test_the_audit_search_takes_an_alias_without_its_prefix(site, account, browser):
    account.client.encrypt(key_id=new_key(account, "payments"), plaintext=b"x")
    delivered(site.operator.client, account.client, operation="Encrypt")
    view = checked(browser.get("/audit").submit("Search", key="payments", operation="Encrypt"))
    assert (len(view.rows("Events")), "--key alias/payments" in view.commands[0]) == (1, True)


@slow
def test_a_session_is_found_by_its_name_role_starter_or_access_keys(site, account, browser):
    started = {}
    for user, role in (("alice", "deploy"), ("bob", "backup")):
        trust, own = trust_policy({"AWS": account.id}), account.user(user, allow("sts:AssumeRole"))
        arn = account.client.iam.create_role(role_name=role, assume_role_policy_document=trust).role.arn
        session = site.client(own).sts.assume_role(role_arn=arn, role_session_name=f"job-{len(started)}").credentials
        started[user] = own.access_key_id, session.access_key_id
    view = checked(browser.get("/identities/sessions"))
    assert [row[1] for row in view.rows()] == ["backup", "deploy"]
    for search in ("job-0", "role/deploy", "user/alice", *started["alice"]):
        found = checked(view.submit("Search", q=search))
        assert ([row[1] for row in found.rows()], "1 of 2 sessions" in found.text) == (["deploy"], True)


@slow
def test_a_login_without_a_quorum_learns_its_account_later(tmp_path):
    with dev_region(tmp_path / "region", "--nodes", "3") as region, console_site(region) as site:
        site.operator.user("u1")
        stopped = [node.id for node in region.nodes()[1:]]
        for name in stopped:
            region.kill_node(name)
        wait_for(lambda: not site.operator.client.node_status().serving)
        browser = site.log_in(site.operator.root)
        assert site.operator.id not in browser.get("/no-such-page").response.text
        for name in stopped:
            region.restart_node(name)
        site.operator.client.iam.list_users()
        view = checked(browser.get("/identities/roles").submit("Create role", name="r", trusts="u1"))
        assert f"arn:aws:iam::{site.operator.id}:user/u1" in view.text
