"""Sends the queued multi-Region keys over a link, and fetches the writes that a restored region has missed."""

from collections.abc import Iterable
from hmac import compare_digest
from itertools import chain, zip_longest
from typing import Final, TypeVar

import structlog
import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.multi_region.links import load_link
from keycluster.cluster.schema.multi_region.records import (
    is_restoring,
    load_update,
    material_ids,
    queued_accounts,
    queued_keys,
    region_key_row,
    related_keys,
)
from keycluster.cluster.schema.records import Table
from keycluster.cluster.state_machine.voiding import VOID
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex, NodeId
from keycluster.cluster.wire.errors import DependencyTimeoutException, KmsError, ValidationException, error_of
from keycluster.node.consensus.interface import Consensus
from keycluster.node.consensus.proposing import is_final
from keycluster.node.consensus.table_watcher import TableWatcher
from keycluster.node.links.channel import LinkChannel, printable
from keycluster.node.multi_region import messages
from keycluster.node.multi_region.messages import KEYS_MAX, Exchange, KeyList, KeyMessage, ListKeys
from keycluster.node.multi_region.receiver import KeyReceiver

IDLE_S: Final = 60.0
RETRY_S: Final = 2.0
"""The pause for an account whose keys all failed in an exchange. Other accounts continue."""

T = TypeVar("T")

log = structlog.get_logger(__name__)


