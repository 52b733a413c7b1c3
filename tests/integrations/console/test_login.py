"""Login in a real browser, with an access key and through oidc-provider, a certified OpenID Connect provider."""

import json
import ssl
import subprocess

import httpx
from playwright.sync_api import expect

from keycluster.console.settings import OidcSettings
from tests.support.console.certificate import write_certificate
from tests.support.console.chromium import Tab
from tests.support.console.provider import CLIENT_ID, trusting_role
from tests.support.console.site import console_site
from tests.support.paths import TESTS
from tests.support.ports import free_port
from tests.support.programs import INSTALLED, program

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
    certificate, key = write_certificate(tmp_path)
    port, role = free_port(), f"arn:aws:iam::{site.operator.id}:role/officer"
    issuer = f"https://localhost:{port}"
    with console_site(site.region, oidc=OidcSettings(issuer, CLIENT_ID, (role,), SECRET, ca_file=certificate)) as sso:
        client = {"client_id": CLIENT_ID, "client_secret": SECRET, "redirect_uris": [f"{sso.url}/login/oidc/callback"]}
        command = [
            program("node"),
            TESTS / "support/console/provider.mjs",
            INSTALLED.parent / "node_modules/oidc-provider/lib/index.js",
            json.dumps({"port": port, "certificate": str(certificate), "key": str(key), "client": client}),
        ]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env={"HOME": str(tmp_path)}) as provider:
            try:
                assert "listening\n" in provider.stdout
                keys = httpx.get(
                    f"{issuer}/jwks", verify=ssl.create_default_context(cafile=certificate), trust_env=False
                )
                trusting_role(site.operator, issuer, keys.content, "officer")
                tab = Tab(chromium, sso.url)
                tab.page.goto("/")
                tab.check("login-oidc")
                tab.page.get_by_role("link", name="Continue as role/officer").click()
                tab.page.locator("[name=login]").fill("alice")
                tab.page.locator("[name=password]").fill("any")
                tab.page.get_by_role("button", name="Sign-in").click()
                tab.page.get_by_role("button", name="Continue").click()
                expect(tab.page.get_by_role("banner")).to_contain_text("assumed-role/officer/alice")
            finally:
                provider.terminate()
