"""The members that this node dials and accepts as peers."""

from collections.abc import Callable, Mapping, Sequence

from cryptography import x509
from cryptography.x509.oid import NameOID

from keycluster.cluster.consensus.peer_messages import Introduced, Introduction
from keycluster.cluster.schema.region.members import MemberState, load_forgotten, load_member, load_members
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import NodeId
from keycluster.node.kms.upkeep.consensus.peers import Peer
from keycluster.node.kms.upkeep.membership.forgotten import farewell


class PeerDirectory:
    """The current list of peers, from this node's applied state or from a member that has applied more.

    Another member's list is needed because only the leader sends entries, and this node's state may lack the leader or
    have a stale address for it. Until either source is available, the contacts from the join response are used.
    """

    def __init__(
        self, *, node: NodeId, view: StateView, introduced: Sequence[Peer], may_serve: Callable[[], bool]
    ) -> None:
        self._node = node
        self._view = view
        self._may_serve = may_serve
        self._introduced = {peer.node: peer for peer in introduced if peer.node != node}
        self._told: Introduction | None = None
        self._peers: Mapping[NodeId, Peer] | None = None

    def forget(self) -> None:
        """Invalidates the cached peer list. Call it when member rows have changed."""
        self._peers = None

    def peers(self) -> Mapping[NodeId, Peer]:
        if self._peers is None:
            self._peers = self._load_peers()
        return self._peers

    def _load_peers(self) -> Mapping[NodeId, Peer]:
        own, told = self.introduction(), self._told
        if told is not None and told.applied > own.applied:
            own = told
        elif load_region(self._view) is None:
            return self._introduced
        return {
            member.node: Peer(member.node, member.identity_key, member.address)
            for member in own.members
            if member.node != self._node
        }

    def introduction(self) -> Introduction:
        return Introduction(
            self._view.applied_index,
            tuple(
                Introduced(member.node, member.identity_key, member.peer_address)
                for member in load_members(self._view)
                if member.state is not MemberState.REMOVED
            ),
        )

    def be_told(self, introduction: Introduction) -> None:
        """Records another member's list of members. Only the list with the highest applied index is kept."""
        if self._told is None or introduction.applied > self._told.applied:
            self._told = introduction
            self.forget()

    def farewell_to(self, certificate: bytes) -> str | None:
        """Returns the message for a node that was removed or dropped by `region recover`, or None for any other.

        The node on which `region recover` ran (the survivor) may never have heard of a member that joined just
        before. While the survivor serves, it knows every current member: an admission completes only once every serving
        node has the new row (L5). So it can treat an unknown node as dropped.
        """
        names = x509.load_der_x509_certificate(certificate).subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        if not names:
            return None
        node = NodeId(str(names[0].value))
        is_current = self._may_serve()  # Check the lease before reading the rows (L3).
        member, forgotten = load_member(self._view, node), load_forgotten(self._view)
        if forgotten and (any(other.node == node for other in forgotten) or (member is None and is_current)):
            return farewell(node, forgotten)
        if member is not None and member.state is MemberState.REMOVED:
            return "this node was removed from the region"
        return None
