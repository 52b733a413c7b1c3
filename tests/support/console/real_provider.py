"""oidc-provider, a certified OpenID Connect provider, on loopback. `make programs` installs it.

with real_provider(tmp_path, {"alice": ["kms-admins"]}) as provider:
    client.register_issuer(url=provider.url, audiences=[LOGIN_CLIENT_ID], keys=provider.keys())
    provider.approve(user_code, "alice")
"""

import json
import re
import ssl
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import httpx

from tests.support.console.certificate import write_certificate
from tests.support.paths import TESTS
from tests.support.ports import free_port
from tests.support.programs import INSTALLED, program
from tests.support.waiting import wait_for

LOGIN_CLIENT_ID = "keycluster"
"""A public client for the device flow."""
DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code"
USER_CODE = re.compile(r"\b[A-Z]{4}-[A-Z]{4}\b")
WAIT_S_MAX = 60


class RealProvider:
    def __init__(self, directory: Path) -> None:
        self.port = free_port()
        self.url = f"https://localhost:{self.port}"
        self.ca_file, self.key_file = write_certificate(directory)
        self.people_file, self.log = directory / "people.json", directory / "provider.log"

    def set_people(self, groups: Mapping[str, Sequence[str]]) -> None:
        """Replaces all people. A name is the claim `sub`, and NAME@example.com the claim `email`."""
        people = {name: {"email": f"{name}@example.com", "groups": list(groups[name])} for name in groups}
        new = self.people_file.with_suffix(".new")
        new.write_text(json.dumps(people))
        new.replace(self.people_file)

    def events(self) -> list[str]:
        """The types of the grants so far, and `revoked` for each revoked login."""
        return re.findall(r"^event (\S+)$", self.log.read_text(), re.MULTILINE)

    def browser(self) -> httpx.Client:
        tls = ssl.create_default_context(cafile=self.ca_file)
        return httpx.Client(base_url=self.url, verify=tls, trust_env=False, follow_redirects=True, timeout=WAIT_S_MAX)

    def keys(self) -> bytes:
        with self.browser() as browser:
            return browser.get("/jwks").content

    def approve(self, user_code: str, person: str) -> None:
        """Enters a device flow's code in a new browser, signs on and consents."""
        with self.browser() as browser:
            page = _submit(browser, _submit(browser, browser.get("/device"), user_code=user_code))
            assert "Sign-in Success" in self.sign_on(browser, page, person).text

    def sign_on(self, browser: httpx.Client, page: httpx.Response, person: str) -> httpx.Response:
        """Fills in the login page and the consent page. Returns the page that follows."""
        return _submit(browser, _submit(browser, page, login=person, password="any"))

    def deny(self, user_code: str) -> None:
        with self.browser() as browser:
            _submit(browser, _submit(browser, browser.get("/device"), user_code=user_code), abort="yes")

    def identity_token(self, person: str) -> str:
        """Runs a whole device flow, without the product's code."""
        with self.browser() as http:
            form = {"client_id": LOGIN_CLIENT_ID}
            started = http.post("/device/auth", data=form | {"scope": "openid email"}).json()
            self.approve(started["user_code"], person)
            form |= {"grant_type": DEVICE_GRANT, "device_code": started["device_code"]}
            return http.post("/token", data=form).json()["id_token"]


def _submit(browser: httpx.Client, page: httpx.Response, **fields: str) -> httpx.Response:
    """Submits the page's first form, with its hidden fields."""
    form = re.search(r'<form[^>]* action="([^"]+)".*?</form>', page.text, re.DOTALL)
    assert form, f"{page.url.path} has no form, and the status {page.status_code}"
    hidden = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', form[0]))
    return browser.post(form[1], data=hidden | fields)


@contextmanager
def real_provider(
    directory: Path, people: Mapping[str, Sequence[str]], *, token_seconds: int = 3600
) -> Iterator[RealProvider]:
    """Runs a provider with these people and their groups, in a new subdirectory."""
    (directory / "provider").mkdir()
    provider = RealProvider(directory / "provider")
    with serving(provider, people, token_seconds=token_seconds):
        yield provider


@contextmanager
def serving(
    provider: RealProvider, people: Mapping[str, Sequence[str]], *clients: dict, token_seconds: int = 3600
) -> Iterator[None]:
    """Like `real_provider`, for further clients whose settings depend on the provider's address."""
    provider.set_people(people)
    login_client = {
        "client_id": LOGIN_CLIENT_ID,
        "token_endpoint_auth_method": "none",
        "grant_types": [DEVICE_GRANT, "refresh_token"],
        "response_types": [],
    }
    settings = {
        "port": provider.port,
        "certificate": str(provider.ca_file),
        "key": str(provider.key_file),
        "clients": [login_client, *clients],
        "people": str(provider.people_file),
        "tokenSeconds": token_seconds,
    }
    module = INSTALLED.parent / "node_modules/oidc-provider/lib/index.js"
    assert module.exists(), "oidc-provider isn't installed: run `make programs`"
    command = [program("node"), TESTS / "support/console/provider.mjs", module, json.dumps(settings)]
    variables = {"HOME": str(provider.log.parent)}
    with (
        provider.log.open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT, env=variables) as process,
    ):
        try:
            wait_for(lambda: process.poll() is not None or provider.events(), seconds_max=WAIT_S_MAX)
            assert process.poll() is None, provider.log.read_text()
            yield
        finally:
            process.kill()
