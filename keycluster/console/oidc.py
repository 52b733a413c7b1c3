"""Login through an OpenID Connect provider: the authorisation code flow with PKCE (RFC 7636), then a role's session.

The console checks that the identity token belongs to this login. The region checks its signature and expiry, and
whether the role trusts it.
"""

import base64
import hashlib
import hmac
import re
import secrets
import ssl
import time
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote_plus, urlencode
from xml.etree import ElementTree

import httpx
import msgspec
import trio

from keycluster.client.credentials import Credentials
from keycluster.console.forms import Fields
from keycluster.console.security import tokens_match
from keycluster.console.settings import OidcSettings, RegionAddress, is_protected
from keycluster.host.dialling.proxy import Proxy
from keycluster.host.dialling.resolver import excluding_lookups
from keycluster.host.dialling.trio_resolver import use_resolver
from keycluster.host.dialling.trust import trusting

CALLBACK_PATH: Final = "/login/oidc/callback"
LOGIN_S_MAX: Final = 600
"""The time that a user has at the provider."""
REQUEST_S_MAX: Final = 10.0
RESPONSE_BYTES_MAX: Final = 1 << 20
DISCOVERY_CACHE_S: Final = 600.0
PROXIES_ADVICE: Final = (
    " (If the nodes list this machine in aws.proxies, the console needs the region's public address in its endpoints "
    "file: see `keycluster region address set`.)"
)


class OidcFailed(Exception):
    """The message is shown to the user. It contains no token, code or secret."""


class PendingLogin(msgspec.Struct, frozen=True, array_like=True):
    """A login that waits for the provider. It is kept in a cookie, so anonymous visitors use none of our memory."""

    role: str
    region: str
    next: str
    started: float
    salt: str


@dataclass(frozen=True, slots=True)
class RoleSession:
    credentials: Credentials
    expires: float


class _Provider(msgspec.Struct):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class _TokenResponse(msgspec.Struct):
    id_token: str = ""
    error: str = "no identity token"


class _Claims(msgspec.Struct):
    iss: str
    sub: str
    aud: str | list[str]
    nonce: str = ""
    email: str | None = None
    preferred_username: str | None = None


class OidcClient:
    def __init__(self, settings: OidcSettings, console_url: str) -> None:
        self._settings = settings
        self._redirect_uri = console_url + CALLBACK_PATH
        self._tls = trusting(file=settings.ca_file)
        self._key = secrets.token_bytes()
        self._discovered: tuple[_Provider, float] | None = None

    async def begin(self, *, role: str, region: str, next_path: str) -> tuple[str, str]:
        """Returns the provider's login URL, and the cookie that `finish` needs. Raises `OidcFailed`."""
        endpoint = (await self._provider()).authorization_endpoint
        cookie = _encode(msgspec.json.encode(PendingLogin(role, region, next_path, time.time(), secrets.token_hex())))
        query = {
            "response_type": "code",
            "client_id": self._settings.client_id,
            "redirect_uri": self._redirect_uri,
            "scope": " ".join(self._settings.scopes),
            "state": self._derive("state", cookie),
            "nonce": self._derive("nonce", cookie),
            "code_challenge": _encode(hashlib.sha256(self._derive("verifier", cookie).encode()).digest()),
            "code_challenge_method": "S256",
        }
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}", cookie

    def _derive(self, purpose: str, cookie: str) -> str:
        """Derives a secret of one login. A matching state therefore also proves that the cookie is unmodified."""
        return _encode(hmac.digest(self._key, f"{purpose} {cookie}".encode(), "sha256"))

    def check_callback(self, query: Fields, cookie: str) -> PendingLogin:
        """Checks that the provider's redirect continues a login of this browser. Raises `OidcFailed`."""
        if not cookie or not tokens_match(query.text("state"), self._derive("state", cookie)):
            raise OidcFailed("This login was started in another browser, or has expired. Start again.")
        pending = msgspec.json.decode(_decode(cookie), type=PendingLogin)
        if time.time() - pending.started > LOGIN_S_MAX:
            raise OidcFailed("This login has expired. Start again.")
        if query.text("iss", self._settings.issuer) != self._settings.issuer:  # RFC 9207.
            raise OidcFailed("The response comes from another provider.")
        if not query.text("code"):
            reason = query.text("error_description") or query.text("error", "no reason given")
            raise OidcFailed(f"The provider refused the login: {reason[:200]}")
        return pending

    async def finish(self, code: str, cookie: str, role: str, region: RegionAddress) -> RoleSession:
        """Redeems the code, and assumes the role with the identity token. Raises `OidcFailed`."""
        token = await self._redeem(code, cookie)
        try:
            claims = msgspec.json.decode(_decode(token.split(".")[1]), type=_Claims)
        except IndexError, ValueError:
            raise OidcFailed("The provider's identity token is malformed.") from None
        audiences = [claims.aud] if isinstance(claims.aud, str) else claims.aud
        if claims.iss != self._settings.issuer or self._settings.client_id not in audiences:
            raise OidcFailed("The identity token has another issuer or audience.")
        if not tokens_match(claims.nonce, self._derive("nonce", cookie)):
            raise OidcFailed("The identity token belongs to another login.")
        name = re.sub(r"[^A-Za-z0-9_+=,.@-]", "-", claims.email or claims.preferred_username or claims.sub)
        return await _assume_role(region, role=role, token=token, session_name=name[:64].ljust(2, "-"))

    async def _redeem(self, code: str, cookie: str) -> str:
        provider, settings = await self._provider(), self._settings
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": self._redirect_uri,
            "code_verifier": self._derive("verifier", cookie),
        }
        basic = None
        if settings.client_secret is None:
            form["client_id"] = settings.client_id
        elif "client_secret_basic" in provider.token_endpoint_auth_methods_supported:
            basic = (quote_plus(settings.client_id), quote_plus(settings.client_secret))  # RFC 6749, 2.3.1.
        else:
            form |= {"client_id": settings.client_id, "client_secret": settings.client_secret}
        _, body = await _request("POST", provider.token_endpoint, self._tls, settings.proxy, data=form, auth=basic)
        response = _parse(body, _TokenResponse, provider.token_endpoint)
        if not response.id_token:
            raise OidcFailed(f"The provider refused the code: {response.error[:200]}")
        return response.id_token

    async def _provider(self) -> _Provider:
        if self._discovered is not None and trio.current_time() < self._discovered[1]:
            return self._discovered[0]
        url = self._settings.issuer.rstrip("/") + "/.well-known/openid-configuration"
        provider = _parse((await _request("GET", url, self._tls, self._settings.proxy))[1], _Provider, url)
        if provider.issuer != self._settings.issuer:
            raise OidcFailed(f"The provider calls itself {provider.issuer[:200]}. --oidc-issuer must match exactly.")
        if not is_protected(provider.authorization_endpoint) or not is_protected(provider.token_endpoint):
            raise OidcFailed("The provider's endpoints don't use TLS.")
        self._discovered = (provider, trio.current_time() + DISCOVERY_CACHE_S)
        return provider


