"""Tests a region's public address as an AWS client would use it.

Each request is a signed GetCallerIdentity on a connection of its own. Only this region accepts the signature, and only
if nothing on the way has altered the request. Several connections reach several nodes behind a load balancer.
"""

import hashlib
import hmac
import re
import socket
import ssl
import time
from functools import partial, reduce
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final
from urllib.parse import urlsplit

import trio

from keycluster import Endpoints
from keycluster.cluster.dialling.trust import trusting
from keycluster.cluster.wire.nodes import PublicAddress
from keycluster.health.region import AddressTest

REQUEST_S_MAX: Final = 5.0
RESPONSE_BYTES_MAX: Final = 16_384
BODY: Final = b"Action=GetCallerIdentity&Version=2011-06-15"

_CODE: Final = re.compile(rb"<Code>(\w{1,60})</Code>")
_ROOT: Final = re.compile(rb"<UserId>(\d{12})</UserId><Account>\1</Account><Arn>arn:[\w-]+:iam::\1:root</Arn>")
"""A node's response to an operator's key with the scope `all`, which is its account's root."""
_OUT_OF_SCOPE: Final = re.compile(
    rb"<Message>This access key has the scope \w+, which [^<]+ allow [\w:]*GetCallerIdentity"
)
"""A node's denial of a key with a limited scope. It comes only after the signature was verified."""
_CAUSES: Final = {
    "InvalidClientTokenId": "it doesn't know this access key, so it leads to another region",
    "SignatureDoesNotMatch": "the signature is rejected: a proxy rewrites the Host header, or it is another region",
}
_ERRORS: Final = (
    (socket.gaierror, "DNS doesn't resolve its host name"),
    (TimeoutError, f"no response within {REQUEST_S_MAX:.0f} s"),
    (
        (ssl.SSLEOFError, ConnectionResetError, BrokenPipeError),
        "the connection was closed: the load balancer has no ready node, or it and [aws] proxies disagree on PROXY",
    ),
    (ssl.SSLError, "the TLS handshake failed: the port has no TLS, or it and [aws] proxies disagree on PROXY"),
)


async def try_address(address: PublicAddress | None, region: Endpoints, *, attempts: int, now: float) -> AddressTest:
    """`now` is the region's time, so that this machine's clock can't fail the test."""
    if address is None:
        return AddressTest(None)
    failures: list[str] = []
    expiries: list[float] = []

    async def attempt() -> None:
        outcome: float | str | None = f"no response within {REQUEST_S_MAX:.0f} s"
        with trio.move_on_after(REQUEST_S_MAX):
            outcome = await trio.to_thread.run_sync(partial(_request, address, region, now), abandon_on_cancel=True)
        if isinstance(outcome, str):
            failures.append(outcome)
        elif outcome is not None:
            expiries.append(outcome)

    async with trio.open_nursery() as nursery:
        for _ in range(attempts):
            nursery.start_soon(attempt)
    return AddressTest(address.url, attempts, tuple(sorted(failures)), min(expiries) - now if expiries else None)


def _request(address: PublicAddress, region: Endpoints, now: float) -> float | str | None:
    """Returns the reason for a failure, or else the certificate's expiry if there is TLS. Blocking."""
    url, expires = urlsplit(address.url), None
    try:
        connection = HTTPConnection(url.netloc, timeout=REQUEST_S_MAX)
        if url.scheme == "https":
            connection = HTTPSConnection(url.netloc, timeout=REQUEST_S_MAX, context=_trust(address, region))
        try:
            connection.connect()
            if isinstance(connection.sock, ssl.SSLSocket) and (certificate := connection.sock.getpeercert()):
                expires = ssl.cert_time_to_seconds(str(certificate["notAfter"]))
            connection.request("POST", "/", BODY, _signed_headers(url.netloc, region, now))
            response = connection.getresponse()
            return _failure(response.status, response.read(RESPONSE_BYTES_MAX)) or expires
        finally:
            connection.close()
    except (OSError, HTTPException, UnicodeError) as error:
        return _cause(error)


def _cause(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"clients can't verify its certificate: {error.verify_message}"
    known = next((text for kinds, text in _ERRORS if isinstance(error, kinds)), None)
    return known or getattr(error, "strerror", None) or "it doesn't speak HTTP"


def _trust(address: PublicAddress, region: Endpoints) -> ssl.SSLContext:
    if address.ca_certificates:
        context = trusting(certificates=address.ca_certificates)
    else:
        context = trusting(file=None if address.uses_system_cas else region.ca_file)
    context.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN  # The AWS CLI and boto3 need the root CA.
    return context


def _failure(status: int, body: bytes) -> str | None:
    code = found[1].decode() if (found := _CODE.search(body)) else ""
    if (_ROOT if status == HTTPStatus.OK else _OUT_OF_SCOPE).search(body):
        return None
    if code.startswith("AccessDenied"):
        return f"HTTP status {status}, {code}, and not from the AWS API of a node"
    return _CAUSES.get(code) or f"HTTP status {status}, {code or 'and not from the AWS API of a node'}"


def _signed_headers(host: str, region: Endpoints, now: float) -> dict[str, str]:
    """Signs the request with AWS Signature Version 4."""
    date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))
    headers = {"content-type": "application/x-www-form-urlencoded", "host": host, "x-amz-date": date}
    names, scope = ";".join(headers), (date[:8], region.region, "sts", "aws4_request")
    lines = ["POST", "/", "", *(f"{name}:{value}" for name, value in headers.items()), "", names, _hash(BODY)]
    text = "\n".join(["AWS4-HMAC-SHA256", date, "/".join(scope), _hash("\n".join(lines).encode())])
    secret = f"AWS4{region.credentials.secret_access_key}".encode()
    signature = reduce(lambda key, part: hmac.digest(key, part.encode(), "sha256"), (*scope, text), secret).hex()
    credential = "/".join((region.credentials.access_key_id, *scope))
    return headers | {
        "authorization": f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={names}, Signature={signature}",
        "user-agent": "keycluster-doctor",
    }


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