class KeyReplicator:
    """The links' `Replicator`. It derives all of its work from rows, so it can be cancelled at any time."""

    def __init__(self, *, node: NodeId, consensus: Consensus, keyring: Keyring, entropy: Entropy) -> None:
        self._consensus = consensus
        self._receiver = KeyReceiver(node=node, consensus=consensus, keyring=keyring, entropy=entropy)
        self._watchers: dict[str, TableWatcher] = {}  # By region. A subscription can't be cancelled.

    def oldest_unacknowledged(self, region: str) -> ClusterTime | None:
        view = self._consensus.view
        link = load_link(view, region)
        return min(
            (since for account, since in queued_accounts(view, region) if link and link.allows(account)), default=None
        )

    async def replicate(self, channel: LinkChannel) -> None:
        watcher, last = self._watcher(channel.region), AccountId("")
        paused: dict[AccountId, float] = {}
        while True:
            paused = {account: until for account, until in paused.items() if until > trio.current_time()}
            keys = self._next_keys(channel, paused, after=last)
            if not keys:
                await watcher.wait(RETRY_S if paused else IDLE_S)
                continue
            results = await self._exchange(channel, keys)
            last = results[-1][0].account
            succeeded = {response.account for response, error in results if error is None}
            for response, error in results:
                if error is not None and response.account not in (*succeeded, *paused):
                    log.warning(
                        "key replication deferred", region=channel.region, key=response.key_id, reason=error.message
                    )
                    paused[response.account] = trio.current_time() + RETRY_S

    def _watcher(self, region: str) -> TableWatcher:
        if region not in self._watchers:
            self._watchers[region] = TableWatcher(Table.KEY_UPDATES, Table.LINKS)
            self._consensus.subscribe(self._watchers[region])
        return self._watchers[region]

    def _next_keys(
        self, channel: LinkChannel, paused: Iterable[AccountId], *, after: AccountId
    ) -> list[tuple[AccountId, KeyId]]:
        """Returns the oldest keys of the accounts in turn, beginning with the account behind `after`."""
        view, region, link = self._consensus.view, channel.region, channel.link
        waiting = [
            account
            for account, _ in queued_accounts(view, region)
            if account not in paused and link.record.allows(account) and account in link.peer.accounts
        ]
        turns = sorted(waiting, key=lambda account: (account <= after, account))
        accounts = [account for account in turns if not is_restoring(view, account)][:KEYS_MAX]
        share = KEYS_MAX // max(len(accounts), 1)
        queues = [
            [(account, key_id) for key_id in queued_keys(view, region, account, limit=share)] for account in accounts
        ]
        return list(filter(None, chain.from_iterable(zip_longest(*queues))))

    async def _exchange(
        self, channel: LinkChannel, keys: list[tuple[AccountId, KeyId]]
    ) -> list[tuple[KeyMessage, KmsError | None]]:
        """Exchanges the first one or more of the keys. Returns each response, with its error if it wasn't merged."""
        view, region = self._consensus.view, channel.region
        requests = messages.batch(messages.request_for(view, region, *key) for key in keys).keys
        queued = {one.key_id: load_update(view, region, one.key_id) for one in requests}
        responses = await self._call(channel, Exchange(requests), Exchange)
        named = [(one.account, one.key_id) for one in responses.keys]
        if not named or named != keys[: len(requests)][: len(named)]:
            raise ValidationException(f"Region {region} has responded about other keys than those requested.")
        # A refused offer is final, unless it met a bug. Any other refused request stays in the queue.
        offered = {one.key_id for one in requests if one.report is not None and one.report.offer is not None}
        offered -= {one.key_id for one in responses.keys if one.refusal and one.refusal.code == VOID.error_code}
        merged = [one for one in responses.keys if one.refusal is None or one.key_id in offered]
        indexes = [update.index if (update := queued[one.key_id]) else LogIndex(0) for one in merged]
        errors = await self._receiver.merge(channel.link, merged, indexes)
        refused = [
            (one, one.refusal) for one in responses.keys if one.refusal is not None and one.key_id not in offered
        ]
        refusals = [(one, error_of(printable(why.code), printable(why.message))) for one, why in refused]
        return [*zip(merged, errors, strict=True), *refusals]

    async def _call(self, channel: LinkChannel, request: messages.Message, expected: type[T]) -> T:
        if not await is_final(self._consensus):
            raise DependencyTimeoutException("This region's latest writes aren't settled.")
        response = messages.decode(await channel.call(messages.encode(request)))
        if not isinstance(response, expected):
            raise ValidationException(f"Region {channel.region} has sent the wrong type of response.")
        return response

    async def catch_up(self, channel: LinkChannel) -> None:
        """Fetches every key that either side lists as related. Merging queues it, so the other side hears of it too."""
        region, after = channel.region, ""
        while page := related_keys(self._consensus.view, region, after=after, limit=KEYS_MAX):
            await self._fetch(channel, page)
            after = page[-1]
        after = ""
        while True:
            listed = await self._call(channel, ListKeys(after), KeyList)
            forgotten = [key_id for key_id, lineage in listed.keys if self._is_forgotten(region, key_id, lineage)]
            await self._fetch(channel, forgotten)
            if listed.next <= after:
                return
            after = listed.next

    def _is_forgotten(self, region: str, key_id: KeyId, lineage: bytes) -> bool:
        """Whether the key doesn't list `region`, although that region has been offered a replica of it.

        A request reveals the lineage, which admits a region while its link is syncing. So it must know it already.
        """
        view = self._consensus.view
        key = load_key(view, key_id)
        if key is None or key.multi_region is None or not compare_digest(key.multi_region.lineage, lineage):
            return False
        return view.get(Table.RELATED_KEYS, region_key_row(region, key_id)) is None

    async def _fetch(self, channel: LinkChannel, key_ids: list[KeyId]) -> None:
        """Exchanges those of the keys that this region has, until it has all of the other region's material."""
        view, link = self._consensus.view, channel.link
        records = (load_key(view, key_id) for key_id in key_ids)
        keys = [
            (key.account, key.key_id)
            for key in records
            if key and key.multi_region and link.record.allows(key.account) and key.account in link.peer.accounts
        ]
        while keys:
            results = await self._exchange(channel, keys)
            for _, error in results:
                if error is not None:
                    raise error
            done = {response.key_id for response, _ in results if not self._has_more(response)}
            keys = [key for key in keys if key[1] not in done]

    def _has_more(self, response: KeyMessage) -> bool:
        """Whether the response's materials were accepted, and the other region has further ones."""
        key = load_key(self._consensus.view, response.key_id)
        known = set(() if key is None else material_ids(key))
        has_progressed = any(one.id in known for one in response.materials)
        return has_progressed and not known.issuperset(response.material_ids)
