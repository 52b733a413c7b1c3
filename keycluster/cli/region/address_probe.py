"""Tests a region's public address as an AWS client would use it.

Each request is a signed GetCallerIdentity on a connection of its own. Only this region accepts the signature, and only
if nothing on the way has altered the request. The requests take turns at the name's IP addresses, and continue until
every node has responded to one.
"""

import re
import socket
import ssl
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Final
from urllib.parse import urlsplit

import anyio
import anyio.to_thread

from keycluster import Endpoints
from keycluster.cluster.schema.region.public_address import host_and_port
from keycluster.cluster.wire.nodes import NODE_HEADER, PROBE_USER_AGENT, PublicAddress
from keycluster.health.region import AddressTest, RegionHealth
from keycluster.host.dialling.signing import signed_headers
from keycluster.host.dialling.trust import trusting
from keycluster.node.kms.upkeep.identity.session_token import is_temporary, session_token

REQUEST_S_MAX: Final = 5.0
ATTEMPTS_PER_NODE: Final = 2
ROUNDS_MAX: Final = 7
"""A load balancer that chooses at random misses a given node in all rounds less than once in a million tests."""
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


@dataclass(frozen=True, slots=True)
class _Outcome:
    failure: str | None = None
    node: str | None = None
    certificate_expiry: float | None = None


async def try_address(
    address: PublicAddress | None, region: Endpoints, health: RegionHealth, *, now: float
) -> AddressTest:
    """`now` is the region's time, so that this machine's clock can't fail the test."""
    if address is None:
        return AddressTest(None)
    outcomes: list[_Outcome] = []

    async def attempt(number: int) -> None:
        outcome = _Outcome(f"no response within {REQUEST_S_MAX:.0f} s")
        with anyio.move_on_after(REQUEST_S_MAX):
            outcome = await anyio.to_thread.run_sync(_request, address, region, now, number, abandon_on_cancel=True)
        outcomes.append(outcome)

    missed = {node.id for node in health.nodes if node.serves and node.release is not None}
    for _ in range(ROUNDS_MAX):
        async with anyio.create_task_group() as group:
            for number in range(ATTEMPTS_PER_NODE * len(health.nodes)):
                group.start_soon(attempt, len(outcomes) + number)
        failures = tuple(sorted(one.failure for one in outcomes if one.failure))
        missed = set() if failures else missed - {one.node for one in outcomes}
        if not missed:
            break
    left_s = min((one.certificate_expiry - now for one in outcomes if one.certificate_expiry), default=None)
    return AddressTest(address.url, len(outcomes), failures, left_s, tuple(sorted(missed)))


def _request(address: PublicAddress, region: Endpoints, now: float, number: int) -> _Outcome:
    """Blocking."""
    url, expiry = urlsplit(address.url), None
    try:
        host, port = host_and_port(address.url)
        with closing(HTTPConnection(url.netloc)) as connection:
            connection.sock = _connect(host, port, number)
            if url.scheme == "https":
                connection.sock = _trust(address, region).wrap_socket(connection.sock, server_hostname=host)
                expiry = ssl.cert_time_to_seconds(str((connection.sock.getpeercert() or {})["notAfter"]))
            connection.request("POST", "/", BODY, _signed_headers(address.url, region, now))
            response = connection.getresponse()
            failure = _failure(response.status, response.read(RESPONSE_BYTES_MAX))
            return _Outcome(failure, response.getheader(NODE_HEADER), expiry)
    except (OSError, HTTPException, ValueError) as error:
        return _Outcome(_cause(error))


def _connect(host: str, port: int, number: int) -> socket.socket:
    """Begins at another IP address for each `number`, and tries the next after a refusal, as most clients do."""
    found = sorted({str(one[4][0]) for one in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)})
    *others, last = (found[(number + step) % len(found)] for step in range(len(found)))
    for address in others:
        with suppress(OSError):
            return socket.create_connection((address, port), REQUEST_S_MAX)
    return socket.create_connection((last, port), REQUEST_S_MAX)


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


def _signed_headers(url: str, region: Endpoints, now: float) -> dict[str, str]:
    access_key = region.credentials.access_key_id, region.credentials.secret_access_key
    headers = {"content-type": "application/x-www-form-urlencoded"}
    if is_temporary(access_key[0]):
        headers["x-amz-security-token"] = session_token(access_key[1].encode())
    headers = signed_headers(
        "POST", url, headers, BODY, service="sts", region=region.region, access_key=access_key, now=now
    )
    return headers | {"user-agent": PROBE_USER_AGENT}
