"""Finds an issuer's keys by OpenID Connect Discovery 1.0: the discovery document names the key set's URL."""

from typing import Final

import trio

from keycluster.cluster.environment import DialHttps
from keycluster.cluster.schema.iam.issuers import DiscoveryRecord
from keycluster.cluster.wire.errors import ValidationException
from keycluster.host.dialling.resolver import excluding_lookups
from keycluster.node.kms.serving.issuers.https import FetchFailed, HttpsClient, address_of, quoted
from keycluster.node.kms.serving.issuers.issuer_keys import KeySet, read_key_set
from keycluster.node.kms.serving.issuers.web_identity import read_json_object

FETCH_S_MAX: Final = 8.0
"""The timeout for both documents together. A registration that runs into it still responds before its client's."""


def default_document_url(issuer: str) -> str:
    return f"{issuer.removesuffix('/')}/.well-known/openid-configuration"


async def discover_keys(issuer: str, discovery: DiscoveryRecord, *, bearer_token: str, dial: DialHttps) -> KeySet:
    """Fetches the signing keys of the issuer with this URL. Raises `FetchFailed`."""
    url = discovery.document_url
    client = HttpsClient(dial, {address_of(url), *discovery.allowed_hosts}, discovery.ca_certificates, bearer_token)
    with trio.move_on_after(FETCH_S_MAX) as timeout, excluding_lookups(timeout):
        url = _key_set_url(await client.get(url), issuer=issuer, document_url=url)
        try:
            return read_key_set(await client.get(url))
        except ValidationException as error:
            raise FetchFailed(f"{quoted(url)} has no usable key set: {error.message}") from None
    raise FetchFailed(f"{quoted(url)} sends no complete response within {FETCH_S_MAX:g} s")


def _key_set_url(content: bytes, *, issuer: str, document_url: str) -> str:
    document = read_json_object(content) or {}
    url = document.get("jwks_uri")
    if not isinstance(url, str):
        raise FetchFailed(f"{quoted(document_url)} is not a discovery document: a JSON object with a jwks_uri")
    if document.get("issuer") != issuer:  # Section 4.3. One server may hold the documents of many tenants.
        raise FetchFailed(f"{quoted(document_url)} describes another issuer: {quoted(document.get('issuer'))}")
    return url
