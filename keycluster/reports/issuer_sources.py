"""Describes where the region gets an issuer's keys. Whoever controls that place can log in as any of its subjects."""

from keycluster.cluster.wire.admin import IssuerDiscovery


def discovery_source(discovery: IssuerDiscovery) -> str:
    authorities = f"the CAs {', '.join(discovery.ca_fingerprints)}" if discovery.ca_fingerprints else "the system's CAs"
    hosts = f", the further hosts {', '.join(discovery.allowed_hosts)}" if discovery.allowed_hosts else ""
    return f"{discovery.document_url}{hosts}, with {authorities}"
