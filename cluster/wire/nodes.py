"""The request and response with which clients discover the region's nodes.

They exist only in the native API. Fields are named and encoded like those in operations.py.
"""

from typing import Final

from keycluster.cluster.wire.shape import Shape

PROBE_USER_AGENT: Final = "keycluster-doctor"
NODE_HEADER: Final = "x-keycluster-node"
"""With this header, the AWS API names its node to an authenticated client that has that user agent."""
SEALED_RESPONSE: Final = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 7\r\n\r\nsealed\n"
"""The response of a sealed node's native port to a plain HTTP GET. Its certificate is sealed too, so it has no TLS."""


class ListNodesRequest(Shape, frozen=True, kw_only=True):
    """Lists all of the region's nodes. There is no pagination, because a region has only dozens."""


class RegionNode(Shape, frozen=True, kw_only=True):
    """A node that serves clients. It is listed even if it is down."""

    node_id: str
    az: str
    role: str
    """`voter` or `learner`."""
    native_address: str
    """host:port of the native API."""
    aws_address: str
    """host:port of the AWS API. It may be reachable only from the node's own machine."""


class PublicAddress(Shape, frozen=True, kw_only=True):
    """The address at which clients reach the AWS API of all nodes. By default the region's CA verifies it."""

    url: str
    ca_certificates: str | None = None
    """The CAs that verify it instead, in PEM."""
    uses_system_cas: bool = False
    """Whether the CAs of the client's system verify it instead."""


class ListNodesResponse(Shape, frozen=True, kw_only=True):
    nodes: tuple[RegionNode, ...]
    authority: bytes | None = None
    """The certificate of the CA that clients should trust for these nodes (X.509, DER)."""
    sealed_by: tuple[str, ...] | None = None
    """The regions whose keys seal the responding node. Absent if it can start without any of them."""
    public_address: PublicAddress | None = None
    has_own_certificate: bool | None = None
    """True if the responding node's AWS API presents the operator's certificate, and not one from the region's CA."""
    may_be_behind: tuple[str, ...] | None = None
    """The regions, linked for the caller's account, with which this one hasn't compared keys since an outage."""
    replica_regions: tuple[str, ...] | None = None
    """The regions to which the caller's account can replicate keys now."""
