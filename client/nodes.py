"""Tracks each node's address, connection and health.

Calls avoid a node in two states. It is *down* if it is unreachable or its connection broke: a background task
reconnects with exponential backoff. It *rests* after a timeout or a retryable error (for example, it has no lease):
like a half-open circuit breaker, it gets a single read now and then as a probe.
"""

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass

import anyio

from keycluster.client.connection import Connection
from keycluster.client.credentials import Credentials
from keycluster.client.endpoints import NodeAddress
from keycluster.client.runtime import Event
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError

DOWN_SECONDS_MIN = 0.05
DOWN_SECONDS_MAX = 2.0  # A node that comes back is used again after this time at the latest.
REST_SECONDS_MIN = 0.1  # About as long as a node takes to renew its lease.
REST_SECONDS_MAX = 1.0


@dataclass(frozen=True, slots=True)
class NodeStatistics:
    """A snapshot of the client's view of one node."""

    node: NodeId
    az: str
    is_connected: bool
    is_well: bool
    """False while the node is unreachable or rejects calls, for example without a lease. Calls then go elsewhere."""
    in_flight: int
    """The number of requests without a response, including abandoned ones."""
    queued: int
    """The number of calls waiting to be sent."""


class KnownNode:
    """The client's state for one node. Only the client's tasks modify it, and never across an await."""

    def __init__(self, address: NodeAddress) -> None:
        self.address = address
        self.other_address: NodeAddress | None = None
        """The address to try next if `address` is unreachable."""
        self.is_gone = False
        """Whether the region has removed the node."""
        self.connection: Connection | None = None
        """None before the login and after the connection has closed."""
        self.attempt: Event | None = None
        """Exists during a connection attempt, and is set when the attempt succeeds or fails."""
        self.is_kept = False
        """Whether a task of the client maintains the connection."""
        self.trouble: Exception | None = None
        """The error of the last connection attempt."""
        self.refusal: KmsError | None = None
        """The non-retryable error with which the node rejected the last login."""
        self.refused_at = 0.0
        """The time of that rejection. Meaningless without `refusal`."""
        self.is_well = True
        """Whether the node is reachable and isn't being avoided after a timeout or a retryable error."""
        self.last_failure_at = -math.inf
        self.down_until = 0.0
        self._down_seconds = 0.0
        self._rests_until = 0.0
        self._rest_seconds = 0.0

    def learn_address(self, told: NodeAddress) -> None:
        """Stores the node's advertised address as a fallback. A working address stays in use, because a client
        behind a tunnel or a port mapping can't reach the advertised one."""
        if told != self.address:
            self.other_address = told

    def is_usable(self, now: float) -> bool:
        """Whether to send this node a call now. When its backoff ends, only one caller gets True, as a probe."""
        if self.down_until > 0.0:
            return False
        if self._rests_until > 0.0:
            if now < self._rests_until:
                return False
            self._rests_until = now + self._rest_seconds
        return True

    def mark_down(self, now: float, jitter: random.Random) -> float:
        """Marks the node as unreachable. Returns the seconds to wait before the next attempt."""
        self.is_well = False
        if self.other_address is not None:
            self.address, self.other_address = self.other_address, self.address
        self._down_seconds = decorrelated(self._down_seconds, DOWN_SECONDS_MIN, DOWN_SECONDS_MAX, jitter)
        self.down_until = now + self._down_seconds
        return self._down_seconds

    def mark_connected(self, connection: Connection) -> None:
        self.connection = connection
        self.trouble = self.refusal = None
        self.down_until = self._down_seconds = 0.0
        self.is_well = self._rests_until == 0.0

    def mark_refused(self, now: float, jitter: random.Random) -> None:
        """Makes calls avoid the node for a backoff period, after a timeout or a retryable error."""
        self.last_failure_at = now
        self.is_well = False
        self._rest_seconds = decorrelated(self._rest_seconds, REST_SECONDS_MIN, REST_SECONDS_MAX, jitter)
        self._rests_until = now + self._rest_seconds

    def mark_answered(self) -> None:
        """Clears the backoff that `mark_refused` set, after a successful response."""
        if not self.is_well:
            self._rests_until = self._rest_seconds = 0.0
            self.is_well = self.down_until == 0.0

    def statistics(self) -> NodeStatistics:
        """Returns this node's entry for `KeyClient.statistics`."""
        connection = self.connection
        return NodeStatistics(
            node=self.address.node,
            az=self.address.az,
            is_connected=connection is not None and connection.is_open,
            is_well=self.is_well,
            in_flight=0 if connection is None else connection.in_flight,
            queued=0 if connection is None else connection.queued,
        )


