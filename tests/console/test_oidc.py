"""Login through an OpenID Connect provider. tests/integrations/console/test_login.py uses a third party's."""

import re
from dataclasses import replace

import httpx
import pytest

from keycluster.console.login_limit import FAILURES_MAX
from keycluster.console.settings import OidcSettings
from keycluster.host.dialling.proxy import VARIABLE, configured_proxy
from tests.support.connect_proxy import connect_proxy
from tests.support.console.provider import CLIENT_ID, running_provider, trusting_role
from tests.support.console.site import console_site
from tests.support.token_issuer import TokenIssuer, key_set

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def provider():
    with running_provider() as provider:
        yield provider


@pytest.fixture(scope="module")
def settings(site, provider, tmp_path_factory):
    role = trusting_role(site.operator, provider.url, key_set(provider.signer), "officer")
    ca_file = tmp_path_factory.mktemp("provider") / "ca.pem"
    ca_file.write_text(provider.ca_pem)
    return OidcSettings(provider.url, CLIENT_ID, (role,), ca_file=ca_file)


@pytest.fixture(scope="module")
def sso(site, settings):
    with console_site(site.region, oidc=settings) as it:
        yield it


def callback_url(browser):
    to_provider = browser.http.get("/login/oidc", follow_redirects=False)
    return browser.http.get(to_provider.headers["location"], follow_redirects=False).headers["location"]


def test_the_token_assumes_the_role_and_the_session_ends_with_its_credentials(sso):
    browser = sso.browser()
    arrived = browser.get("/overview/account").follow("Continue as role/officer")
    assert not arrived.response.history[-1].url.path.endswith("callback"), "a redirect would lose the Strict cookie"
    text = arrived.follow("Continue").text
    assert "assumed-role/officer/alice@example.com" in text
    assert re.search(r"Session expires in (1 hour|\d+ minutes)", text)


@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"nonce": "other"}, "belongs to another login"),
        ({"nonce": None}, "belongs to another login"),
        ({"aud": "other"}, "another issuer or audience"),
        ({"iss": "https://other.example"}, "another issuer or audience"),
        ({"sub": "bob"}, "The region refused the role"),
        ({"exp": 1_000_000_000}, "The region refused the role"),
    ],
)
def test_a_token_for_something_else_is_refused(sso, provider, monkeypatch, claims, reason):
    monkeypatch.setattr(provider, "claims", claims)
    browser = sso.browser()
    assert reason in browser.get("/login/oidc").text
    assert browser.get("/").path == "/login"


def test_only_requests_to_the_provider_go_through_the_proxy(site, settings):
    with connect_proxy() as proxy:
        proxied = replace(settings, proxy=configured_proxy({VARIABLE: f"http://a:b@{proxy.address}"}))
        with console_site(site.region, oidc=proxied) as sso:
            arrived = sso.browser().get("/login/oidc", next="/overview/account")
            assert "assumed-role/officer" in arrived.follow("Continue").text
    assert [head.split()[1] for head in proxy.requests] == 2 * [httpx.URL(settings.issuer).netloc.decode()]
    assert all("Proxy-Authorization: Basic YTpi" in head for head in proxy.requests)


def test_an_untrusted_provider_is_not_reported_as_silent(site, settings):
    with console_site(site.region, oidc=replace(settings, ca_file=None)) as sso:
        text = sso.browser().get("/login/oidc").text
    assert re.search(r"certificate isn't accepted \(.+\)\. Check the CA in --oidc-ca", text)


def test_a_token_with_a_wrong_signature_is_refused(sso, provider, monkeypatch):
    monkeypatch.setattr(provider, "signer", TokenIssuer(number=1))
    assert "The region refused the role" in sso.browser().get("/login/oidc").text


def test_a_callback_works_only_in_the_browser_that_started_the_login(sso):
    first, second = sso.browser(), sso.browser()
    url = httpx.URL(callback_url(first))
    assert "started in another browser" in second.get(str(url)).text
    own = httpx.URL(callback_url(second))
    assert "started in another browser" in second.get(str(url)).text
    assert "invalid_grant" in second.get(str(own.copy_set_param("code", url.params["code"]))).text  # PKCE.
    assert second.get("/").path == "/login"


