"""The device authorisation flow (RFC 8628): the person signs on in a browser on any machine, while this one polls."""

import secrets
from collections.abc import Callable, Sequence
from time import sleep
from typing import Final

from keycluster.client.redaction import hides_locals
from keycluster.client.sign_on.oidc import Discovery, OidcClient, Refused, Tokens, WithSecrets, code_challenge, parse
from keycluster.client.sign_on.web import SignOnFailed, Unavailable, is_protected
from keycluster.client.system import machine_seconds

GRANT_TYPE: Final = "urn:ietf:params:oauth:grant-type:device_code"
INTERVAL_S: Final = 5.0
"""The RFC's default, and its step for `slow_down`."""
INTERVAL_S_MIN: Final = 1.0
WAIT_S_MAX: Final = 1_800.0
FAILED_POLLS_MAX: Final = 3
"""The limit on consecutive failures. A single lost response shouldn't make the person start again."""
EXPIRED_TEXT: Final = "the code has expired before the sign-on was finished: run `keycluster login` again"


class _Authorisation(WithSecrets, frozen=True):
    device_code: str
    user_code: str
    verification_uri: str
    expires_in: float
    verification_uri_complete: str | None = None
    interval: float | None = None


@hides_locals
def sign_on(client: OidcClient, scopes: Sequence[str], tell: Callable[[str], None]) -> Tokens:
    """Blocks until the person has signed on. `tell` shows them a line of untrusted text. Raises `SignOnFailed`."""
    provider = client.discover()
    if not (url := provider.device_authorization_endpoint):
        raise SignOnFailed(f"{client.issuer} doesn't offer the device flow: its administrator must enable it")
    verifier = secrets.token_urlsafe(32)
    try:
        body = client.post(provider, url, {"scope": " ".join(scopes), **code_challenge(verifier)})
    except Refused as refusal:
        needs = f"{client.client_id} must be a public client that may use the device flow and these scopes"
        raise SignOnFailed(f"{refusal}. {needs}: {' '.join(scopes)}") from None
    started = parse(body, _Authorisation, url)
    page = started.verification_uri_complete or started.verification_uri
    if not is_protected(page):
        raise SignOnFailed("the provider's sign-on page doesn't use TLS")
    tell(f"In a browser on any machine, open {page}")
    tell(f"and {'check' if started.verification_uri_complete else 'enter'} the code {started.user_code}")
    return _poll(client, provider, started, verifier, tell)


def _poll(
    client: OidcClient, provider: Discovery, started: _Authorisation, verifier: str, tell: Callable[[str], None]
) -> Tokens:
    # The constants come first, so that a NaN from the provider loses.
    deadline = machine_seconds() + min(WAIT_S_MAX, started.expires_in)
    interval, failures = max(INTERVAL_S_MIN, started.interval or INTERVAL_S), 0
    while (left := deadline - machine_seconds()) > 0:
        sleep(min(interval * 2**failures, left))
        try:
            return client.redeem(provider, GRANT_TYPE, device_code=started.device_code, code_verifier=verifier)
        except Unavailable as error:
            failures += 1
            if failures == FAILED_POLLS_MAX:
                raise
            tell(f"{error}; trying again")
        except Refused as refusal:
            failures = 0
            if refusal.code == "slow_down":
                interval += INTERVAL_S
                tell(f"the provider asks to slow down: checking every {interval:.0f} s from now on")
            elif refusal.code == "expired_token":
                break
            elif refusal.code == "access_denied":
                raise SignOnFailed(f"the sign-on was denied or cancelled in the browser; {refusal}") from None
            elif refusal.code != "authorization_pending":
                raise
    raise SignOnFailed(EXPIRED_TEXT)
