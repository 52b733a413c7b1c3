"""OIDC discovery against real HTTPS servers on loopback, well-behaved or not."""

import itertools
import time

import pytest

from keycluster.cluster.schema.iam.issuers import DiscoveryRecord
from keycluster.node.common.system.network import dial_https
from keycluster.node.kms.serving.issuers import discovery
from keycluster.node.kms.serving.issuers.discovery import default_document_url, discover_keys
from keycluster.node.kms.serving.issuers.https import BODY_BYTES_MAX, REDIRECTS_MAX, FetchFailed
from tests.support.issuer_server import DOCUMENT, HANG, issuer_server, redirect, response
from tests.support.token_issuer import TokenIssuer, key_set

ISSUER = TokenIssuer("ES256")
KEYS = key_set(ISSUER)
MEGABYTE = b" " * 1_000_000


@pytest.fixture
def server():
    with issuer_server(ISSUER) as running:
        yield running


async def fetch(server, *, hosts=(), cas=None, token=""):
    """Returns the key ids. A dial to an address that the settings don't allow fails the test without connecting."""

    async def dial(address, certificates):
        assert address in (server.address, *hosts)
        return await dial_https(address, certificates)

    settings = DiscoveryRecord(default_document_url(server.url), hosts, (server.ca,) if cas is None else cas, b"")
    return [key.key_id for key in (await discover_keys(server.url, settings, bearer_token=token, dial=dial)).keys]


async def failure(server, **settings):
    with pytest.raises(FetchFailed) as failed:
        await fetch(server, **settings)
    message = str(failed.value)
    assert message.isascii()
    assert message.isprintable()
    return message


ACCEPTED = {
    "chunked": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(KEYS), KEYS),
    "ended by closing": b"HTTP/1.0 200 OK\r\n\r\n" + KEYS,
    "after early hints": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + response(KEYS),
    "followed by junk": response(KEYS) + b"junk",
    "of the largest size": response(KEYS.ljust(BODY_BYTES_MAX)),
    "redirected within the host": redirect("/v2/keys?tenant=a"),
}


@pytest.mark.parametrize("what", ACCEPTED)
async def test_keys_are_found(server, what):
    server.responses |= {"/keys": ACCEPTED[what], "/v2/keys?tenant=a": response(KEYS)}
    assert await fetch(server) == ["key-1"]


REJECTED = {
    "an error": (response(status="503 Unavailable"), "HTTP status 503"),
    "a redirect without a target": (response(status="302 Found"), "HTTP status 302"),
    "a redirect loop": (redirect("/keys"), f"redirects more than {REDIRECTS_MAX} times"),
    "a redirect to a malformed URL": (redirect("https://[/\xe9"), "only https:// on the same host"),
    "no HTTP": (b"SSH-2.0\r\n\r\n", "malformed HTTP response"),
    "nothing": (b"", "broke before the response was complete"),
    "half a body": (response(KEYS)[:-5], "broke before the response was complete"),
    "one byte too many": (response(KEYS.ljust(BODY_BYTES_MAX + 1)), "more than 131,072 bytes"),
    "endless headers": (b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * 50_000, "more than 131,072 bytes"),
    "a web page": (response(b"<html>"), "no usable key set"),
    "no keys": (response(b'{"keys": []}'), "not 0"),
}


@pytest.mark.parametrize("what", REJECTED)
async def test_bad_response_is_named(server, what):
    server.responses["/keys"], text = REJECTED[what]
    assert text in await failure(server)


async def test_100_megabytes_are_not_read(server):
    head = b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\n"
    server.responses[DOCUMENT] = lambda: itertools.chain([head], itertools.repeat(MEGABYTE, 100))
    assert "more than 131,072 bytes" in await failure(server)
    assert server.sent_bytes < 20_000_000  # The kernel's buffers hold a few megabytes.


def trickle():
    yield b"HTTP/1.1 200 OK\r\n\r\n"
    for _ in range(1_000):
        time.sleep(0.01)
        yield b" "


@pytest.mark.slow
@pytest.mark.parametrize("slow", [HANG, trickle])
async def test_slow_issuer_runs_into_the_deadline(server, slow, monkeypatch):
    monkeypatch.setattr(discovery, "FETCH_S_MAX", 0.3)
    server.responses[DOCUMENT] = slow
    assert "no complete response within 0.3 s" in await failure(server)


async def test_another_host_is_contacted_only_if_allowed_and_never_by_a_redirect(server):
    with issuer_server(ISSUER) as other:
        allowed = {"hosts": (other.address,), "cas": (server.ca, other.ca)}
        for location in (f"{other.url}/keys", f"//{other.address}/keys", f"http://{server.address}/keys"):
            server.responses["/keys"] = redirect(location)
            assert "only https:// on the same host" in await failure(server, **allowed)
        server.describe(jwks_uri=f"{other.url}/keys")
        assert f"{other.address}, which is not an allowed host" in await failure(server)
        assert other.requests == []
        assert await fetch(server, **allowed) == ["key-1"]


@pytest.mark.parametrize(
    "url",
    ["http://{}/keys", "https://user@{}/keys", "https://{}/a\r\nB: c", "https://{}0000/", "/keys", "https://{}\\@"],
)
async def test_malformed_key_set_url_is_rejected(server, url):
    server.describe(jwks_uri=url.format(server.address))
    assert "not a valid https:// URL" in await failure(server)
    assert server.requests == [DOCUMENT]


async def test_document_must_describe_this_issuer(server):
    server.describe(issuer=f"{server.url}/\x1b[2J")
    assert "describes another issuer" in await failure(server)
    server.describe(jwks_uri=None)
    assert "is not a discovery document" in await failure(server)


async def test_certificate_must_match_the_ca_and_the_host(server):
    with issuer_server(ISSUER, host="localhost") as other:
        assert "certificate that is not accepted" in await failure(server, cas=(other.ca,))
        assert "certificate that is not accepted" in await failure(other)
        assert server.requests == other.requests == []


@pytest.mark.slow
async def test_private_ca_is_not_trusted_by_default(server):
    assert "certificate that is not accepted" in await failure(server, cas=())


async def test_bearer_token_is_sent_and_never_shown(server):
    server.bearer_token = "right"
    message = await failure(server, token="wrong-secret")
    assert "needs a valid bearer token" in message
    assert "wrong-secret" not in message
    assert await fetch(server, token="right") == ["key-1"]


def test_trailing_slash_of_an_issuer_is_not_doubled():
    assert default_document_url("https://sts.example/tenant/") == f"https://sts.example/tenant{DOCUMENT}"
