"""Requests and responses with which a tenant registers HSM clusters for their account.

They exist only in the native API: at AWS this information comes from another service, CloudHSM. Fields are named and
encoded like those in operations.py.
"""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length, Pattern
from keycluster.cluster.wire.shape import Shape

ClusterIdText = Annotated[str, Pattern(r"^cluster-[2-7a-zA-Z]{11,16}$")]
NameText = Annotated[str, Length(1, 64), Pattern(r"^[a-zA-Z0-9_.-]+$")]
AddressText = Annotated[str, Length(3, 320)]
Certificate = Annotated[bytes, Length(1, 4_096)]
PublicKey = Annotated[bytes, Length(1, 1_024)]


class HsmObjectCount(Shape, frozen=True, kw_only=True):
    kind: str
    """The kind of object, such as `key_store_keys`, `application_keys`, `kmip_objects` or `crypto_users`."""
    count: int


class HsmHealth(Shape, frozen=True, kw_only=True):
    """The health of one HSM, as the responding KMS node sees it."""

    node_id: str
    trouble: str | None = None
    """The reason why the node can't use the HSM. Absent if it can."""
    unreached: tuple[str, ...] = ()
    """The members that the HSM has no connection to."""
    counts: tuple[HsmObjectCount, ...] = ()
    """The HSM's number of objects of each kind. Empty if it didn't respond."""


class Hsm(Shape, frozen=True, kw_only=True):
    """A member of an HSM cluster."""

    node_id: NameText
    az: NameText
    address: AddressText
    """The `host:port` at which the region's nodes reach this HSM."""
    identity_key: PublicKey
    """The public key with which the region authenticates this HSM (SubjectPublicKeyInfo, DER)."""


class RegisterHsmClusterRequest(Shape, frozen=True, kw_only=True):
    cluster_id: ClusterIdText
    trust_anchor: Certificate
    """The certificate of the tenant's CA (X.509, DER)."""
    hsms: Annotated[tuple[Hsm, ...], Length(1, 28)]
    """All members of the cluster. They replace those that were registered before."""
    client_certificate: Certificate | None = None
    """A certificate (DER) from the tenant's CA for the region's public key, which the first response returns."""
    link_certificate: Certificate | None = None
    """After a rotation, the certificate (DER) in which the registered trust anchor certifies the new one's key."""
    roll_back: bool | None = None
    """Allows a return to the first trust anchor, for a cluster that was restored without its later CAs."""


class RegisterHsmClusterResponse(Shape, frozen=True, kw_only=True):
    cluster_id: str
    public_key: bytes
    """The region's public key for this cluster, which the tenant's CA must certify (SubjectPublicKeyInfo, DER)."""
    active: bool
    """Whether the region has a certificate, so that a custom key store can use the cluster."""


class DeregisterHsmClusterRequest(Shape, frozen=True, kw_only=True):
    cluster_id: ClusterIdText


class DeregisterHsmClusterResponse(Shape, frozen=True, kw_only=True):
    """Confirms that the HSM cluster is no longer registered with the KMS region.

    The region has also deleted the private key with which it authenticated to that cluster.
    """


class ListHsmClustersRequest(Shape, frozen=True, kw_only=True):
    """Lists all of the account's HSM clusters. There is no pagination, because an account has at most ten."""

    health_of: ClusterIdText | None = None
    """A cluster whose members are asked for their health, which takes up to a second."""


class HsmCluster(Shape, frozen=True, kw_only=True):
    """An HSM cluster that the account has registered."""

    cluster_id: str
    trust_anchor: bytes
    hsms: tuple[Hsm, ...]
    active: bool
    custom_key_store_id: str | None = None
    """The custom key store that uses this cluster, if any."""
    health: tuple[HsmHealth, ...] | None = None
    """Each member's health, only for the cluster in `health_of`. Empty unless its custom key store is connected."""


class ListHsmClustersResponse(Shape, frozen=True, kw_only=True):
    hsm_clusters: tuple[HsmCluster, ...]