@pytest.fixture(scope="module")
def operators(site, settings):
    """A console that offers only operators' scopes. Each is bound to the group of the same name."""
    scopes = ("read", "backup", "daily", "accounts", "audit", "custody")
    terms = {"issuer": settings.issuer, "audience": CLIENT_ID, "claim_name": "groups"}
    for scope in scopes:
        limit = 1 if scope == "accounts" else None
        site.operator.client.bind_operator(name=scope, scope=scope, claim_value=scope, accounts_max=limit, **terms)
    with console_site(site.region, oidc=replace(settings, roles=(), operator_scopes=scopes)) as it:
        yield it


@pytest.mark.parametrize(
    ("scope", "pages"),
    [
        ("read", {"/overview/region", "/accounts"}),
        ("backup", {"/overview/region"}),
        ("daily", {"/overview/region", "/accounts", "/audit"}),
        ("custody", {"/overview/region", "/accounts", "/audit"}),
        ("accounts", {"/accounts"}),
        ("audit", {"/overview/region", "/accounts", "/accounts/id/123456789012"}),
    ],
)
def test_an_operator_signs_on_with_a_scope_and_gets_its_pages(operators, provider, monkeypatch, scope, pages):
    monkeypatch.setattr(provider, "claims", {"groups": [scope]})
    browser = operators.browser()
    arrived = browser.get("/").follow(f"Continue as operator ({scope})").follow("Continue")
    assert f"alice@example.com Operator ({scope})" in arrived.dom.all(css_class="who")[0].text
    assert {path: browser.get(path).status for path in pages} == dict.fromkeys(pages, 200)
    assert browser.get("/keys").status == 403


def test_a_scope_needs_a_binding_and_ends_with_it(sso, operators, provider, monkeypatch):
    assert "Scope must be one of" in sso.browser().get("/login/oidc", scope="read").text
    monkeypatch.setattr(provider, "claims", {"groups": ["temporary"]})
    browser = operators.browser()
    assert "The region refused the scope: No binding" in browser.get("/login/oidc", scope="read").text
    terms = {"issuer": provider.url, "audience": CLIENT_ID, "claim_name": "groups", "claim_value": "temporary"}
    operators.operator.client.bind_operator(name="temporary", scope="read", **terms)
    assert browser.get("/login/oidc", scope="read", next="/accounts").follow("Continue").path == "/accounts"
    operators.operator.client.unbind_operator(name="temporary")
    assert browser.get("/accounts").path == "/login"


def test_only_a_configured_role_can_be_chosen(sso):
    assert "Role must be one of" in sso.browser().get("/login/oidc", role="arn:aws:iam::123456789012:role/admin").text


def test_requests_that_another_site_can_cause_lock_no_login(sso):
    browser = sso.browser()
    for _ in range(FAILURES_MAX):
        for path in ("link?code=x", "link?code=%ff", "oidc?role=x", "oidc?region=x", "oidc/callback?state=x&code=x"):
            browser.http.get(f"/login/{path}")
        browser.http.post("/login", data={"access_key_id": "x"})
    assert "assumed-role/officer" in browser.get("/login/oidc", next="/overview/account").follow("Continue").text
    assert sso.log_in(sso.operator.root).get("/").path == "/"


@pytest.mark.parametrize(("sender", "starts"), [("cross-site", False), ("same-site", False), ("same-origin", True)])
def test_only_the_console_itself_sends_a_browser_to_the_provider(sso, sender, starts):
    response = sso.browser().http.get("/login/oidc", headers={"Sec-Fetch-Site": sender}, follow_redirects=False)
    assert response.status_code == (303 if starts else 200)


def test_refused_tokens_are_limited_and_do_not_lock_access_keys(sso, provider, monkeypatch):
    monkeypatch.setattr(provider, "claims", {"sub": "bob"})
    monkeypatch.setattr("keycluster.console.login_limit.FAILURES_MAX", 2)
    assert [sso.browser().get("/login/oidc").status for _ in range(3)][-1] == 429
    assert sso.log_in(sso.operator.root).get("/").path == "/"