async def _assume_role(region: RegionAddress, *, role: str, token: str, session_name: str) -> RoleSession:
    """Calls AssumeRoleWithWebIdentity at the first node that can serve it."""
    tls = await trio.to_thread.run_sync(_node_trust, region)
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
            status, body = await _request("POST", url, tls, ca_source="the endpoints file", data=form)
            fields = _xml_fields(body, url)
        except OidcFailed as error:
            failure = OidcFailed(f"{error}{PROXIES_ADVICE}")
            continue
        if status == 200:
            credentials = Credentials(fields["AccessKeyId"], fields["SecretAccessKey"])
            return RoleSession(credentials, datetime.fromisoformat(fields["Expiration"]).timestamp())
        failure = OidcFailed(f"The region refused the role: {fields.get('Message') or fields.get('Code')}")
        if status < 500:
            break
    raise failure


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


async def _request(
    method: str,
    url: str,
    tls: ssl.SSLContext,
    proxy: Proxy | None = None,
    *,
    ca_source: str = "--oidc-ca",
    **options: Any,
) -> tuple[int, bytes]:
    """Returns a response's status and body. Follows no redirect. `ca_source` says where `tls` has its CAs from."""
    body = bytearray()
    use_resolver()
    try:
        route = _route(httpx.URL(url), proxy)
        with trio.fail_after(REQUEST_S_MAX) as timeout, excluding_lookups(timeout):
            async with (
                httpx.AsyncClient(verify=tls, proxy=route, trust_env=False, timeout=None) as http,  # noqa: S113
                http.stream(method, url, headers={"Accept-Encoding": "identity"}, **options) as response,
            ):
                async for chunk in response.aiter_raw():
                    body += chunk
                    if len(body) > RESPONSE_BYTES_MAX:
                        break
    except (httpx.HTTPError, httpx.InvalidURL, trio.TooSlowError, OSError) as error:
        raise OidcFailed(f"The console can't reach {url}: {_reason(error, ca_source)}") from None
    if len(body) > RESPONSE_BYTES_MAX:
        raise OidcFailed(f"The response of {url} is too large.")
    return response.status_code, bytes(body)


def _reason(error: BaseException, ca_source: str) -> str:
    """With trio, httpx raises an error without a message for a failed handshake. Only its causes say why."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"its certificate isn't accepted ({cause.verify_message}). Check the CA in {ca_source}"
        if isinstance(cause, ssl.SSLError):
            return f"TLS failed ({cause.reason})"
        cause = cause.__cause__ or cause.__context__
    return str(error) or "no response"


def _route(url: httpx.URL, proxy: Proxy | None) -> httpx.Proxy | None:
    """Plain HTTP, which is allowed on loopback, never goes to the proxy: it could read the request."""
    if proxy is None or url.scheme != "https" or not proxy.serves(url.host, url.port or 443):
        return None
    return httpx.Proxy(f"http://{proxy.address}", headers=proxy.headers)


def _parse[T](body: bytes, kind: type[T], url: str) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except ValueError, RecursionError:
        raise OidcFailed(f"{url} doesn't respond like an OpenID Connect provider.") from None


def _encode(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()


def _decode(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "==")
