"""A real console in a thread, in front of a real region, and an HTTP client that uses it like a browser.

def test_something(site):                     # The fixture is in tests/console/conftest.py.
    account = site.new_account()              # Tests share a region, so each takes an account of its own.
    key = account.client.create_key()         # A SyncKeyClient with the account's root.
    browser = site.log_in(account.user("alice", allow("kms:ListKeys")))
    view = browser.get("/keys")               # view.status, view.text, view.rows(), view.dom
    view = browser.get("/keys/new").submit("Create key", description="x")
"""

import itertools
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property

import httpx
import trio

from keycluster import Credentials, SyncKeyClient, read_endpoints
from keycluster.console.regions import without_region
from keycluster.console.server import Console
from keycluster.console.settings import Settings, read_regions
from tests.support.console.html import Element, parse
from tests.support.policy_region import policy
from tests.support.region.dev_region import HOST, DevRegion

WAIT_S_MAX = 90.0
_accounts = itertools.count(500_000_000_001)


@dataclass
class View:
    """A response, after any redirects."""

    browser: Browser
    response: httpx.Response

    def __repr__(self) -> str:
        return f"<{self.status} {self.path}: {self.text[:1500]}>"

    @property
    def status(self) -> int:
        return self.response.status_code

    @property
    def path(self) -> str:
        """The path without its region."""
        return without_region(self.response.url.path)

    @cached_property
    def dom(self) -> Element:
        return parse(self.response.text)

    @property
    def text(self) -> str:
        """The visible text, without the navigation."""
        return next(iter(self.dom.all("main")), self.dom).text

    @property
    def commands(self) -> list[str]:
        """The equivalent CLI commands that the page shows."""
        return [each.all("code")[0].raw_text for each in self.dom.all(css_class="command")]

    def rows(self, label: str = "") -> list[list[str]]:
        """Returns the cells' text of the table with this label, or of all tables."""
        tables = self.dom.all(css_class="table", aria_label=label) if label else [self.dom]
        rows = [row for table in tables for body in table.all("tbody") for row in body.all("tr")]
        return [[cell.text for cell in row.children if isinstance(cell, Element)] for row in rows]

    def follow(self, text: str) -> View:
        """Opens the first link with this text, preferring those outside the navigation."""
        links = [
            link
            for part in (*self.dom.all("main"), self.dom)
            for link in part.all("a")
            if text in (link.text, link.attributes.get("aria-label"))
        ]
        assert links, f"no link {text!r} in {self}"
        return self.browser.get(str(self.response.url.join(links[0].attributes["href"])))

    def submit(self, button_text: str, /, **fields: str | list[str]) -> View:
        """Fills in the form that has this button, and presses the button."""
        for form in self.dom.all("form"):
            for button in form.all("button"):
                if button_text in (button.text, button.attributes.get("aria-label")):
                    return self.press(form, button, fields)
        raise AssertionError(f"no button {button_text!r} in {self}")

    @property
    def warnings(self) -> list[str]:
        return [each.text for each in self.dom.all(css_class="alert") if "warn" in each.attributes["class"].split()]

    def confirm(self, **fields: str) -> View:
        """Presses the button of a change's review."""
        forms = [form for form in self.dom.all("form") if form.all("input", name="confirmed")]
        assert forms, f"no review in {self}"
        return self.press(forms[0], forms[0].all("button")[-1], fields)

    def press(self, form: Element, button: Element, fields: dict) -> View:
        own = button.attributes
        values = form.form_values() | ({own["name"]: own.get("value", "")} if "name" in own else {}) | fields
        action = self.response.url.join(own.get("formaction") or form.attributes.get("action", ""))
        if (own.get("formmethod") or form.attributes.get("method", "get")).lower() == "get":
            return View(self.browser, self.browser.http.get(action, params=values))
        return View(self.browser, self.browser.http.post(action, data=values))


class Browser:
    """An HTTP client with cookies. It runs no JavaScript: fetch a lazy part with `fragment`."""

    def __init__(self, http: httpx.Client) -> None:
        self.http = http

    def get(self, path: str, /, **query: str) -> View:
        return View(self, self.http.get(path, params=query or None))

    def fragment(self, path: str) -> View:
        return View(self, self.http.get(path, headers={"X-Fragment": "1"}))

    def post(self, path: str, /, **fields: str | list[str]) -> View:
        """Sends a form with the session's CSRF token."""
        return View(self, self.http.post(path, data={"csrf_token": self.csrf_token, **fields}))

    @cached_property
    def csrf_token(self) -> str:
        return self.get("/no-such-page").dom.all("input", name="csrf_token")[0].attributes["value"]


@dataclass
class Account:
    id: str
    root: Credentials
    client: SyncKeyClient

    def user(self, name: str, *statements: dict) -> Credentials:
        """Creates a user whose policy has these statements, and returns its access key."""
        self.client.iam.create_user(user_name=name)
        if statements:
            self.client.iam.put_user_policy(user_name=name, policy_name="own", policy_document=policy(*statements))
        key = self.client.iam.create_access_key(user_name=name).access_key
        return Credentials(key.access_key_id, key.secret_access_key)


class ConsoleSite:
    def __init__(self, region: DevRegion, url: str, console: Console, stack: ExitStack) -> None:
        self.region = region
        self.url = url
        self.console = console
        self._stack = stack
        self._endpoints = read_endpoints(region.endpoints_file)
        root = self._endpoints.credentials
        self.operator = Account(region.read()["account"], root, self.client(root))
        """The account of `keycluster dev`, whose root has an operator's access key."""

    def client(self, credentials: Credentials) -> SyncKeyClient:
        endpoints = replace(self._endpoints, credentials=credentials)
        return self._stack.enter_context(SyncKeyClient(endpoints, timeout=WAIT_S_MAX))

    def new_account(self) -> Account:
        key = self.operator.client.create_access_key(account=str(next(_accounts)))
        root = Credentials(key.access_key_id, key.secret_access_key)
        return Account(key.account, root, self.client(root))

    def browser(self) -> Browser:
        """Returns a browser that isn't logged in."""
        http = httpx.Client(base_url=self.url, follow_redirects=True, timeout=WAIT_S_MAX, trust_env=False, verify=False)
        return Browser(self._stack.enter_context(http))

    def log_in(self, credentials: Credentials) -> Browser:
        browser = self.browser()
        view = browser.get("/login", next="/no-such-page").submit(
            "Log in", access_key_id=credentials.access_key_id, secret_access_key=credentials.secret_access_key
        )
        assert view.path != "/login", view
        return browser


@contextmanager
def console_site(region: DevRegion, **settings) -> Iterator[ConsoleSite]:
    """Runs a console for the region. `settings` are fields of `Settings`."""
    listener = socket.create_server((HOST, 0))
    url = f"http://{HOST}:{listener.getsockname()[1]}"
    console = Console(Settings(read_regions(region.endpoints_file), url, **settings))
    started: Future = Future()

    async def serve() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(console.serve, listener)
            started.set_result((trio.lowlevel.current_trio_token(), nursery.cancel_scope))

    thread = threading.Thread(target=trio.run, args=(serve,), name="console", daemon=True)
    thread.start()
    token, scope = started.result(WAIT_S_MAX)
    try:
        with ExitStack() as stack:
            yield ConsoleSite(region, url, console, stack)
    finally:
        token.run_sync_soon(scope.cancel)
        thread.join(WAIT_S_MAX)
