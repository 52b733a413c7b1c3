"""Operators' requests and responses for the region's members and its public address."""

from typing import Annotated, override

from keycluster.cluster.wire.admin.fields import AzText, NodeIdText, RoleText
from keycluster.cluster.wire.constraints import Length
from keycluster.cluster.wire.custody import Claim, JoinTokenId
from keycluster.cluster.wire.shape import Shape, UnixSeconds


class SetPublicAddressRequest(Shape, frozen=True, kw_only=True):
    url: Annotated[str, Length(8, 280)]
    """`https://HOST` or `https://HOST:PORT`."""
    ca_certificates: Annotated[str, Length(1, 32_768)] | None = None
    """The CAs that verify the address, in PEM. By default that is the region's CA or, if the nodes have the operator's
    certificate, the CAs of each client's system."""
    uses_system_cas: bool | None = None
    """Whether clients verify the address with their system's CAs, whichever certificate the nodes have."""


class SetPublicAddressResponse(Shape, frozen=True, kw_only=True):
    """The address is set. Each node adds its host to its certificate from the region's CA."""


class DeletePublicAddressRequest(Shape, frozen=True, kw_only=True):
    """Deletes the public address, if the region has one."""


class DeletePublicAddressResponse(Shape, frozen=True, kw_only=True):
    """The region has no public address."""


class IssueJoinTokenRequest(Shape, frozen=True, kw_only=True):
    az: AzText
    role: RoleText
    claim: Claim | None = None
    """Random bytes that only the caller knows. A region with a quorum requires them, and gives the secret only to a
    call that repeats them."""


class IssueJoinTokenResponse(Shape, frozen=True, kw_only=True):
    token: str
    """The join token, which is shown only once. It allows its holder to add one node within an hour."""
    expires: UnixSeconds

    @override
    def __repr__(self) -> str:
        return f"IssueJoinTokenResponse(expires={self.expires})"


class RevokeJoinTokenRequest(Shape, frozen=True, kw_only=True):
    token_id: JoinTokenId
    """The first 16 bytes of the token's Base64url part, in hexadecimal. They are not secret."""


class RevokeJoinTokenResponse(Shape, frozen=True, kw_only=True):
    """The token is revoked: no node can join with it."""


class RemoveNodeRequest(Shape, frozen=True, kw_only=True):
    node_id: NodeIdText
    stolen: bool | None = None
    """Whether somebody else may have the node's disk and seal. If so, both CAs get new keys too."""


class RemoveNodeResponse(Shape, frozen=True, kw_only=True):
    """The removal is recorded and continues in the background. NodeStatus shows when it is complete."""

    theft: int | None = None
    """The number of the theft that this call has declared."""


class SetVotersRequest(Shape, frozen=True, kw_only=True):
    node_ids: Annotated[tuple[NodeIdText, ...], Length(1, 64)]
    """All the members that should vote."""


class SetVotersResponse(Shape, frozen=True, kw_only=True):
    """The roles are recorded, and change in the background. NodeStatus shows when they have."""


class TransferLeadershipRequest(Shape, frozen=True, kw_only=True):
    node_id: NodeIdText | None = None
    """The voter to transfer leadership to. If absent, the leader chooses the one with the longest log."""


class TransferLeadershipResponse(Shape, frozen=True, kw_only=True):
    """The leadership transfer has begun. NodeStatus shows the current leader."""
