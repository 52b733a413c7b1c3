"""Describes a registered issuer, for responses and for audit records."""

from keycluster.cluster.schema.identities import IssuerRecord
from keycluster.cluster.schema.issuers import DiscoveryRecord, FetchRecord, fingerprint
from keycluster.cluster.types import SECOND
from keycluster.cluster.wire import admin


def describe_issuer(
    issuer: IssuerRecord, discovery: DiscoveryRecord | None, fetch: FetchRecord | None = None
) -> admin.Issuer:
    return admin.Issuer(
        url=issuer.url,
        audiences=issuer.audiences,
        key_ids=tuple(key.key_id for key in issuer.keys),
        key_fingerprints=tuple(map(fingerprint, issuer.keys)),
        registered=issuer.registered / SECOND,
        discovery=None if discovery is None else _describe_discovery(discovery, fetch),
    )


def _describe_discovery(discovery: DiscoveryRecord, fetch: FetchRecord | None) -> admin.IssuerDiscovery:
    return admin.IssuerDiscovery(
        document_url=discovery.document_url,
        allowed_hosts=discovery.allowed_hosts,
        ca_fingerprints=discovery.ca_fingerprints,
        has_bearer_token=bool(discovery.bearer_token_sealed),
        fetched=None if fetch is None else fetch.succeeded / SECOND or None,
        error=None if fetch is None else fetch.error or None,
    )
