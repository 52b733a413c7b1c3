"""Keeps the region's view of connected custom key stores current: their members, and whether any is usable.

The leader polls one HSM of each store at a time for the officer's member records. It accepts only records signed by the
cluster's trust anchor, so an HSM can withhold a membership change but can't forge one. After a rotation it first
adopts the new trust anchor, which the old one has certified.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import structlog
import trio

from keycluster.cluster.schema.commands import CommandBody, encode_command, region_caller
from keycluster.cluster.schema.key_stores.hsm_clusters import UpdateHsmMembers
from keycluster.cluster.schema.key_stores.records import (
    HSMS_MAX,
    ConnectionErrorCode,
    ConnectionState,
    HsmClusterRecord,
    HsmRecord,
    KeyStoreRecord,
    load_hsm_cluster,
    load_key_store,
)
from keycluster.cluster.schema.key_stores.stores import NoteKeyStoreOutage
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, MemberFact
from keycluster.cluster.wire.hsm_officer import Members, ReadMembers
from keycluster.node.common.hsm_protocol.ca_chain import ca_id, succeeds
from keycluster.node.common.hsm_protocol.facts import RecordRefused, check_record, content_of
from keycluster.node.common.identity.pki import CertificateRefused, public_key_of
from keycluster.node.kms.serving.key_stores.connected_stores import all_stores
from keycluster.node.kms.serving.key_stores.connector import LOGIN_ERRORS
from keycluster.node.kms.serving.key_stores.deletions import NO_REQUEST
from keycluster.node.kms.serving.key_stores.member_link import LinkState
from keycluster.node.kms.serving.key_stores.sessions import HsmStatistics, KeyStoreSessions, NoHsmReady, NoHsmResponse
from keycluster.node.kms.upkeep.consensus.interface import Consensus

POLL_EVERY_S: Final = 2.0
"""Polling interval. It also limits the commands that a tenant's HSMs can cause, to one per store and poll."""
RESPONSE_S_MAX: Final = 2.0
OUTAGE_AFTER_S: Final = 10.0
"""Delay before an outage is reported, so that an HSM restart or a password change doesn't count as one."""
PROPOSAL_S: Final = 10.0
VERIFIED_MAX: Final = 8
"""Maximum signatures verified per store and poll, about a millisecond in total. The rest wait for the next poll."""
RECORD_BYTES_MAX: Final = 2_048
NAMED_MAX: Final = 5
"""Maximum number of stores named in the warning."""

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Watched:
    """The leader's polling state for one custom key store. It starts afresh each time the store is connected."""

    usable_at: float
    polls: int = 0


