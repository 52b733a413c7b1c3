"""A console in front of two linked regions."""

import pytest

from keycluster import Credentials
from tests.support.console.commands import checked
from tests.support.console.two_regions import EU, US, two_regions

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with two_regions(tmp_path_factory.mktemp("regions") / "region") as it:
        yield it


@pytest.fixture
def browser(pair):
    return pair.site.log_in(pair.site.operator.root)


def test_a_page_acts_on_its_own_region_after_another_tab_has_switched(pair, browser):
    key = pair.replicated_key()
    first_tab = browser.get(f"/keys/{key}")
    assert first_tab.response.url.path == f"/r/{US}/keys/{key}"
    assert f"arn:aws:kms:{EU}" in first_tab.follow(EU).follow(key).dom.all(css_class="subtitle")[0].text
    confirmation = checked(first_tab.follow("Disable"))
    assert confirmation.commands[0] == f"keycluster --region {US} key disable {key}"
    confirmation.submit("Disable key")
    assert [each.describe_key(key_id=key).key_metadata.key_state for each in (pair.us, pair.eu)] == [
        "Disabled",
        "Enabled",
    ]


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


def test_released_urls_and_unknown_regions(browser):
    assert browser.post("/region", region=EU).response.url.path == f"/r/{EU}/"
    assert browser.get(f"/r/{EU}").response.url.path == f"/r/{EU}/"
    assert browser.get("/keys", q="a").response.url.raw_path == f"/r/{US}/keys?q=a".encode()
    assert browser.get("/r/nowhere-1/keys").status == 404
