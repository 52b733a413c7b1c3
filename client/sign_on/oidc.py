"""The parts of OpenID Connect that the device flow and the console's authorisation code flow share. All calls block.

They check that an identity token is from the expected issuer, and for this client. The region checks its signature and
expiry, and whether a role or a binding trusts it.
"""

import base64
import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final, override
from urllib.parse import quote_plus

import msgspec

from keycluster.client.credentials import SESSION_NAME_CLAIM, TOKEN_PATTERN, valid_session_name
from keycluster.client.redaction import hides_locals
from keycluster.client.sign_on.web import Route, SignOnFailed, Unavailable, is_protected, request

QUOTED_CHARACTERS_MAX: Final = 200
_SECRET_FIELDS: Final = ("code", "code_verifier", "device_code", "refresh_token", "token", "client_secret")
_JSON: Final = {"Accept": "application/json"}


class Refused(SignOnFailed):
    """An error response of the provider (RFC 6749, 5.2)."""

    def __init__(self, code: str, description: str) -> None:
        super().__init__(f"the provider refuses: {code}" + (f" ({description})" if description else ""))
        self.code = code


class WithSecrets(msgspec.Struct, frozen=True):
    """A structure whose fields don't appear in logs or tracebacks."""

    __rich_repr__ = None  # type: ignore[assignment]  # With msgspec's, rich and structlog would bypass `__repr__`.

    @override
    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"


class Discovery(msgspec.Struct, frozen=True):
    issuer: str
    token_endpoint: str
    authorization_endpoint: str | None = None
    device_authorization_endpoint: str | None = None
    revocation_endpoint: str | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class Tokens(WithSecrets, frozen=True):
    id_token: str | None = None
    refresh_token: str | None = None


class Claims(msgspec.Struct, frozen=True):
    iss: str
    sub: str
    aud: str | list[str]
    nonce: str = ""
    email: str | None = None
    preferred_username: str | None = None
    claimed_session_name: str | None = msgspec.field(default=None, name=SESSION_NAME_CLAIM)

    @property
    def session_name(self) -> str:
        """The name of a role's session. If the token prescribes one, the region accepts no other."""
        return self.claimed_session_name or valid_session_name(self.email or self.preferred_username or self.sub)


class _Error(msgspec.Struct):
    error: str | None = None
    error_description: str | None = None


@dataclass(frozen=True, slots=True)
class OidcClient:
    """One client of one provider. Its methods raise `SignOnFailed`."""

    issuer: str
    client_id: str
    route: Route
    client_secret: str | None = field(default=None, repr=False)

    def discover(self) -> Discovery:
        url = self.issuer.rstrip("/") + "/.well-known/openid-configuration"
        status, body = request(url, self.route, headers=_JSON)
        _check_available(url, status)
        found = parse(body, Discovery, url)
        if found.issuer != self.issuer:
            raise SignOnFailed(f"the provider calls itself {_quoted(found.issuer)}: the issuer must match exactly")
        optional = found.authorization_endpoint, found.device_authorization_endpoint, found.revocation_endpoint
        if not all(map(is_protected, (found.token_endpoint, *filter(None, optional)))):
            raise SignOnFailed("the provider's endpoints don't use TLS")
        return found

    @hides_locals
    def redeem(self, provider: Discovery, grant_type: str, **grant: str) -> Tokens:
        url = provider.token_endpoint
        return parse(self.post(provider, url, {"grant_type": grant_type, **grant}), Tokens, url)

    @hides_locals
    def revoke(self, refresh_token: str) -> bool:
        """Revokes a refresh token (RFC 7009). Returns False if the provider offers no revocation."""
        provider = self.discover()
        if not provider.revocation_endpoint:
            return False
        self.post(provider, provider.revocation_endpoint, {"token": refresh_token, "token_type_hint": "refresh_token"})
        return True

    @hides_locals
    def post(self, provider: Discovery, url: str, fields: Mapping[str, str]) -> bytes:
        """Posts a form as this client, and returns the body of a successful response."""
        form, headers = dict(fields), dict(_JSON)
        if self.client_secret is None:
            form["client_id"] = self.client_id
        elif "client_secret_basic" in provider.token_endpoint_auth_methods_supported:
            login = f"{quote_plus(self.client_id)}:{quote_plus(self.client_secret)}"  # RFC 6749, 2.3.1.
            headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        else:
            form |= {"client_id": self.client_id, "client_secret": self.client_secret}
        status, body = request(url, self.route, form, headers)
        error = _decoded(body, _Error) or _Error()
        if error.error != "slow_down":  # Some providers send it with the status 429.
            _check_available(url, status)
        if error.error:
            # Some providers repeat the token that they refuse.
            secrets = [secret for secret in (*map(form.get, _SECRET_FIELDS), self.client_secret) if secret]
            raise Refused(_quoted(error.error, secrets), _quoted(error.error_description or "", secrets))
        if status // 100 != 2:
            raise SignOnFailed(f"{url} responds with the status {status}")
        return body

    @hides_locals
    def claims(self, tokens: Tokens) -> Claims:
        """Returns the claims of the identity token, whose signature isn't verified."""
        if not tokens.id_token:
            raise SignOnFailed("the provider's response has no identity token")
        claims = None
        if re.fullmatch(TOKEN_PATTERN, tokens.id_token):
            with suppress(ValueError):
                claims = _decoded(base64.urlsafe_b64decode(tokens.id_token.split(".")[1]), Claims)
        if claims is None:
            raise SignOnFailed("the provider's identity token is malformed")
        audiences = [claims.aud] if isinstance(claims.aud, str) else claims.aud
        if claims.iss != self.issuer or self.client_id not in audiences:
            raise SignOnFailed("the identity token has another issuer or audience")
        return claims


def code_challenge(verifier: str) -> dict[str, str]:
    """Returns the parameters of PKCE (RFC 7636) for the first request of a flow."""
    return {"code_challenge": encode(hashlib.sha256(verifier.encode()).digest()), "code_challenge_method": "S256"}


def encode(content: bytes) -> str:
    return base64.urlsafe_b64encode(content, padded=False).decode()


def parse[T](body: bytes, kind: type[T], url: str) -> T:
    if (parsed := _decoded(body, kind)) is None:
        raise SignOnFailed(f"{url} doesn't respond like an OpenID Connect provider")
    return parsed


def _decoded[T](body: bytes, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(body, type=kind, strict=False)  # Some providers send numbers as strings.
    except ValueError, RecursionError:
        return None


def _check_available(url: str, status: int) -> None:
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS:
        raise Unavailable(f"{url} is unavailable: it responds with the status {status}")


def _quoted(text: str, secrets: list[str] | None = None) -> str:
    """Makes a provider's text fit for a terminal or a log."""
    for secret in secrets or ():
        text = text.replace(secret, "…")
    return "".join(character if character.isprintable() else " " for character in text[:QUOTED_CHARACTERS_MAX])