class KeyStoreMonitor:
    """The actor that monitors connected stores.

    It runs on every node, acts only on the leader, and is safe to restart.
    """

    def __init__(
        self, *, node: NodeId, consensus: Consensus, sessions: KeyStoreSessions, outage_after_s: float = OUTAGE_AFTER_S
    ) -> None:
        self._node = node
        self._consensus = consensus
        self._sessions = sessions
        self._outage_after_s = outage_after_s
        self._caller = region_caller(node)
        self._watched: dict[tuple[str, int], _Watched] = {}
        """Polling state by store id and connection attempt."""

    def warning(self) -> str:
        """Returns a warning that names the connected stores with no HSM usable from this node, or "" if there are
        none."""
        hsms = self._hsms()
        down = [
            store.store_id
            for store in self._connected()
            if all(hsm.state is LinkState.AWAY for hsm in hsms[store.store_id])
        ]
        if not down:
            return ""
        named = ", ".join(down[:NAMED_MAX]) + (f" and {len(down) - NAMED_MAX} more" if len(down) > NAMED_MAX else "")
        return (
            f"no HSM of custom key store {named} can be reached or logged in to, so its keys can't be used; if its "
            "members were replaced, their officer must run `keycluster hsm register`"
        )

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        while True:
            await trio.sleep(POLL_EVERY_S)
            await self.poll()

    async def poll(self) -> None:
        """Checks each connected store once. Does nothing on a follower."""
        consensus, before, self._watched = self._consensus, self._watched, {}
        if consensus.leader != self._node:
            return
        hsms = self._hsms()
        async with trio.open_nursery() as nursery:  # Concurrently, because one store's HSMs may hang.
            for store in self._connected():
                connection = store.store_id, store.attempt
                watched = self._watched[connection] = before.get(connection) or _Watched(trio.current_time())
                nursery.start_soon(self._poll, store, hsms[store.store_id], watched)

    def _connected(self) -> list[KeyStoreRecord]:
        view = self._consensus.view
        stores = (load_key_store(view, store_id) for store_id in all_stores(view))
        return [store for store in stores if store is not None and store.state is ConnectionState.CONNECTED]

    def _hsms(self) -> defaultdict[str, list[HsmStatistics]]:
        by_store = defaultdict(list)
        for hsm in self._sessions.statistics():
            by_store[hsm.store].append(hsm)
        return by_store

    async def _poll(self, store: KeyStoreRecord, hsms: Sequence[HsmStatistics], watched: _Watched) -> None:
        ready = [hsm.member for hsm in hsms if hsm.state is LinkState.READY]
        if not ready:
            outage = _outage(hsms)
            if trio.current_time() - watched.usable_at >= self._outage_after_s and outage is not store.outage:
                await self._propose(NoteKeyStoreOutage(store.store_id, store.attempt, outage))
            return
        watched.usable_at = trio.current_time()
        if store.outage is not None:
            await self._propose(NoteKeyStoreOutage(store.store_id, store.attempt, None))
            return
        watched.polls += 1
        await self._follow_members(store, ready[watched.polls % len(ready)])

    async def _follow_members(self, store: KeyStoreRecord, asked: NodeId) -> None:
        cluster = load_hsm_cluster(self._consensus.view, store.account, store.cluster_id)
        if cluster is None or not self._consensus.may_serve():
            return
        known = tuple(member.node for member in cluster.members)
        try:
            _, [response] = await self._sessions.ask_all(
                store.store_id,
                [ReadMembers(known, ca_id(cluster.trust_anchor))],
                request_ids=[NO_REQUEST],
                deadline=trio.current_time() + RESPONSE_S_MAX,
                avoided=[node for node in known if node != asked],
            )
        except NoHsmReady, NoHsmResponse, KmsError:
            return
        if not isinstance(response, Members):
            return
        if response.next_ca is None:
            members, removed = member_changes(cluster, response.records)
            if members or removed:
                await self._propose(UpdateHsmMembers(store.store_id, members, removed))
        elif succeeds(response.next_ca, cluster.trust_anchor):
            await self._propose(UpdateHsmMembers(store.store_id, (), (), cluster.trust_anchor, response.next_ca.ca))

    async def _propose(self, body: CommandBody) -> None:
        """Proposes a command. Gives up on a rejection or timeout, since the next poll retries."""
        with trio.move_on_after(PROPOSAL_S):
            try:
                refusal = (await self._consensus.propose(encode_command(body, self._caller))).error()
            except KmsError as error:
                refusal = error
            if refusal is not None:
                log.info("a custom key store can't be updated", command=type(body).__name__, reason=refusal.message)


def member_changes(
    cluster: HsmClusterRecord, records: Sequence[Fact]
) -> tuple[tuple[HsmRecord, ...], tuple[NodeId, ...]]:
    """Returns the members that joined or moved and those that were removed, according to officer-signed records."""
    known = {member.node: member for member in cluster.members}
    changes: dict[NodeId, tuple[Fact, MemberFact]] = {}
    try:
        keys = {OFFICER: public_key_of(cluster.trust_anchor)}
        for fact in records:
            if fact.kind is not FactKind.MEMBER or len(fact.content) > RECORD_BYTES_MAX:
                continue
            node, member = NodeId(fact.name.decode(errors="replace")), content_of(fact, MemberFact)
            if node in known:
                is_news = member.is_removed or fact.version > known[node].version
            else:
                is_news = not member.is_removed and node not in cluster.removed and len(known) < HSMS_MAX
            if is_news and node not in changes and len(changes) < VERIFIED_MAX:
                check_record(fact, cluster_id=cluster.cluster_id, key_of=keys.get)
                changes[node] = fact, member
    except (RecordRefused, CertificateRefused) as refusal:
        log.warning("an HSM has sent an invalid member record", cluster=cluster.cluster_id, reason=str(refusal))
        return (), ()
    living = [
        HsmRecord(node, member.az, member.address, member.identity_key, fact.version)
        for node, (fact, member) in changes.items()
        if not member.is_removed
    ]
    return tuple(living), tuple(node for node, (_, member) in changes.items() if member.is_removed)


def _outage(hsms: Sequence[HsmStatistics]) -> ConnectionErrorCode:
    refusals = [hsm.refusal for hsm in hsms if hsm.refusal is not None]
    if hsms and not refusals:
        return ConnectionErrorCode.NETWORK_ERRORS
    codes = (LOGIN_ERRORS[refusal] for refusal in refusals if refusal in LOGIN_ERRORS)
    return next(codes, ConnectionErrorCode.INSUFFICIENT_CLOUDHSM_HSMS)
