"""This node's sessions with the HSMs of connected custom key stores.

Each request goes to one HSM: to one in this node's AZ if it is ready, and there to the one with the least to do. Which
other HSM is asked if that one fails is decided by the caller, who reads the state again before (`node/api/
store_calls.py`).

The sessions follow the applied state. They begin when a store is connected. When it is disconnected they end, and with
them all requests that wait for its HSMs.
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
from keycluster.node.consensus.interface import ServerConsensus
from keycluster.node.hsm_link import LinkLost
from keycluster.node.key_stores.connected_stores import accesses, all_stores
from keycluster.node.key_stores.member_link import HOPEFUL, HsmAccess, LinkState, MemberLink
from keycluster.node.quota import THROTTLED_TEXT

ASKED_MAX: Final = 4_096
"""Requests of one store that wait for its HSMs at this node. One account may have 1,024 in flight at each API."""

_ROWS: Final = frozenset({Table.KEY_STORES, Table.HSM_CLUSTERS})


class NobodyReady(Exception):
    """No HSM of the store can be asked now. The text says what is wrong with each, for the log."""


class NotAnswered(Exception):
    """An HSM was asked, and nobody knows what it did."""

    def __init__(self, member: NodeId, reason: str) -> None:
        super().__init__(f"{member}: {reason}")
        self.member = member


@dataclass(frozen=True, slots=True)
class HsmStatistics:
    """One HSM as this node sees it."""

    store: str
    member: NodeId
    az: str
    state: LinkState
    asked: int
    """Requests that wait for its answer."""
    trouble: str
    refusal: HsmCode | None = None
    """Why it refused the last login."""


class StoreSession:
    """The links to one store's HSMs."""

    def __init__(self, *, az: str, begin: Callable[[HsmAccess, "StoreSession"], MemberLink]) -> None:
        self._az = az
        self._begin = begin
        self._links: dict[NodeId, MemberLink] = {}
        self._moved = trio.Event()

    def follow(self, wanted: Mapping[NodeId, HsmAccess]) -> None:
        """Ends links that nobody wants any more, and begins new ones."""
        for member, link in list(self._links.items()):
            if wanted.get(member) != link.access:
                del self._links[member]
                link.end()
        for member, access in wanted.items():
            if member not in self._links:
                self._links[member] = self._begin(access, self)
        self.moved()

    def moved(self) -> None:
        """Wakes whoever waits for an HSM."""
        self._moved.set()
        self._moved = trio.Event()

    def ready(self, avoided: Collection[NodeId] = ()) -> MemberLink | None:
        """The HSM to ask next; None if none is ready."""
        ready = [
            link
            for member, link in self._links.items()
            if link.state is LinkState.READY and (not avoided or member not in avoided)
        ]
        return min(ready, key=self._cost) if ready else None

    def _cost(self, link: MemberLink) -> tuple[bool, int]:
        return link.access.member.az != self._az, link.asked

    async def until_ready(self, avoided: Collection[NodeId], *, deadline: float) -> None:
        """Returns when an HSM is ready, or at the deadline. Raises `NobodyReady` once it is clear that none will be."""
        with trio.move_on_at(deadline):
            while self.ready(avoided) is None:
                links = [link for member, link in self._links.items() if member not in avoided]
                if not any(link.state in HOPEFUL for link in links):
                    raise NobodyReady("; ".join(f"{link.access.member.node}: {link.trouble}" for link in links))
                await self._moved.wait()

    @property
    def asked(self) -> int:
        return sum(link.asked for link in self._links.values())

    def statistics(self, store: str) -> list[HsmStatistics]:
        return [
            HsmStatistics(store, member, link.access.member.az, link.state, link.asked, link.trouble, link.refusal)
            for member, link in self._links.items()
        ]


class KeyStoreSessions:
    """One node's. `run` is an actor; a restart begins all sessions anew."""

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
        """Follows the state until cancelled."""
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

    # What changes (`StateCache`).

    def invalidate(self, touched: Iterable[tuple[int, bytes]]) -> None:
        for table, row in touched:
            if table in _ROWS:
                # Which stores use a cluster isn't known here, and they are few.
                self._changed |= {row.decode()} if table == Table.KEY_STORES else self._sessions.keys()
                self._wakes.set()

    def clear(self) -> None:
        self._changed |= {*self._sessions, *all_stores(self._consensus.view)}
        self._wakes.set()

    # For those who ask.

    def is_ready(self, store: str, avoided: Collection[NodeId] = ()) -> bool:
        session = self._sessions.get(store)
        return session is not None and session.ready(avoided) is not None

    async def until_ready(self, store: str, avoided: Collection[NodeId] = (), *, deadline: float) -> None:
        """Returns when an HSM of the store is ready, or at the deadline. Raises `NobodyReady`.

        `avoided`: HSMs that have failed the same request.
        """
        session = self._sessions.get(store)
        if session is None:
            if store not in self._changed:
                raise NobodyReady("this node has no session with its HSMs")
            with trio.move_on_at(deadline):  # The session is about to begin.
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
        """Asks one HSM, which must be ready, and returns its name and its answers.

        The requests are on their way before any other task runs. So what the caller has just read of the state still
        holds then. Raises `NotAnswered`, `NobodyReady`, or ThrottlingException if too many requests wait.
        """
        session = self._sessions.get(store)
        link = None if session is None else session.ready(avoided)
        if session is None or link is None:
            raise NobodyReady("no HSM is ready")
        if session.asked + len(requests) > ASKED_MAX:
            raise ThrottlingException(THROTTLED_TEXT)
        member = link.access.member.node
        try:
            return member, await link.ask_all(requests, request_ids=request_ids, deadline=deadline)
        except LinkLost as lost:
            raise NotAnswered(member, str(lost)) from None

    def statistics(self) -> tuple[HsmStatistics, ...]:
        return tuple(found for store, session in self._sessions.items() for found in session.statistics(store))
