"""Runs a task on the leader for each linked region, to replicate multi-Region keys, and reports the links' status.

The tasks keep their progress in the replicated state, so a new leader continues where the old one stopped.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy, Network
from keycluster.cluster.schema.multi_region.comparisons import NoteComparison, is_compared
from keycluster.cluster.schema.multi_region.links import ActivateRegionLink, LinkRecord, LinkState, load_links
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.types import SECOND, ClusterTime, NodeId, Term
from keycluster.cluster.wire import admin
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher
from keycluster.node.kms.upkeep.links.channel import LinkChannel, LinkDown
from keycluster.node.kms.upkeep.links.interface import Replicator
from keycluster.node.kms.upkeep.links.offers import fingerprint

PING_EVERY_S: Final = 5.0
CHECK_EVERY_S: Final = 3_600.0
ACTIVATE_RETRY_S: Final = 0.5
RETRY_FIRST_S: Final = 0.1
RETRY_LONGEST_S: Final = 4.0

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Health:
    """The health of one link to another region, as the Raft leader has observed it."""

    connected: bool | None = None
    """Whether the other region is reachable. None until the first attempt has ended."""
    last_contact: ClusterTime | None = None
    error: str | None = None


class RegionLinks:
    """Runs a task for each link to another region, which pings that region and replicates keys to it.

    It is started on every node, acts only on the Raft leader, and is safe to restart.
    """

    def __init__(
        self,
        *,
        node: NodeId,
        consensus: Consensus,
        keyring: Keyring,
        entropy: Entropy,
        network: Network,
        replicator: Replicator | None = None,
    ) -> None:
        self.replicator = replicator
        self.open_channel: Callable[[str], LinkChannel] = partial(
            LinkChannel, node=node, consensus=consensus, keyring=keyring, entropy=entropy, network=network
        )
        self._node = node
        self._consensus = consensus
        self._health: dict[str, _Health] = {}
        self._watcher = TableWatcher(Table.LINKS)
        consensus.subscribe(self._watcher)
        consensus.watch_leader(self._watcher.ring)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs a key replication task for each usable link to another region, while this node is the Raft leader.

        A task is restarted if its link's stored settings or state change.
        """
        running: dict[LinkRecord, trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                links = [link for link in load_links(self._consensus.view) if link.is_open]
                wanted = links if self._consensus.leader == self._node else []
                for link in [link for link in running if link not in wanted]:
                    running.pop(link).cancel()
                self._health = {link.region: self._health.get(link.region) or _Health() for link in wanted}
                for link in wanted:
                    if link not in running:
                        running[link] = trio.CancelScope()
                        nursery.start_soon(self._drive, link, self._health[link.region], running[link])
                await self._watcher.wait(CHECK_EVERY_S)

    async def _drive(self, link: LinkRecord, health: _Health, scope: trio.CancelScope) -> None:
        channel = self.open_channel(link.region)
        backoff = Backoff(first_s=RETRY_FIRST_S, longest_s=RETRY_LONGEST_S)
        with scope:
            try:
                while True:
                    began = trio.current_time()
                    try:
                        await self._use(link, channel, health)
                    except* (LinkDown, KmsError) as failures:
                        _note_failure(link, health, _first(failures))
                    view = self._consensus.view
                    if is_compared(view, link.region, view.applied_term):
                        await carry_out(self._consensus, self._node, NoteComparison(link.region, Term(0)))
                    if trio.current_time() - began > PING_EVERY_S:
                        backoff.reset()
                    await trio.sleep(backoff.take())
            finally:
                await channel.aclose()

    async def _use(self, link: LinkRecord, channel: LinkChannel, health: _Health) -> None:
        """Pings the linked region periodically while replicating keys to it, until a ping or the replication fails."""
        await channel.ping()
        if not health.connected:
            log.info("linked region is connected", peer=link.region)
            health.connected, health.error = True, None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._transfer, link, channel)
            while True:
                health.last_contact = channel.last_contact
                await trio.sleep_until(due := trio.current_time() + PING_EVERY_S)
                # A sole voter keeps its term through a pause. Waiting for the ping to fail would keep its comparison
                # too, and it would call the material invalid that the other region has created meanwhile.
                if trio.current_time() > due + PING_EVERY_S:
                    raise LinkDown("this node was paused")
                await channel.ping()
                health.error = None

    async def _transfer(self, link: LinkRecord, channel: LinkChannel) -> None:
        if link.state is LinkState.ACTIVE:
            if self.replicator is not None:
                await self.replicator.replicate(channel)
            return
        if self.replicator is not None:
            await self.replicator.catch_up(channel)
        activate = ActivateRegionLink(link.region, link.incarnation)
        while not await carry_out(self._consensus, self._node, activate):  # noqa: ASYNC110  # A retry, not a poll.
            await trio.sleep(ACTIVATE_RETRY_S)

    def describe(self) -> tuple[admin.RegionLink, ...]:
        """Describes all links to other regions, from this node's copy of the replicated state.

        Only the Raft leader can also report whether each link is connected.
        """
        own = load_region(self._consensus.view)
        return () if own is None else tuple(self._describe(own, link) for link in load_links(self._consensus.view))

    def _describe(self, own: RegionRecord, link: LinkRecord) -> admin.RegionLink:
        peer, health = link.peer, self._health.get(link.region) or _Health()
        return admin.RegionLink(
            peer_region=link.region,
            peer_region_id=None if peer is None else peer.region_id,
            state=link.state.value,
            accounts=link.accounts,
            peer_accounts=() if peer is None else peer.accounts,
            addresses=link.peer_addresses,
            fixed_addresses=bool(link.addresses),
            fingerprint=fingerprint(own.region, own.region_id, link.region, link.keys),
            peer_fingerprint=None if peer is None else fingerprint(link.region, peer.region_id, own.region, peer.keys),
            created=link.created / SECOND,
            lag_seconds=self._lag_s(link.region),
            connected=health.connected,
            last_contact=None if health.last_contact is None else health.last_contact / SECOND,
            error=health.error,
        )

    def _lag_s(self, region: str) -> float | None:
        oldest = None if self.replicator is None else self.replicator.oldest_unacknowledged(region)
        if oldest is None:
            return 0.0
        now = self._consensus.cluster_time()
        return None if now is None else max(0, now - oldest) / SECOND


def link_warnings(links: tuple[admin.RegionLink, ...]) -> tuple[str, ...]:
    """Returns a warning for each link to another region that needs an operator's attention."""
    return tuple(filter(None, map(_warning, links)))


def _warning(link: admin.RegionLink) -> str | None:
    region = link.peer_region
    if link.state == LinkState.HELD:
        return f"the link to {region} is held after a restore or recovery: see `keycluster region link confirm --help`"
    if link.connected is False:
        return f"the link to {region} is down, which delays replication and rotation: {link.error}"
    return None if link.error is None else f"replication to {region} fails: {link.error}"


def _note_failure(link: LinkRecord, health: _Health, error: BaseException) -> None:
    is_down = isinstance(error, LinkDown)
    if health.error is None or health.connected is is_down:
        event = "linked region is unreachable" if is_down else "replication to a linked region failed"
        log.warning(event, peer=link.region, reason=str(error))
    health.connected, health.error = not is_down, str(error) or type(error).__name__


def _first(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
