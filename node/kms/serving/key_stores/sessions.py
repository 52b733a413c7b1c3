"""This node's sessions with the HSMs of connected custom key stores.

Each request goes to one ready HSM, preferring this node's AZ and then the fewest requests in flight. Failover to
another HSM is up to the caller, which rereads the state first (`node/kms/serving/api/store_calls.py`).

Sessions follow the applied state. They open when a store is connected. When it is disconnected they close, which fails
all its requests in flight.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy, Network
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import ThrottlingException
from keycluster.cluster.wire.hsm import HsmCode, HsmMessage, HsmRefusal, HsmRequest
from keycluster.cluster.wire.hsm_clusters import HsmHealth, HsmObjectCount
from keycluster.cluster.wire.hsm_officer import Health, ReadHealth
from keycluster.node.common.concurrency.quota import THROTTLED_TEXT
from keycluster.node.common.hsm_protocol.link_client import LinkLost
from keycluster.node.kms.serving.key_stores.connected_stores import accesses, all_stores
from keycluster.node.kms.serving.key_stores.member_link import HOPEFUL, HsmAccess, LinkState, MemberLink
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus

ASKED_MAX: Final = 4_096
"""Maximum HSM requests in flight per store on this node. One account may have 1,024 in flight on each API."""
HEALTH_S_MAX: Final = 1.0

_ROWS: Final = frozenset({Table.KEY_STORES, Table.HSM_CLUSTERS, Table.REGION})
"""The tables that logins depend on. The region's version decides whether it supports device keys."""


class NoHsmReady(Exception):
    """None of the store's HSMs is available. The message gives the reason for each, for the log."""


class NoHsmResponse(Exception):
    """A request was sent to an HSM, but no response arrived, so its outcome is unknown."""

    def __init__(self, member: NodeId, reason: str) -> None:
        super().__init__(f"{member}: {reason}")
        self.member = member


@dataclass(frozen=True, slots=True)
class HsmStatistics:
    """The status of this node's link to one HSM."""

    store: str
    member: NodeId
    az: str
    state: LinkState
    asked: int
    """Number of requests in flight."""
    trouble: str
    refusal: HsmCode | None = None
    """The error code of the last login, if the HSM rejected it."""


class StoreSession:
    """The links to one store's HSMs."""

    def __init__(self, *, az: str, begin: Callable[[HsmAccess, StoreSession], MemberLink]) -> None:
        self._az = az
        self._begin = begin
        self._links: dict[NodeId, MemberLink] = {}
        self._moved = trio.Event()
        self._last_ready: MemberLink | None = None
        """One of the links that were ready after the last state change."""

    def follow(self, wanted: Mapping[NodeId, HsmAccess]) -> None:
        """Closes the links that aren't in `wanted` or have changed, and opens the missing ones."""
        for member, link in list(self._links.items()):
            if wanted.get(member) != link.access:
                del self._links[member]
                link.end()
        for member, access in wanted.items():
            if member not in self._links:
                self._links[member] = self._begin(access, self)
        self.moved()

    def moved(self) -> None:
        """Wakes the tasks that are waiting for an HSM. If the last ready HSM was just lost, redials the others."""
        was_ready, self._last_ready = self._last_ready, self.ready()
        if was_ready is not None and self._last_ready is None:
            # Otherwise a rolling restart would fail requests although an HSM serves:
            #   1. A stops, and its link pauses for longer after each failed attempt.
            #   2. A serves again, so the operator stops B.
            #   3. Requests find both away until A's pause ends.
            for link in self._links.values():
                if link is not was_ready:
                    link.redial()
        self._moved.set()
        self._moved = trio.Event()

    def ready(self, avoided: Collection[NodeId] = ()) -> MemberLink | None:
        """Returns the best HSM for the next request, or None if none is ready."""
        ready = [
            link
            for member, link in self._links.items()
            if link.state is LinkState.READY and (not avoided or member not in avoided)
        ]
        return min(ready, key=self._cost) if ready else None

    def _cost(self, link: MemberLink) -> tuple[bool, int]:
        return link.access.member.az != self._az, link.asked

    async def until_ready(self, avoided: Collection[NodeId], *, deadline: float) -> None:
        """Waits until an HSM is ready or the deadline passes. Raises `NoHsmReady` if all connections are down."""
        with trio.move_on_at(deadline):
            while self.ready(avoided) is None:
                links = [link for member, link in self._links.items() if member not in avoided]
                if not any(link.state in HOPEFUL for link in links):
                    raise NoHsmReady("; ".join(f"{link.access.member.node}: {link.trouble}" for link in links))
                await self._moved.wait()

    @property
    def asked(self) -> int:
        return sum(link.asked for link in self._links.values())

    async def health(self) -> tuple[HsmHealth, ...]:
        """Asks all HSMs concurrently."""
        found: list[HsmHealth] = []

        async def ask(link: MemberLink) -> None:
            found.append(await _health_of(link))

        async with trio.open_nursery() as nursery:
            for link in self._links.values():
                nursery.start_soon(ask, link)
        return tuple(sorted(found, key=lambda each: each.node_id))

    def statistics(self, store: str) -> list[HsmStatistics]:
        return [
            HsmStatistics(store, member, link.access.member.az, link.state, link.asked, link.trouble, link.refusal)
            for member, link in self._links.items()
        ]


