"""Sessions, cookies, CSRF and headers, for all registered routes."""

import re
import time

import pytest

from keycluster.client import system
from keycluster.console import sessions
from keycluster.console.app import sections
from keycluster.console.forms import FORM_BYTES_MAX
from keycluster.console.login_limit import FAILURES_MAX
from tests.support.console.site import console_site

pytestmark = pytest.mark.slow

ROUTES = [(route.method, re.sub(r"{[^}]*}", "x", route.path)) for section in sections() for route in section.routes]
ROUTES += [("POST", "/logout"), ("POST", "/region")]
ROUTES += [(method, f"/r/us-east-1{path}") for method, path in ROUTES]


@pytest.fixture(scope="module")
def account(site):
    return site.new_account()


def try_key(browser, key_id, secret, **fields):
    return browser.get("/login").submit("Log in", access_key_id=key_id, secret_access_key=secret, **fields)


def test_every_route_needs_a_login_and_has_the_security_headers(site):
    http = site.browser().http
    for method, path in ROUTES:
        response = http.request(method, path, follow_redirects=False)
        assert (response.status_code, response.headers["location"].partition("?")[0]) == (303, "/login"), path
        assert response.headers["cache-control"] == "no-store"
        assert response.headers["x-frame-options"] == "DENY"
        assert "default-src 'none'" in response.headers["content-security-policy"]
        assert "unsafe" not in response.headers["content-security-policy"]


def test_every_post_needs_the_sessions_own_token_and_origin(site, account):
    browser, other = site.log_in(account.root), site.log_in(account.root)
    for path in (path for method, path in ROUTES if method == "POST"):
        for token in ("", other.csrf_token, "\N{SNOWMAN}"):
            assert "The form has expired" in browser.post(path, csrf_token=token).text, path
        foreign = browser.http.post(
            path, data={"csrf_token": browser.csrf_token}, headers={"Origin": "http://other.test"}
        )
        assert "only from its own pages" in foreign.text


def test_another_host_name_is_refused(site):
    assert site.browser().http.get("/login", headers={"Host": "other.test"}).status_code == 421


def test_the_cookie_is_strict_and_the_secret_never_returns(site, account):
    view = try_key(site.browser(), account.root.access_key_id, account.root.secret_access_key)
    cookie = view.response.history[0].headers["set-cookie"].lower()
    assert all(part in cookie for part in ("httponly", "samesite=strict", "max-age=43200"))
    wrong = try_key(site.browser(), account.root.access_key_id, account.root.secret_access_key + "x")
    assert (view.path, wrong.status) == ("/", 401)
    for response in (*view.response.history, view.response, wrong.response):
        assert account.root.secret_access_key not in f"{response.url}{response.headers.raw}{response.text}"


def test_a_login_needs_the_forms_cookie(site, account):
    fields = {"access_key_id": account.root.access_key_id, "secret_access_key": account.root.secret_access_key}
    assert "The form has expired" in site.browser().http.post("/login", data=fields).text


def test_a_login_returns_to_the_wanted_page(site, account):
    form = site.browser().get("/overview/account", a="b c")
    view = form.submit(
        "Log in", access_key_id=account.root.access_key_id, secret_access_key=account.root.secret_access_key
    )
    assert view.response.url.raw_path == b"/r/us-east-1/overview/account?a=b+c"


def test_logout_ends_the_session_at_the_server(site, account):
    browser = site.log_in(account.root)
    cookies = dict(browser.http.cookies)
    assert browser.get("/").submit("Log out").path == "/login"
    browser.http.cookies = cookies
    assert browser.get("/").path == "/login"


def test_deactivating_the_access_key_ends_the_session(site, account):
    credentials = account.user("leaver")
    browser = site.log_in(credentials)
    account.client.iam.update_access_key(user_name="leaver", access_key_id=credentials.access_key_id, status="Inactive")
    assert "Your session has ended" in browser.get("/overview/account").text


def test_sessions_expire_and_refreshing_fragments_doesnt_extend_them(site, account, monkeypatch):
    clock = [system.machine_seconds()]
    monkeypatch.setattr(sessions, "system", type("Clock", (), {"machine_seconds": lambda: clock[0]}))
    monkeypatch.setattr(sessions, "SWEEP_S", 0.05)
    with console_site(site.region, idle_s=100, session_s=250) as own:
        busy, idle = own.log_in(account.root), own.log_in(account.root)
        statuses = []
        for _ in range(3):
            clock[0] += 90
            statuses.append((busy.get("/overview/account").path, idle.fragment("/overview/account").status))
        assert statuses == [("/overview/account", 200), ("/overview/account", 401), ("/login", 401)]
        deadline = time.monotonic() + 60
        while len(own.console.sessions):
            assert time.monotonic() < deadline
            time.sleep(0.02)


def test_logins_never_end_another_principals_session(site, account, monkeypatch):
    monkeypatch.setattr(sessions, "PRINCIPAL_SESSIONS_MAX", 1)
    monkeypatch.setattr(sessions, "ACCOUNT_SESSIONS_MAX", 2)
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)
    ann, ben, cat = (account.user(name) for name in ("ann", "ben", "cat"))
    with console_site(site.region) as own:
        browsers = [own.log_in(ann), own.log_in(ben), own.log_in(ben)]
        assert "Your account has reached" in try_key(own.browser(), cat.access_key_id, cat.secret_access_key).text
        own.log_in(own.operator.root)
        last = own.new_account().root
        assert "The console has reached" in try_key(own.browser(), last.access_key_id, last.secret_access_key).text
        assert [browser.get("/").path for browser in browsers] == ["/", "/login", "/"]


def test_failed_logins_are_limited(site, monkeypatch):
    monkeypatch.setattr("keycluster.console.login_limit.WINDOW_S", 3600)
    with console_site(site.region) as own:
        browser = own.browser()
        statuses = [try_key(browser, "AKIA" + "A" * 16, "wrong").status for _ in range(FAILURES_MAX + 1)]
    assert statuses == [401] * FAILURES_MAX + [429]


def test_malformed_requests_get_an_explanation(site, account):
    browser = site.log_in(account.root)
    assert "larger than" in browser.post("/region", region="x" * FORM_BYTES_MAX).text
    assert "valid UTF-8" in browser.get("/?q=%ff").text
    assert "must be sent as" in browser.http.post("/region", json={}).text
    assert browser.get("/static/..%2fapp.py").status == 404


def test_an_internal_error_reveals_no_value(site, account, monkeypatch, capfd):
    async def fail(client):
        raise ValueError(account.root.secret_access_key)

    monkeypatch.setattr("keycluster.console.pages.overview.region_health", fail)
    view = site.log_in(site.operator.root).get("/")
    assert view.status == 500
    assert account.root.secret_access_key not in view.response.text + "".join(capfd.readouterr())
