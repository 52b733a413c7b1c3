"""Login in a real browser, with an access key and through oidc-provider, a certified OpenID Connect provider."""

from playwright.sync_api import expect

from keycluster.console.settings import OidcSettings
from tests.support.console.chromium import Tab
from tests.support.console.provider import CLIENT_ID, trusting_role
from tests.support.console.real_provider import RealProvider, serving
from tests.support.console.site import console_site

SECRET = "a secret+with/special:characters"


def test_a_user_logs_in_with_the_keyboard_alone(site, tab):
    credentials, page = site.new_account().user("alice"), tab.page
    page.goto("/")
    tab.check("login")
    expect(page.get_by_label("Access key ID")).to_be_focused()
    for text, key in ((credentials.access_key_id, "Tab"), (credentials.secret_access_key, "Enter")):
        page.keyboard.type(text)
        page.keyboard.press(key)
    expect(page.get_by_role("banner")).to_contain_text("user/alice")
    assert page.evaluate("document.cookie") == ""
    tab.check("overview-user")


def test_a_user_logs_in_through_a_provider_on_another_site(site, chromium, tmp_path):
    provider, role = RealProvider(tmp_path), f"arn:aws:iam::{site.operator.id}:role/officer"
    settings = OidcSettings(provider.url, CLIENT_ID, (role,), SECRET, ca_file=provider.ca_file)
    with console_site(site.region, oidc=settings) as sso:
        client = {"client_id": CLIENT_ID, "client_secret": SECRET, "redirect_uris": [f"{sso.url}/login/oidc/callback"]}
        with serving(provider, {"alice": []}, client):
            trusting_role(site.operator, provider.url, provider.keys(), "officer")
            tab = Tab(chromium, sso.url)
            tab.page.goto("/")
            tab.check("login-oidc")
            tab.page.get_by_role("link", name="Continue as role/officer").click()
            tab.page.locator("[name=login]").fill("alice")
            tab.page.locator("[name=password]").fill("any")
            tab.page.get_by_role("button", name="Sign-in").click()
            tab.page.get_by_role("button", name="Continue").click()
            expect(tab.page.get_by_role("banner")).to_contain_text("assumed-role/officer/alice")
