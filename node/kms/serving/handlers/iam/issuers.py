"""Request handlers for the issuers of identity tokens."""

import re
from typing import Final

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from keycluster.cluster.crypto.hierarchy import Purpose
from keycluster.cluster.crypto.token import NONCE_BYTES, seal_secret
from keycluster.cluster.environment import DialHttps
from keycluster.cluster.schema.iam.issuers import (
    BEARER_TOKEN_CHARACTERS_MAX,
    CA_BYTES_MAX,
    DeregisterIssuer,
    DiscoveryRecord,
    IssuerRecord,
    RegisterIssuer,
    describe_issuer,
    load_issuer,
)
from keycluster.cluster.schema.records import decode_record
from keycluster.cluster.state_machine.iam.issuers import check_keeps_a_key, is_issuer_url
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import ValidationException
from keycluster.node.kms.serving.framework.node_context import NodeContext
from keycluster.node.kms.serving.framework.operator_context import OperatorCall, OperatorContext, OperatorFunction
from keycluster.node.kms.serving.issuers.discovery import default_document_url, discover_keys
from keycluster.node.kms.serving.issuers.https import FetchFailed, address_of, quoted
from keycluster.node.kms.serving.issuers.issuer_keys import read_issuer_keys
from keycluster.node.kms.serving.issuers.status import describe_issuers

ISSUERS_PAGE_DEFAULT = 100

DEFAULT_AUDIENCE: Final = "sts.amazonaws.com"
"""The audience that the AWS SDKs and the EKS pod identity webhook use."""

_BEARER_TOKEN: Final = re.compile(rf"[!-~]{{1,{BEARER_TOKEN_CHARACTERS_MAX}}}", re.ASCII)


async def register_issuer(
    node: OperatorContext, call: OperatorCall[admin.RegisterIssuerRequest]
) -> admin.RegisterIssuerResponse:
    known = await node.read(lambda view: load_issuer(view, call.request.url))
    body, skipped = await registration_command(call.request, known, node.context, node.dial_https)
    issuer = describe_issuer(decode_record(await node.propose(call, body), IssuerRecord), body.discovery)
    return admin.RegisterIssuerResponse(**msgspec.structs.asdict(issuer), skipped_keys=skipped)


async def deregister_issuer(
    node: OperatorContext, call: OperatorCall[admin.DeregisterIssuerRequest]
) -> admin.DeregisterIssuerResponse:
    response = await node.propose(call, DeregisterIssuer(call.request.url))
    removed = msgspec.msgpack.decode(response, type=admin.DeregisterIssuerResponse | None)
    return removed or admin.DeregisterIssuerResponse()


async def list_issuers(
    node: OperatorContext, call: OperatorCall[admin.ListIssuersRequest]
) -> admin.ListIssuersResponse:
    """Lists issuers in order of URL."""
    request, limit = call.request, call.request.limit or ISSUERS_PAGE_DEFAULT
    found = await node.read(lambda view: describe_issuers(view, after=request.marker or "", limit=limit + 1))
    marker = found[limit - 1].url if len(found) > limit else None
    return admin.ListIssuersResponse(issuers=tuple(found[:limit]), next_marker=marker)


async def registration_command(
    request: admin.RegisterIssuerRequest, known: IssuerRecord | None, node: NodeContext, dial: DialHttps
) -> tuple[RegisterIssuer, tuple[str, ...]]:
    """Returns the command, and the reason for each key that it skips. Raises KmsError.

    `known` is the issuer's current registration, if it has one.
    """
    if not is_issuer_url(request.url):
        raise ValidationException("An issuer's URL is https://HOST[:PORT][/PATH], in lower case and without a query")
    audiences = request.audiences or ((DEFAULT_AUDIENCE,) if known is None else known.audiences)
    body = RegisterIssuer(request.url, audiences, ())
    if request.keys is not None:
        if any((request.discovery_url, request.allowed_hosts, request.ca_certificates, request.bearer_token)):
            raise ValidationException("Give either the issuer's keys, or settings for fetching them by discovery")
        found = read_issuer_keys(request.keys)
    else:
        try:
            discovery = _discovery(request, node)
            body = replace(body, discovery=discovery)
            found = await discover_keys(request.url, discovery, bearer_token=request.bearer_token or "", dial=dial)
        except FetchFailed as failure:
            raise ValidationException(f"Node {node.node} can't fetch the issuer's keys: {failure}") from None
    if not request.replace:
        check_keeps_a_key(known, found.keys)
        # `apply` catches concurrent registrations too.
        body = replace(body, must_keep_a_key=True)
    return replace(body, keys=found.keys), found.skipped


def _discovery(request: admin.RegisterIssuerRequest, node: NodeContext) -> DiscoveryRecord:
    return DiscoveryRecord(
        document_url=request.discovery_url or default_document_url(request.url),
        allowed_hosts=tuple(sorted({_address(host) for host in request.allowed_hosts or ()})),
        ca_certificates=() if request.ca_certificates is None else _certificates(request.ca_certificates),
        bearer_token_sealed=b"" if request.bearer_token is None else _sealed(request.bearer_token, request.url, node),
    )


def _address(host: str) -> str:
    try:
        if "/" not in host:
            return address_of(f"https://{host}")
    except FetchFailed:
        pass
    raise ValidationException(f"An allowed host is HOST or HOST:PORT, not {quoted(host)}")


def _certificates(content: bytes) -> tuple[bytes, ...]:
    try:
        found = tuple(one.public_bytes(Encoding.DER) for one in x509.load_pem_x509_certificates(content))
    except ValueError, x509.InvalidVersion:
        raise ValidationException("The issuer's CA file doesn't consist of certificates in PEM") from None
    if sum(map(len, found)) > CA_BYTES_MAX:
        raise ValidationException(f"The issuer's CA certificates exceed {CA_BYTES_MAX:,} bytes: give only its own CA")
    return found


def _sealed(token: str, url: str, node: NodeContext) -> bytes:
    if _BEARER_TOKEN.fullmatch(token) is None:
        raise ValidationException(
            f"A bearer token has 1 to {BEARER_TOKEN_CHARACTERS_MAX:,} printable ASCII characters, and no spaces"
        )
    keyring, nonce = node.keyring, node.entropy.random_bytes(NONCE_BYTES)
    return seal_secret(
        keyring, keyring.newest, Purpose.ISSUER_TOKEN, secret=token.encode(), owner=url.encode(), nonce=nonce
    )


OPERATOR_HANDLERS: Final[dict[str, OperatorFunction]] = {
    "RegisterIssuer": register_issuer,
    "DeregisterIssuer": deregister_issuer,
    "ListIssuers": list_issuers,
}
