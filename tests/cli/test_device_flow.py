"""Each way in which a sign-on can fail has a clear message. tests/integrations/test_login.py uses a real provider."""

import time
from dataclasses import replace

import pytest

from keycluster.client.sign_on import device_flow, web
from keycluster.client.sign_on.oidc import OidcClient, Tokens
from keycluster.client.sign_on.web import Route, SignOnFailed
from keycluster.host.dialling.trust import trusting
from tests.support.console.device_provider import CLIENT_ID, device_provider
from tests.support.issuer_server import DOCUMENT, IssuerServer, redirect, response
from tests.support.ports import free_port

OUTAGE = response(b"<html>", "503 Service Unavailable")


@pytest.fixture(scope="module")
def server():
    with device_provider() as running:
        yield running


@pytest.fixture
def provider(server):
    server.reset()
    return server


@pytest.fixture
def client(provider):
    return OidcClient(provider.url, CLIENT_ID, Route(trusting(certificates=provider.ca_pem), "the file"))


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """The flow's sleeps, which take no real time."""
    taken = []
    monkeypatch.setattr(device_flow, "sleep", taken.append)
    monkeypatch.setattr(device_flow, "machine_seconds", lambda: sum(taken))
    return taken


def sign_on(client):
    told = []
    return device_flow.sign_on(client, ["openid"], told.append), "\n".join(told)


def test_it_shows_the_page_and_the_code_and_polls_until_the_person_has_signed_on(provider, client, pauses):
    provider.script = ["authorization_pending"] * 2
    tokens, told = sign_on(client)
    assert f"open {provider.url}/activate\nand enter the code WDJB-MJHT" in told
    assert (client.claims(tokens).session_name, pauses) == ("alice@example.com", [5, 5, 5])
    assert not any(secret in told + repr(tokens) for secret in provider.secrets)


@pytest.mark.parametrize("slow_down", ["slow_down", response(b'{"error": "slow_down"}', "429 Too Many Requests")])
def test_slow_down_adds_five_seconds_to_all_later_pauses(provider, client, pauses, slow_down):
    provider.started, provider.script = {"interval": "2"}, [slow_down, "authorization_pending"]
    assert "the provider asks to slow down: checking every 7 s" in sign_on(client)[1]
    assert pauses == [2, 7, 7]


def test_a_short_outage_does_not_make_the_person_start_again(provider, client):
    provider.script = [OUTAGE, b"", "authorization_pending", OUTAGE]
    assert "is unavailable: it responds with the status 503; trying again" in sign_on(client)[1]


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (["access_denied"], "the sign-on was denied or cancelled in the browser"),
        (["expired_token"], "the code has expired before the sign-on was finished: run `keycluster login` again"),
        (["invalid_client\x1b[2J"], r"the provider refuses: invalid_client \[2J$"),
        ([OUTAGE] * 3, "is unavailable"),
        ([redirect("/elsewhere")], "responds with the status 302"),
        ([response(b"[")], "doesn't respond like an OpenID Connect provider"),
        ([response(b" " * (web.RESPONSE_BYTES_MAX + 1))], "is too large"),
    ],
    ids=["denied", "expired", "other", "outage", "redirect", "malformed", "large"],
)
def test_a_failed_poll_says_why(provider, client, script, message):
    provider.script = list(script)
    with pytest.raises(SignOnFailed, match=message):
        sign_on(client)


@pytest.mark.parametrize(("expires_in", "waited"), [(12, 12), (10**9, device_flow.WAIT_S_MAX), ("nan", 1_800)])
def test_the_wait_ends_although_the_provider_never_says_so(provider, client, pauses, expires_in, waited):
    provider.started, provider.script = {"expires_in": expires_in, "interval": 700}, ["authorization_pending"] * 3
    with pytest.raises(SignOnFailed, match="the code has expired"):
        sign_on(client)
    assert sum(pauses) == waited


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"device_authorization_endpoint": None}, "doesn't offer the device flow"),
        ({"issuer": "https://other.test"}, "calls itself https://other.test"),
        ({"revocation_endpoint": "http://other.test"}, "endpoints don't use TLS"),
    ],
)
def test_an_unsuitable_provider_is_named(provider, client, changed, message):
    provider.offer(**changed)
    with pytest.raises(SignOnFailed, match=message):
        sign_on(client)


def test_an_unreachable_provider_is_named(client):
    with pytest.raises(SignOnFailed, match=r"https://127\S+ can't be reached: Connection refused"):
        sign_on(replace(client, issuer=f"https://127.0.0.1:{free_port()}"))


def test_a_response_that_trickles_has_one_deadline(provider, client, monkeypatch):
    def trickle():
        while not provider.stopping.wait(0.02):
            yield b"H"

    monkeypatch.setattr(web, "REQUEST_S_MAX", 0.2)
    provider.responses[DOCUMENT] = trickle
    with pytest.raises(SignOnFailed, match="can't be reached: no response within"):
        sign_on(client)


def test_an_unknown_ca_is_named(client):
    with IssuerServer("127.0.0.1") as other:
        route = Route(trusting(certificates=other.ca_pem), "the file")
    with pytest.raises(SignOnFailed, match=r"certificate isn't accepted .* Check the CA in the file"):
        sign_on(replace(client, route=route))


def test_a_date_before_the_certificate_points_at_the_clock(monkeypatch):
    next_year = time.time_ns() + 365 * 86_400 * 10**9
    monkeypatch.setattr("tests.support.issuer_server.time.time_ns", lambda: next_year)
    with (
        device_provider() as provider,
        pytest.raises(SignOnFailed, match=r"not yet valid.*\)\. Check this machine's clock"),
    ):
        sign_on(OidcClient(provider.url, CLIENT_ID, Route(trusting(certificates=provider.ca_pem), "the file")))


@pytest.mark.parametrize("token", [None, "opaque", "a.b.c", "a.e30.c", "a.ä.c"])
def test_a_malformed_identity_token_is_refused(client, token):
    with pytest.raises(SignOnFailed, match="identity token"):
        client.claims(Tokens(token))


@pytest.mark.parametrize(
    ("claims", "name"),
    [
        ({"email": None, "preferred_username": "Zoë A"}, "Zo--A"),
        ({"email": None, "sub": "1"}, "1-"),
        ({"https://aws.amazon.com/role_session_name": "prescribed"}, "prescribed"),
    ],
)
def test_a_session_is_named_after_the_person(provider, client, claims, name):
    provider.claims |= claims
    assert client.claims(Tokens(provider.identity_token())).session_name == name
