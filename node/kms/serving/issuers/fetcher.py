"""Fetches issuers' keys on the leader, on a schedule and on request, and replicates each result.

The schedule is in the replicated state, so a new leader continues it. A failed fetch leaves the keys as they are.
"""

from typing import Final

import structlog
import trio

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import TokenInvalid, open_secret
from keycluster.cluster.environment import DialHttps
from keycluster.cluster.schema.commands import CommandBody, encode_command, region_caller
from keycluster.cluster.schema.iam.issuers import (
    FETCH_ERROR_CHARACTERS_MAX,
    DiscoveryRecord,
    FetchRecord,
    IssuerKey,
    NoteIssuerFetch,
    UpdateIssuerKeys,
    fetches,
    load_discovery,
    load_fetch,
    load_issuer,
)
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.records import load_region
from keycluster.cluster.types import SECOND, ClusterTime, NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.node.kms.serving.issuers.discovery import discover_keys
from keycluster.node.kms.serving.issuers.https import FetchFailed
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher

REFRESH_EVERY_S: Final = 300
"""The time for which a key that its issuer has revoked may still be accepted."""
RETRY_EVERY_S: Final = 30
PAUSE_S: Final = 5.0
"""The minimum time between two fetches of one issuer. Anybody can request a fetch, by sending a forged token."""
FETCHES_MAX: Final = 32
"""The limit on issuers that are being fetched or in their pause. It bounds the region's rate at six fetches a second,
which is twice what the schedule needs for the most issuers that a region may have."""
CHECK_EVERY_S: Final = 2.0
PROPOSAL_S: Final = 10.0

log = structlog.get_logger(__name__)


class IssuerKeyFetcher:
    """The actor that fetches issuers' keys. It runs on every node, acts only on the leader, and is safe to restart."""

    def __init__(self, *, node: NodeId, consensus: Consensus, keyring: Keyring, dial: DialHttps) -> None:
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._dial = dial
        self._busy: set[str] = set()
        self._watcher = TableWatcher(Table.ISSUER_FETCHES)
        consensus.subscribe(self._watcher)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._busy.clear()
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                await self._watcher.wait(CHECK_EVERY_S)
                for url in self._due()[: FETCHES_MAX - len(self._busy)]:
                    self._busy.add(url)
                    nursery.start_soon(self._refresh_and_pause, url)

    def _due(self) -> list[str]:
        """Returns the issuers to fetch now, longest waiting first."""
        consensus = self._consensus
        if consensus.leader != self._node or len(self._busy) >= FETCHES_MAX:
            return []
        region, now = load_region(consensus.view), consensus.cluster_time()
        # Until a restore is confirmed, the settings may name a host that an operator has removed since the backup.
        if region is None or region.held_before or now is None:
            return []
        due = [(fetch.attempted, url) for url, fetch in fetches(consensus.view) if _is_due(fetch, now)]
        return [url for _, url in sorted(due) if url not in self._busy]

    async def _refresh_and_pause(self, url: str) -> None:
        body = await self._fetch(url)
        if body is not None:
            await self._propose(body)
        await trio.sleep(PAUSE_S)
        self._busy.remove(url)
        self._watcher.ring()

    async def _fetch(self, url: str) -> CommandBody | None:
        """Fetches the keys and returns the command that stores the result, or None if discovery was switched off."""
        view = self._consensus.view
        issuer, discovery, before = load_issuer(view, url), load_discovery(view, url), load_fetch(view, url)
        if issuer is None or discovery is None or before is None:
            return None
        try:
            keys = await self._keys(url, discovery)
        except FetchFailed as failure:
            error = str(failure)[:FETCH_ERROR_CHARACTERS_MAX]
            if not before.error:
                log.warning("an issuer's keys can't be fetched", issuer=url, reason=error)
            return NoteIssuerFetch(url, before.revision, error)
        if set(keys) == set(issuer.keys):
            return NoteIssuerFetch(url, before.revision, "")
        log.info("an issuer's keys have changed", issuer=url, keys=len(keys))
        return UpdateIssuerKeys(url, before.revision, keys)

    async def _keys(self, url: str, discovery: DiscoveryRecord) -> tuple[IssuerKey, ...]:
        sealed = discovery.bearer_token_sealed
        try:
            token = sealed and open_secret(self._keyring, Purpose.ISSUER_TOKEN, sealed, owner=url.encode())
        except GenerationUnknown, TokenInvalid:
            raise FetchFailed("the leader can't decrypt the issuer's bearer token") from None
        return (await discover_keys(url, discovery, bearer_token=token.decode(), dial=self._dial)).keys

    async def _propose(self, body: CommandBody) -> None:
        """Proposes a result. If that fails, the issuer is still due after its pause."""
        with trio.move_on_after(PROPOSAL_S):
            try:
                refusal = (await self._consensus.propose(encode_command(body, region_caller(self._node)))).error()
            except KmsError as error:
                refusal = error
            if refusal is not None:
                log.info("the result of fetching an issuer's keys was not stored", reason=refusal.message)


def _is_due(fetch: FetchRecord, now: ClusterTime) -> bool:
    # The last attempt is in the future if cluster time was set back.
    return (
        fetch.is_requested or abs(now - fetch.attempted) >= (RETRY_EVERY_S if fetch.error else REFRESH_EVERY_S) * SECOND
    )
