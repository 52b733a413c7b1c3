"""Login through an OpenID Connect provider: the authorisation code flow with PKCE (RFC 7636), then a session.

The console checks that the identity token belongs to this login. The region checks its signature and expiry, and
whether the role or a binding trusts it.
"""

import base64
import hmac
import secrets
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final
from urllib.parse import urlencode
from xml.etree import ElementTree

import msgspec
import trio

from keycluster.client.credentials import Credentials
from keycluster.client.errors import KmsError
from keycluster.client.login import NO_ACCESS_KEY
from keycluster.client.redaction import SecretText
from keycluster.client.sign_on.oidc import Discovery, OidcClient, code_challenge, encode
from keycluster.client.sign_on.web import Route, SignOnFailed, is_protected, request
from keycluster.console.forms import Fields
from keycluster.console.security import tokens_match
from keycluster.console.sessions import Caller, client_for
from keycluster.console.settings import OidcSettings, RegionAddress
from keycluster.host.dialling.trust import trusting

CALLBACK_PATH: Final = "/login/oidc/callback"
LOGIN_S_MAX: Final = 600
"""The time that a user has at the provider."""
THREADS_MAX: Final = 32
DISCOVERY_CACHE_S: Final = 600.0
PROXIES_ADVICE: Final = (
    " (If the nodes list this machine in aws.proxies, the console needs the region's public address in its endpoints "
    "file: see `keycluster region address set`.)"
)


class OidcFailed(Exception):
    """The message is shown to the user. It contains no token, code or secret."""


class PendingLogin(msgspec.Struct, frozen=True, array_like=True):
    """A login that waits for the provider. It is kept in a cookie, so anonymous visitors use none of our memory."""

    choice: str
    """A role's ARN, or an operator's scope."""
    region: str
    next: str
    started: float
    salt: str


@dataclass(frozen=True, slots=True)
class RegionSession:
    credentials: Credentials
    expires: float
    caller: Caller | None = None
    """Set for an operator, whose session can't call GetCallerIdentity."""


