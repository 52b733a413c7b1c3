"""The leader's check of the key material in custom key stores: whether the HSMs have it, and have backed it up.

The results are only reported. A key that the HSMs lack is never deleted, because a later backup may have it.
"""

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched
from typing import Final

import structlog
import trio

from keycluster.cluster.schema.key_stores.records import hsm_key_name, key_store_row
from keycluster.cluster.schema.keys.records import KeyState, load_key
from keycluster.cluster.schema.records import Table
from keycluster.cluster.types import KeyId, NodeId
from keycluster.cluster.wire.admin import KeyStoreProtection
from keycluster.cluster.wire.errors import KmsError
from keycluster.cluster.wire.hsm import LISTED_MAX, HsmMessage, HsmRefusal, HsmRequest, Keys, ListKeys
from keycluster.cluster.wire.hsm_device_keys import DEVICE_KEY_TROUBLE
from keycluster.cluster.wire.hsm_officer import Health, ReadHealth
from keycluster.node.common.concurrency.pacing import pause_scan, scan_page
from keycluster.node.kms.serving.key_stores.connected_stores import all_stores
from keycluster.node.kms.serving.key_stores.deletions import NO_REQUEST
from keycluster.node.kms.serving.key_stores.member_link import LinkState
from keycluster.node.kms.serving.key_stores.sessions import HsmStatistics, KeyStoreSessions, NoHsmReady, NoHsmResponse
from keycluster.node.kms.upkeep.consensus.interface import Consensus

POLL_EVERY_S: Final = 5.0
COMPARE_EVERY_S: Final = 600.0
"""The keys are also compared whenever the usable HSMs change, as they do after a restore."""
RESPONSE_S_MAX: Final = 5.0
STORE_S_MAX: Final = 30.0
"""The time by which one tenant's HSMs can delay the results of the others."""
PAGES_MAX: Final = 1_000
NAMED_MAX: Final = 20

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Comparison:
    members: Sequence[NodeId] = ()
    time: float = -math.inf
    missing: Sequence[KeyId] | None = None


