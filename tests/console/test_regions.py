"""A console in front of two linked regions."""

import pytest

from keycluster import Credentials, Tag
from keycluster.client import system
from keycluster.console import sessions
from tests.support.console.commands import checked
from tests.support.console.site import console_site
from tests.support.console.two_regions import EU, US, two_regions
from tests.support.policy_region import allow, deny, policy

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with two_regions(tmp_path_factory.mktemp("regions") / "region") as it:
        yield it


@pytest.fixture
def browser(pair):
    return pair.site.log_in(pair.site.operator.root)


@pytest.mark.parametrize(("own", "other"), [(US, EU), (EU, US)])
def test_a_page_acts_on_its_own_region_after_another_tab_has_switched(pair, browser, own, other):
    key = pair.replicated_key()
    first_tab = browser.get(f"/r/{own}/keys/{key}")
    second_tab = browser.get(f"/r/{own}/keys").follow(other).follow(key)
    assert f"arn:aws:kms:{other}" in second_tab.dom.all(css_class="subtitle")[0].text
    confirmation = checked(first_tab.follow("Disable"))
    assert confirmation.commands[0] == f"keycluster --region {own} key disable {key}"
    confirmation.confirm()
    clients = {US: pair.us, EU: pair.eu}
    assert [clients[each].describe_key(key_id=key).key_metadata.enabled for each in (own, other)] == [False, True]


def test_a_replica_gets_the_primarys_policy_tags_and_description(pair, browser):
    text = policy(allow("kms:*", pair.site.operator.id), deny("kms:Decrypt", "*"))
    tags = (Tag(tag_key="a=b", tag_value="c"),)
    key = pair.us.create_key(multi_region=True, policy=text, tags=tags, description="cards").key_metadata.key_id
    form = checked(browser.get(f"/keys/{key}").follow("Replicate"))
    assert "default key policy" in form.submit("Review", policy="").warnings[0]
    assert "differs from the primary's" in form.submit("Review", policy=text.replace("Decrypt", "Sign")).warnings[0]
    assert "tags differ" in form.submit("Review", tag_key="", tag_value="").warnings[0]
    assert "kms:Decrypt" in browser.post(f"/keys/{key}/replicate", replica_region=EU).text
    review = checked(form.submit("Review"))
    assert review.warnings == []
    assert not pair.us.describe_key(key_id=key).key_metadata.multi_region_configuration.replica_keys
    view = checked(review.confirm())
    pair.wait_for_replica(key)
    assert pair.eu.get_key_policy(key_id=key).policy == text
    assert pair.eu.list_resource_tags(key_id=key).tags == tags
    assert "cards" in view.follow(EU).text
    assert f"related keys in {EU} have the same material" in view.follow("Disable").warnings[0]


def test_a_primarys_deletion_says_that_it_waits_for_its_replicas(pair, browser):
    review = browser.get(f"/keys/{pair.replicated_key()}/schedule-deletion").submit("Review", days="7")
    assert f"7 days after the last of its replicas ({EU}) is deleted" in review.text
    assert "Its waiting period of 7 days begins once the last replica is deleted" in review.confirm().text


def test_a_deny_that_would_lapse_at_the_replica_is_not_copied(pair, browser):
    regional = deny("kms:Decrypt", "*") | {"Resource": f"arn:aws:kms:{US}:*:key/*"}
    text = policy(allow("kms:*", pair.site.operator.id), regional)
    key = pair.us.create_key(multi_region=True, policy=text).key_metadata.key_id
    assert f"no Resource in {EU}" in checked(browser.get(f"/keys/{key}").follow("Replicate").submit("Review"), 400).text


def test_the_form_replicates_a_key_with_the_default_policy(pair, browser):
    key = pair.us.create_key(multi_region=True).key_metadata.key_id
    checked(browser.get(f"/keys/{key}").follow("Replicate").submit("Review").confirm())
    pair.wait_for_replica(key)


def test_a_form_of_one_region_is_refused_by_another(pair, browser):
    assert "The form has expired" in browser.post(f"/r/{EU}/keys/new").text


def test_a_region_that_doesnt_know_the_access_key_asks_for_one_and_the_other_tab_stays(pair):
    here = pair.site.operator.user("local")
    pair.eu.iam.create_user(user_name="remote")
    key = pair.eu.iam.create_access_key(user_name="remote").access_key
    there = Credentials(key.access_key_id, key.secret_access_key)
    browser = pair.site.log_in(here)
    form = browser.get(f"/r/{EU}/keys")
    assert (form.path, "has ended" in form.text) == ("/login", False)
    view = form.submit("Log in", access_key_id=there.access_key_id, secret_access_key=there.secret_access_key)
    assert view.response.url.path == f"/r/{EU}/keys"
    names = [browser.get(f"/r/{each}/keys").dom.all(css_class="who")[0].text.split()[0] for each in (US, EU)]
    assert names == ["user/local", "user/remote"]
    cookies = dict(browser.http.cookies)
    view.submit("Log out")
    browser.http.cookies = cookies
    assert [browser.get(f"/r/{each}/keys").path for each in (US, EU)] == ["/login", "/login"]


def logged_in_twice(pair, name):
    """Returns a browser that has logged in to US and then, with another access key, to EU, and that access key."""
    browser = pair.site.log_in(pair.site.operator.user(name))
    pair.eu.iam.create_user(user_name=name)
    key = pair.eu.iam.create_access_key(user_name=name).access_key
    form = browser.get(f"/r/{EU}/keys")
    form.submit("Log in", access_key_id=key.access_key_id, secret_access_key=key.secret_access_key)
    return browser, key.access_key_id


def test_a_url_without_a_region_stays_in_that_of_the_first_login(pair):
    browser, _ = logged_in_twice(pair, "twice")
    assert browser.get("/no-such-page").dom.all("form")[0].attributes["action"].startswith(f"/r/{US}/")


def test_a_revoked_access_key_ends_only_its_regions_session(pair):
    browser, key = logged_in_twice(pair, "revoked")
    pair.eu.iam.delete_access_key(user_name="revoked", access_key_id=key)
    assert [browser.get(f"/r/{each}/keys").path for each in (EU, US)] == ["/login", "/keys"]


def test_a_tab_in_one_region_keeps_the_others_session_and_fragments_keep_none(pair, monkeypatch):
    clock = [system.machine_seconds()]
    monkeypatch.setattr(sessions, "system", type("Clock", (), {"machine_seconds": lambda: clock[0]}))
    with console_site(pair.site.region, idle_s=100) as own:
        browser = own.log_in(own.operator.root)
        browser.get(f"/r/{EU}/keys")
        clock[0] += 90
        browser.get(f"/r/{US}/keys")
        statuses = []
        for _ in range(2):
            clock[0] += 90
            statuses += [browser.fragment(f"/r/{each}/overview/account").status for each in (EU, US)]
        assert statuses == [200, 200, 401, 401]


def test_released_urls_and_unknown_regions(browser):
    assert browser.post("/region", region=EU).response.url.path == f"/r/{EU}/"
    assert browser.get(f"/r/{EU}").response.url.path == f"/r/{EU}/"
    released = browser.http.get("/keys", follow_redirects=False)
    assert (released.status_code, f'href="/r/{US}/keys/new"' in released.text) == (200, True)
    assert browser.get("/r/nowhere-1/keys").status == 404
