"""Request and response by which clients learn who the region's nodes are.

They exist only at the native API. Members are named and encoded like those in operations.py.
"""

from keycluster.cluster.wire.shape import Shape


class ListNodesRequest(Shape, frozen=True, kw_only=True):
    """Asks for all: a region has only dozens."""


class RegionNode(Shape, frozen=True, kw_only=True):
    """A node that answers callers, unless it is down."""

    node_id: str
    az: str
    role: str
    """`voter` or `learner`."""
    native_address: str
    """host:port of the native API."""
    aws_address: str
    """host:port of the AWS API. Some are reached on the node's own machine alone."""


class ListNodesResponse(Shape, frozen=True, kw_only=True):
    nodes: tuple[RegionNode, ...]
    authority: bytes | None = None
    """The certificate by which clients shall know these nodes: X.509, DER."""
