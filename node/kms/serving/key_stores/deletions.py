"""The leader's background task that deletes the HSM key material of deleted KMS keys.

`Table.HSM_DELETIONS` lists the pending deletions. The leader retries each until all of the store's HSMs have confirmed
it, including those that were down. Deletions wait while a store is disconnected. Once a store is deleted the region
can't reach its HSMs, so the remaining keys are left to the tenant's officer.
"""

from collections import defaultdict
from typing import Final

import structlog
import trio

from keycluster.cluster.schema.accounts.records import is_erased
from keycluster.cluster.schema.commands import encode_command, region_caller
from keycluster.cluster.schema.key_stores.records import ConnectionState, load_key_store, parse_hsm_deletion_row
from keycluster.cluster.schema.key_stores.stores import ForgetHsmKeys
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.hsm import DeleteKey, Spread
from keycluster.node.kms.serving.key_stores.sessions import KeyStoreSessions, NoHsmReady, NoHsmResponse
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import is_final

LOOK_EVERY_S: Final = 5.0
AGAIN_AFTER_S: Final = 60.0
"""Retry delay for a store of which some or all HSMs didn't respond."""
RECONNECT_AFTER_S: Final = 600.0
"""The same for an erased account's store that isn't connected."""
SCANNED: Final = 1_000
AT_ONCE: Final = 32
"""Maximum keys in one batch of deletions for a store."""
DELETED_S_MAX: Final = 10.0
PROPOSAL_S: Final = 10.0
NO_REQUEST: Final = bytes(16)
"""The request id that the HSMs log for work that no caller requested."""

log = structlog.get_logger(__name__)


class HsmDeletions:
    """The actor that deletes HSM keys. It runs on every node, acts only on the leader, and is safe to restart."""

    def __init__(self, *, node: NodeId, consensus: Consensus, sessions: KeyStoreSessions) -> None:
        self._node = node
        self._consensus = consensus
        self._sessions = sessions
        self._caller = region_caller(node)
        self._left_alone: dict[str, float] = {}
        """Earliest time of the next attempt, by store id."""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Processes pending deletions periodically until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Makes one pass over the pending deletions. Does nothing on a follower."""
        after: bytes | None = None
        while self._consensus.leader == self._node:
            rows = self._consensus.view.scan(Table.HSM_DELETIONS, after=after, limit=SCANNED)
            if rows and not await is_final(self._consensus):
                return
            names: defaultdict[str, list[bytes]] = defaultdict(list)
            for row, _ in rows:
                store_id, name = parse_hsm_deletion_row(row)
                names[store_id].append(name)
            async with trio.open_nursery() as nursery:  # Concurrently, because one store's HSMs may hang.
                for store_id, listed in names.items():
                    nursery.start_soon(self._delete_all, store_id, listed)
            if len(rows) < SCANNED:
                return
            after = rows[-1][0]

    async def _delete_all(self, store_id: str, names: list[bytes]) -> None:
        store = load_key_store(self._consensus.view, store_id)
        if self._left_alone.get(store_id, 0.0) > trio.current_time():
            return
        if store is not None and store.state is not ConnectionState.CONNECTED:
            if store.state is not ConnectionState.CONNECTING and is_erased(self._consensus.view, store.account):
                self._left_alone[store_id] = trio.current_time() + RECONNECT_AFTER_S
                await self._forget(store_id, [])  # `apply` then connects the store, which its account can't.
            return
        self._left_alone.pop(store_id, None)
        for start in range(0, len(names), AT_ONCE):
            asked = names[start : start + AT_ONCE]
            deleted = await self._delete(store_id, asked)
            if deleted is None or len(deleted) < len(asked):
                self._left_alone[store_id] = trio.current_time() + AGAIN_AFTER_S
            if deleted is None or (deleted and not await self._forget(store_id, deleted)):
                return

    async def _delete(self, store_id: str, names: list[bytes]) -> list[bytes] | None:
        """Returns the keys that all HSMs have deleted (all keys if the store is gone), or None if no HSM responded."""
        store = load_key_store(self._consensus.view, store_id)
        if store is None:
            return names
        if store.state is not ConnectionState.CONNECTED or not self._consensus.may_serve():
            return None
        deleted: set[bytes] = set()
        asked: list[NodeId] = []
        # An HSM that is cut off from its peers gets the deletion only if the region tells it.
        while (left := [name for name in names if name not in deleted]) and self._sessions.is_ready(store_id, asked):
            try:
                member, answers = await self._sessions.ask_all(
                    store_id,
                    [DeleteKey(name) for name in left],
                    request_ids=[NO_REQUEST] * len(left),
                    deadline=trio.current_time() + DELETED_S_MAX,
                    avoided=asked,
                )
            except (NoHsmReady, NoHsmResponse, KmsError) as reason:
                log.info("HSMs can't delete keys yet", store=store_id, reason=str(reason))
                break
            asked.append(member)
            deleted.update(name for name, answer in zip(left, answers, strict=True) if answer == Spread())
        return [name for name in names if name in deleted] if asked else None

    async def _forget(self, store_id: str, names: list[bytes]) -> bool:
        """Removes the keys from the pending deletions. Returns whether that was committed."""
        command = encode_command(ForgetHsmKeys(store_id, tuple(names)), self._caller)
        with trio.move_on_after(PROPOSAL_S):
            try:
                return (await self._consensus.propose(command)).error() is None
            except KmsError as refusal:
                log.info("can't record the deletion of HSM keys yet", reason=refusal.message)
        return False
