"""Keycluster, a self-hosted key management service. The names in `__all__` are its public interface for applications.

    from keycluster import KeyClient, errors

Names are imported on first use, so that a node or `keycluster --help` doesn't wait for the client.
"""

TYPE_CHECKING = False  # Not typing's: Ctrl-C during any import here would print a traceback (__main__.py).

if TYPE_CHECKING:
    from typing import Any

    from keycluster.client import errors
    from keycluster.client.credentials import (
        AssumeRole,
        BotocoreChain,
        CredentialProvider,
        Credentials,
        FetchedCredentials,
        WebIdentity,
    )
    from keycluster.client.endpoints import Endpoints, EndpointsFile, NodeAddress, read_endpoints
    from keycluster.client.envelope.data_keys import DataKeyCacheLimits
    from keycluster.client.envelope.format import Suite
    from keycluster.client.envelope.results import EnvelopeResult
    from keycluster.client.key_client import KeyClient, RegionOperations
    from keycluster.client.nodes import NodeStatistics
    from keycluster.client.private_keys import (
        KmsEd25519PrivateKey,
        KmsEllipticCurvePrivateKey,
        KmsRSAPrivateKey,
        load_private_key,
    )
    from keycluster.client.sync_client import SyncKeyClient, SyncRegionOperations
    from keycluster.cluster.wire.access import ConditionKeyValues
    from keycluster.cluster.wire.hsm_clusters import Hsm
    from keycluster.cluster.wire.operations import GrantConstraints, Tag

__all__ = [
    "AssumeRole",
    "BotocoreChain",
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
    "load_private_key",
    "read_endpoints",
]

_MODULES = {
    "AssumeRole": "client.credentials",
    "BotocoreChain": "client.credentials",
    "ConditionKeyValues": "cluster.wire.access",
    "CredentialProvider": "client.credentials",
    "Credentials": "client.credentials",
    "DataKeyCacheLimits": "client.envelope.data_keys",
    "Endpoints": "client.endpoints",
    "EndpointsFile": "client.endpoints",
    "EnvelopeResult": "client.envelope.results",
    "FetchedCredentials": "client.credentials",
    "GrantConstraints": "cluster.wire.operations",
    "Hsm": "cluster.wire.hsm_clusters",
    "KeyClient": "client.key_client",
    "KmsEd25519PrivateKey": "client.private_keys",
    "KmsEllipticCurvePrivateKey": "client.private_keys",
    "KmsRSAPrivateKey": "client.private_keys",
    "NodeAddress": "client.endpoints",
    "NodeStatistics": "client.nodes",
    "RegionOperations": "client.key_client",
    "Suite": "client.envelope.format",
    "SyncKeyClient": "client.sync_client",
    "SyncRegionOperations": "client.sync_client",
    "Tag": "cluster.wire.operations",
    "WebIdentity": "client.credentials",
    "load_private_key": "client.private_keys",
    "read_endpoints": "client.endpoints",
}


def __getattr__(name: str) -> Any:
    from importlib import import_module  # noqa: PLC0415

    if name == "errors":
        return import_module("keycluster.client.errors")
    if name in _MODULES:
        return getattr(import_module(f"keycluster.{_MODULES[name]}"), name)
    raise AttributeError(f"module 'keycluster' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
