"""Keycluster, a self-hosted key management service. The names in `__all__` are its public interface for applications.

    from keycluster import KeyClient, errors

Names are imported on first use, so that a node or `keycluster --help` doesn't wait for the client.
"""

lazy from keycluster.client import errors
lazy from keycluster.client.ciphertexts import CiphertextKey, inspect_ciphertext
lazy from keycluster.client.credentials import (
    AssumeRole,
    BotocoreChain,
    CertificateLogin,
    CredentialProvider,
    Credentials,
    FetchedCredentials,
    WebIdentity,
)
lazy from keycluster.client.endpoints import Endpoints, EndpointsFile, NodeAddress, read_endpoints
lazy from keycluster.client.envelope.data_keys import DataKeyCacheLimits
lazy from keycluster.client.envelope.format import Suite
lazy from keycluster.client.envelope.results import EnvelopeResult
lazy from keycluster.client.key_client import KeyClient, RegionOperations
lazy from keycluster.client.nodes import NodeStatistics
lazy from keycluster.client.private_keys import (
    KmsEd25519PrivateKey,
    KmsEllipticCurvePrivateKey,
    KmsRSAPrivateKey,
    load_private_key,
)
lazy from keycluster.client.sync_client import SyncKeyClient, SyncRegionOperations
lazy from keycluster.cluster.wire.access import ConditionKeyValues
lazy from keycluster.cluster.wire.hsm_clusters import Hsm
lazy from keycluster.cluster.wire.operations import GrantConstraints, Tag

__all__ = [
    "AssumeRole",
    "BotocoreChain",
    "CertificateLogin",
    "CiphertextKey",
    "ConditionKeyValues",
    "CredentialProvider",
    "Credentials",
    "DataKeyCacheLimits",
    "Endpoints",
    "EndpointsFile",
    "EnvelopeResult",
    "FetchedCredentials",
    "GrantConstraints",
    "Hsm",
    "KeyClient",
    "KmsEd25519PrivateKey",
    "KmsEllipticCurvePrivateKey",
    "KmsRSAPrivateKey",
    "NodeAddress",
    "NodeStatistics",
    "RegionOperations",
    "Suite",
    "SyncKeyClient",
    "SyncRegionOperations",
    "Tag",
    "WebIdentity",
    "errors",
    "inspect_ciphertext",
    "load_private_key",
    "read_endpoints",
]
