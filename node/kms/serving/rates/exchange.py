"""Relays each process's counts to the region's other processes. It runs in a node's member process."""

from collections.abc import Callable, Collection
from typing import Protocol

import trio
from msgspec.structs import replace

from keycluster.cluster.consensus.peer_messages import CallCounts
from keycluster.cluster.schema.records import StateReader
from keycluster.cluster.schema.region.quotas import default_rate_limit, load_account, rate_limit_of
from keycluster.cluster.types import AccountId, NodeId
from keycluster.cluster.wire.admin import BusiestAccounts
from keycluster.node.kms.serving.rates.busiest import Busiest


class Peers(Protocol):
    def connected(self) -> list[NodeId]: ...

    def send(self, peer: NodeId, message: CallCounts) -> bool: ...


class CountExchange:
    def __init__(
        self,
        node: NodeId,
        view: StateReader,
        peers: Peers,
        *,
        voters: Callable[[], Collection[NodeId]],
        deliver: Callable[[NodeId, CallCounts], None],
    ) -> None:
        """`deliver` gives a node's counts to this node's processes, except to the one that has counted them."""
        self._node = node
        self._view = view
        self._peers = peers
        self._voters = voters
        self._deliver = deliver
        self._busiest = Busiest()

    def publish(self, counts: CallCounts) -> None:
        """Takes the counts of one of this node's processes."""
        self.take(self._node, counts)
        for peer in self._peers.connected():
            self._peers.send(peer, counts)

    def take(self, node: NodeId, counts: CallCounts) -> None:
        self._busiest.add(counts, trio.current_time())
        self._deliver(node, counts)

    def reach(self) -> float:
        """Returns the reachable nodes' part of each limit. A voter that is cut off from this one may still serve."""
        reached = {self._node, *self._peers.connected()}
        return len(reached) / len(reached.union(self._voters()))

    def busiest(self) -> BusiestAccounts:
        now, default = trio.current_time(), default_rate_limit(self._view)
        owners = []
        for one in self._busiest.owners.busiest(now):
            account = load_account(self._view, AccountId(one.name))
            limit = rate_limit_of(account, default)
            owners.append(replace(one, account_name=account.name or None, limit=limit or None))
        return BusiestAccounts(owners=tuple(owners), callers=self._busiest.callers.busiest(now))