class NodePool:
    """A region's nodes, with the connections of one access key. A call uses it inside `with`."""

    def __init__(self, nodes: list[KnownNode], credentials: Credentials) -> None:
        self.credentials = credentials
        self.nodes = nodes
        """In order of preference. Modified in place, so that calls in flight see new nodes."""
        self.by_name = {node.address.node: node for node in nodes}
        """Includes removed nodes, for callers that address them by name."""
        self.tasks: set[anyio.CancelScope] = set()
        """The scopes of the tasks that maintain its connections."""
        self._calls = 0
        self._is_retired = False

    def __enter__(self) -> None:
        self._calls += 1

    def __exit__(self, *_: object) -> None:
        self._calls -= 1
        if self._is_retired:
            self.retire()

    def for_credentials(self, credentials: Credentials) -> NodePool:
        """Returns a pool with the same nodes in the same order, and no connections."""
        copies = {name: KnownNode(node.address) for name, node in self.by_name.items()}
        for name, node in self.by_name.items():
            copies[name].other_address, copies[name].is_gone = node.other_address, node.is_gone
        pool = NodePool([copies[node.address.node] for node in self.nodes], credentials)
        pool.by_name = copies
        return pool

    def retire(self) -> None:
        """Closes the connections once no call uses them."""
        self._is_retired = True
        if not self._calls:
            for scope in self.tasks:
                scope.cancel()


def decorrelated(previous: float, least: float, most: float, jitter: random.Random) -> float:
    """Returns the next backoff delay: random between `least` and three times the previous one, capped at `most`.

    This spreads out the retries of clients that failed at the same moment.
    Source: "Exponential Backoff And Jitter", AWS Architecture Blog.
    """
    return min(most, jitter.uniform(least, max(previous, least) * 3))


def by_preference(addresses: tuple[NodeAddress, ...], az: str | None, jitter: random.Random) -> list[KnownNode]:
    """Orders the nodes: the client's own AZ first, and randomly within each group to balance the load."""
    shuffled = jitter.sample(addresses, len(addresses))
    return [KnownNode(address) for address in sorted(shuffled, key=lambda address: az is not None and address.az != az)]


def follow_region(nodes: list[KnownNode], told: Iterable[NodeAddress], az: str | None, jitter: random.Random) -> None:
    """Updates `nodes` in place to the region's current, non-empty list, keeping their order.

    New nodes get random positions among equally preferred ones, to balance the load.
    """
    addresses = {address.node: address for address in told}
    for node in nodes:
        address = addresses.pop(node.address.node, None)
        if address is None:
            node.is_gone = True
        else:
            node.learn_address(address)
    nodes[:] = [node for node in nodes if not node.is_gone]
    for address in addresses.values():
        _insert(nodes, address, az, jitter)


def follow_file(pool: NodePool, added: Iterable[NodeAddress], az: str | None, jitter: random.Random) -> None:
    """Adopts the addresses that are new in the endpoints file.

    A wrong file must not break a running client. So a node keeps its address for as long as that works,
    and only the region's own list removes nodes.
    """
    for address in added:
        node = pool.by_name.get(address.node)
        if node is None or node.is_gone:
            pool.by_name[address.node] = _insert(pool.nodes, address, az, jitter)
        else:
            node.learn_address(address)


def _insert(nodes: list[KnownNode], address: NodeAddress, az: str | None, jitter: random.Random) -> KnownNode:
    is_near = az is None or address.az == az
    near = sum(az is None or node.address.az == az for node in nodes)
    place = jitter.randint(0, near) if is_near else jitter.randint(near, len(nodes))
    nodes.insert(place, KnownNode(address))
    return nodes[place]