class KeyStoreSessions:
    """This node's sessions with all connected stores. `run` is an actor; restarting it reopens every session."""

    def __init__(
        self, *, az: str, consensus: ServerConsensus, keyring: Keyring, network: Network, entropy: Entropy
    ) -> None:
        self._az = az
        self._consensus = consensus
        self._keyring = keyring
        self._network = network
        self._jitter = entropy.jitter()
        self._sessions: dict[str, StoreSession] = {}
        self._changed: set[str] = set()
        self._wakes = trio.Event()
        self._followed = trio.Event()
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps the sessions in step with the applied state until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                self.clear()
                task_status.started()
                while True:
                    self._wakes = trio.Event()
                    while self._changed:
                        self._follow(self._changed.pop())
                    self._followed.set()
                    self._followed = trio.Event()
                    await self._wakes.wait()
        finally:
            self._sessions.clear()

    def _follow(self, store: str) -> None:
        wanted = accesses(self._consensus.view, self._keyring, store)
        session = self._sessions.get(store)
        if session is None:
            if not wanted:
                return
            session = self._sessions[store] = StoreSession(az=self._az, begin=self._begin)
        session.follow(wanted)
        if not wanted:
            del self._sessions[store]

    def _begin(self, access: HsmAccess, session: StoreSession) -> MemberLink:
        link = MemberLink(
            access,
            network=self._network,
            jitter=self._jitter,
            moved=session.moved,
        )
        if self._nursery is not None:
            self._nursery.start_soon(link.run)
        return link

    # The `StateCache` interface.

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table in _ROWS:
                # Recheck every store if a cluster changed: we don't track which stores use it, and there are few.
                self._changed |= {row.decode()} if table == Table.KEY_STORES else self._sessions.keys()
                self._wakes.set()

    def clear(self) -> None:
        self._changed |= {*self._sessions, *all_stores(self._consensus.view)}
        self._wakes.set()

    # Requests.

    def is_ready(self, store: str, avoided: Collection[NodeId] = ()) -> bool:
        session = self._sessions.get(store)
        return session is not None and session.ready(avoided) is not None

    async def until_ready(self, store: str, avoided: Collection[NodeId] = (), *, deadline: float) -> None:
        """Waits until one of the store's HSMs is ready or the deadline passes. Raises `NoHsmReady`.

        `avoided` lists the HSMs that have already failed this request.
        """
        session = self._sessions.get(store)
        if session is None:
            if store not in self._changed:
                raise NoHsmReady("this node has no session with its HSMs")
            with trio.move_on_at(deadline):  # The session is about to open.
                await self._followed.wait()
            return
        await session.until_ready(avoided, deadline=deadline)

    async def ask_all(
        self,
        store: str,
        requests: Sequence[HsmRequest],
        *,
        request_ids: Sequence[bytes],
        deadline: float,
        avoided: Collection[NodeId] = (),
    ) -> tuple[NodeId, Sequence[HsmMessage | HsmRefusal]]:
        """Sends the requests to one ready HSM, and returns its name and the responses.

        The requests are submitted before any other task runs, so the state that the caller has just read is still
        current. Raises `NoHsmResponse`, `NoHsmReady`, or ThrottlingException if too many requests are in flight.
        """
        session = self._sessions.get(store)
        link = None if session is None else session.ready(avoided)
        if session is None or link is None:
            raise NoHsmReady("no HSM is ready")
        if session.asked + len(requests) > ASKED_MAX:
            raise ThrottlingException(THROTTLED_TEXT)
        member = link.access.member.node
        try:
            return member, await link.ask_all(requests, request_ids=request_ids, deadline=deadline)
        except LinkLost as lost:
            raise NoHsmResponse(member, str(lost)) from None

    async def health(self, store: str) -> tuple[HsmHealth, ...]:
        """Returns the health of each of the store's HSMs. Empty unless the store is connected."""
        session = self._sessions.get(store)
        return () if session is None else await session.health()

    def statistics(self) -> tuple[HsmStatistics, ...]:
        return tuple(found for store, session in self._sessions.items() for found in session.statistics(store))


async def _health_of(link: MemberLink) -> HsmHealth:
    node = link.access.member.node
    if link.state is not LinkState.READY:
        return HsmHealth(node_id=node, trouble=link.trouble if link.state is LinkState.AWAY else "it isn't ready yet")
    try:
        [response] = await link.ask_all([ReadHealth()], request_ids=(), deadline=trio.current_time() + HEALTH_S_MAX)
    except LinkLost as lost:
        return HsmHealth(node_id=node, trouble=str(lost))
    if isinstance(response, Health):
        counts = tuple(HsmObjectCount(kind=kind, count=count) for kind, count in response.counts.items())
        return HsmHealth(node_id=node, trouble=response.trouble or None, unreached=response.unreached, counts=counts)
    assert isinstance(response, HsmRefusal)
    return HsmHealth(node_id=node, trouble=f"request refused: {response.code}")