class BrowserLogin:
    def __init__(self, settings: OidcSettings, console_url: str) -> None:
        self._settings = settings
        self._redirect_uri = console_url + CALLBACK_PATH
        route = Route(trusting(file=settings.ca_file), "--oidc-ca", settings.proxy)
        self._client = OidcClient(settings.issuer, settings.client_id, route, settings.client_secret)
        self._threads = trio.CapacityLimiter(THREADS_MAX)  # Its own, so that a silent provider delays no page.
        self._key = secrets.token_bytes()
        self._discovered: tuple[Discovery, float] | None = None

    async def begin(self, *, choice: str, region: str, next_path: str) -> tuple[str, str]:
        """Returns the provider's login URL, and the cookie that `finish` needs. Raises `OidcFailed`."""
        if not (endpoint := (await self._provider()).authorization_endpoint):
            raise OidcFailed("The provider has no authorisation endpoint.")
        cookie = encode(msgspec.json.encode(PendingLogin(choice, region, next_path, time.time(), secrets.token_hex())))
        query = {
            "response_type": "code",
            "client_id": self._settings.client_id,
            "redirect_uri": self._redirect_uri,
            "scope": " ".join(self._settings.scopes),
            "state": self._derive("state", cookie),
            "nonce": self._derive("nonce", cookie),
            **code_challenge(self._derive("verifier", cookie)),
        }
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}", cookie

    def _derive(self, purpose: str, cookie: str) -> str:
        """Derives a secret of one login. A matching state therefore also proves that the cookie is unmodified."""
        return encode(hmac.digest(self._key, f"{purpose} {cookie}".encode(), "sha256"))

    def check_callback(self, query: Fields, cookie: str) -> PendingLogin:
        """Checks that the provider's redirect continues a login of this browser. Raises `OidcFailed`."""
        if not cookie or not tokens_match(query.text("state"), self._derive("state", cookie)):
            raise OidcFailed("This login was started in another browser, or has expired. Start again.")
        pending = msgspec.json.decode(base64.urlsafe_b64decode(cookie), type=PendingLogin)
        if time.time() - pending.started > LOGIN_S_MAX:
            raise OidcFailed("This login has expired. Start again.")
        if query.text("iss", self._settings.issuer) != self._settings.issuer:  # RFC 9207.
            raise OidcFailed("The response comes from another provider.")
        if not query.text("code"):
            reason = query.text("error_description") or query.text("error", "no reason given")
            raise OidcFailed(f"The provider refused the login: {reason[:200]}")
        return pending

    async def finish(self, code: str, cookie: str, choice: str, region: RegionAddress) -> RegionSession:
        """Redeems the code, and starts a session with the identity token. Raises `OidcFailed`."""
        provider = await self._provider()
        grant = {"code": code, "redirect_uri": self._redirect_uri, "code_verifier": self._derive("verifier", cookie)}
        tokens = await self._in_thread(partial(self._client.redeem, provider, "authorization_code", **grant))
        claims = await self._in_thread(partial(self._client.claims, tokens))
        if not tokens_match(claims.nonce, self._derive("nonce", cookie)):
            raise OidcFailed("The identity token belongs to another login.")
        token = SecretText(tokens.id_token or "")
        if choice in self._settings.operator_scopes:
            return await _start_operator_session(region, choice, token)
        return await self._assume_role(region, choice, token, claims.session_name)

    async def _provider(self) -> Discovery:
        if self._discovered is None or trio.current_time() >= self._discovered[1]:
            self._discovered = await self._in_thread(self._client.discover), trio.current_time() + DISCOVERY_CACHE_S
        return self._discovered[0]

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        try:
            return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._threads)
        except SignOnFailed as error:
            text = str(error)
            raise OidcFailed(f"{text if text.startswith('http') else text[0].upper() + text[1:]}.") from None

    async def _assume_role(self, region: RegionAddress, role: str, token: str, session_name: str) -> RegionSession:
        """Calls AssumeRoleWithWebIdentity at the first node that can serve it."""
        route = Route(await self._in_thread(partial(_node_trust, region)), "the endpoints file")
        form = {
            "Action": "AssumeRoleWithWebIdentity",
            "Version": "2011-06-15",
            "RoleArn": role,
            "RoleSessionName": session_name,
            "WebIdentityToken": token,
        }
        failure = OidcFailed(f"The endpoints file has no AWS endpoint of {region.name} that uses TLS.")
        for url in filter(is_protected, region.aws_urls):
            try:
                status, body = await self._in_thread(partial(request, url, route, form))
                fields = _xml_fields(body, url)
            except OidcFailed as error:
                failure = OidcFailed(f"{error}{PROXIES_ADVICE}")
                continue
            if status == 200:
                credentials = Credentials(fields["AccessKeyId"], fields["SecretAccessKey"])
                return RegionSession(credentials, datetime.fromisoformat(fields["Expiration"]).timestamp())
            failure = OidcFailed(f"The region refused the role: {fields.get('Message') or fields.get('Code')}")
            if status < 500:
                break
        raise failure


async def _start_operator_session(region: RegionAddress, scope: str, token: str) -> RegionSession:
    try:
        async with client_for(region, NO_ACCESS_KEY) as client:
            started = await client.start_operator_session(web_identity_token=token, scope=scope)
    except KmsError as error:
        if error.retryable:
            raise
        raise OidcFailed(f"The region refused the scope: {error.message}") from None
    caller = Caller(started.name, account="", scope=started.scope, is_operator=True, person=started.person)
    credentials = Credentials(started.access_key_id, started.secret_access_key)
    return RegionSession(credentials, time.time() + started.seconds, caller)


def _node_trust(region: RegionAddress) -> ssl.SSLContext:
    """Trusts the CAs of the region, its public address and the system: an AWS endpoint may use any of them."""
    context = trusting(file=region.ca_file, certificates=region.ca_certificates)
    context.load_default_certs()
    return context


def _xml_fields(body: bytes, url: str) -> dict[str, str]:
    try:
        root = ElementTree.fromstring(body)  # noqa: S314  # The sender is a node, and the size is limited.
    except ElementTree.ParseError:
        raise OidcFailed(f"{url} is not an AWS endpoint.") from None
    return {element.tag.rpartition("}")[2]: element.text or "" for element in root.iter()}