class KeyStoreInventory:
    """The actor that asks each store's HSMs. It runs on every node, acts only on the leader, and is safe to restart."""

    def __init__(self, *, node: NodeId, consensus: Consensus, sessions: KeyStoreSessions) -> None:
        self._node = node
        self._consensus = consensus
        self._sessions = sessions
        self._results: dict[str, KeyStoreProtection] = {}
        self._comparisons: dict[str, _Comparison] = {}
        self._without_device: set[str] = set()

    def device_warning(self) -> str:
        """Returns a warning that names the stores in which no usable HSM is left because of its device, or ""."""
        stores = sorted(self._without_device)
        if not stores:
            return ""
        named = ", ".join(stores[:NAMED_MAX]) + (f" and {len(stores) - NAMED_MAX} more" if stores[NAMED_MAX:] else "")
        return f"no HSM of custom key store {named} can use its device, so the keys that need it can't be used"

    def status(self) -> tuple[KeyStoreProtection, ...]:
        """Returns an entry for each store that has keys."""
        return tuple(self._results.get(each) or KeyStoreProtection(custom_key_store_id=each) for each in self._stores())

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._results = {}
        task_status.started()
        while True:
            await trio.sleep(POLL_EVERY_S)
            await self.poll()

    async def poll(self) -> None:
        hsms: dict[str, list[HsmStatistics]] = {}
        if self._consensus.leader == self._node:
            hsms = {store: [] for store in self._stores()}
        for hsm in self._sessions.statistics():
            hsms.get(hsm.store, []).append(hsm)
        self._comparisons = {store: self._comparisons.get(store, _Comparison()) for store in hsms}
        self._without_device.intersection_update(hsms)
        results = {}

        async def check(store: str) -> None:
            with trio.move_on_after(STORE_S_MAX):
                results[store] = await self._check(store, hsms[store])

        async with trio.open_nursery() as nursery:
            for store in hsms:
                nursery.start_soon(check, store)
        self._results = results

    def _stores(self) -> list[str]:
        view = self._consensus.view
        return [each for each in all_stores(view) if view.scan(Table.STORE_KEYS, prefix=key_store_row(each), limit=1)]

    async def _check(self, store: str, hsms: Sequence[HsmStatistics]) -> KeyStoreProtection:
        members = {hsm.member for hsm in hsms}
        ready = [hsm.member for hsm in hsms if hsm.state is LinkState.READY]
        responses = {member: await self._ask(store, ReadHealth(), members - {member}) for member in ready}
        healthy = {node: each for node, each in responses.items() if isinstance(each, Health) and not each.trouble}
        troubles = {each.trouble for each in responses.values() if isinstance(each, Health)}
        self._without_device.discard(store)
        if DEVICE_KEY_TROUBLE in troubles and not healthy:
            self._without_device.add(store)
        counts = [each.keys_without_backup for each in healthy.values() if each.keys_without_backup is not None]
        # An HSM that hasn't told may have keys that the others lack.
        is_known = any(counts) or 0 < len(counts) == len(members)
        missing = await self._missing(store, sorted(healthy), members)
        return KeyStoreProtection(
            custom_key_store_id=store,
            keys_without_backup=max(counts) if is_known else None,
            has_automatic_backups=bool(healthy) and all(each.has_automatic_backups for each in healthy.values()),
            keys_missing=None if missing is None else len(missing),
            missing_key_ids=tuple((missing or ())[:NAMED_MAX]),
        )

    async def _missing(self, store: str, asked: Sequence[NodeId], members: set[NodeId]) -> list[KeyId] | None:
        last, now = self._comparisons[store], trio.current_time()
        is_due = last.members != asked or now - last.time >= COMPARE_EVERY_S
        if is_due:
            self._comparisons[store] = _Comparison(asked, now)  # A comparison that times out waits its turn too.
            last = self._comparisons[store] = _Comparison(asked, now, await self._compare(store, asked, members))
        if last.missing is None:
            return None
        missing = []
        for batch in batched(last.missing, NAMED_MAX):
            with scan_page():
                page = list(filter(self._is_needed, batch))
            if page and is_due:
                log.warning("the HSMs lack the material of KMS keys", store=store, keys=" ".join(page))
            missing += page
            await pause_scan()
        return missing

    def _is_needed(self, key_id: KeyId) -> bool:
        key = load_key(self._consensus.view, key_id)
        return key is not None and key.state is not KeyState.PENDING_DELETION

    async def _compare(self, store: str, asked: Sequence[NodeId], members: set[NodeId]) -> list[KeyId] | None:
        """Returns the keys that none of the asked HSMs has, or None if that is unknown."""
        if not asked:
            return None
        wanted = await self._keys_of(store)  # First, because a key is in the HSMs before it is in the region.
        for member in asked:
            after = b""
            for _ in range(PAGES_MAX):
                page = await self._ask(store, ListKeys(after), members - {member})
                if not isinstance(page, Keys):
                    return None
                for name in page.keys:
                    wanted.pop(name, None)
                if not wanted:
                    return []
                if len(page.keys) < LISTED_MAX:
                    break
                after = page.keys[-1]
            else:
                return None
        return list(wanted.values())

    async def _keys_of(self, store: str) -> dict[bytes, KeyId]:
        prefix, after, keys = key_store_row(store), None, dict[bytes, KeyId]()
        while rows := self._consensus.view.scan(Table.STORE_KEYS, prefix=prefix, after=after, limit=LISTED_MAX):
            with scan_page():
                ids = (KeyId(row[len(prefix) :].decode()) for row, _ in rows)
                keys.update((hsm_key_name(key_id), key_id) for key_id in ids)
            after = rows[-1][0]
            await pause_scan()
        return keys

    async def _ask(
        self, store: str, request: HsmRequest, avoided: Collection[NodeId]
    ) -> HsmMessage | HsmRefusal | None:
        deadline = trio.current_time() + RESPONSE_S_MAX
        with suppress(NoHsmReady, NoHsmResponse, KmsError):
            if self._consensus.may_serve():  # Otherwise the store may have been disconnected.
                _, [response] = await self._sessions.ask_all(
                    store, [request], request_ids=[NO_REQUEST], deadline=deadline, avoided=avoided
                )
                return response
        return None
