"""Replicates multi-Region keys to a linked region.

It sends the keys that have changed, periodically compares all keys with that region, and after a restore fetches the
writes that this region has lost.
"""

from collections.abc import Iterable
from hmac import compare_digest
from itertools import chain, zip_longest
from typing import Final

import structlog
import trio

from keycluster.cluster.backoff import Backoff
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Entropy
from keycluster.cluster.schema.keys.records import load_key
from keycluster.cluster.schema.multi_region.comparisons import NoteComparison, is_compared
from keycluster.cluster.schema.multi_region.links import load_link
from keycluster.cluster.schema.multi_region.records import (
    is_restoring,
    load_update,
    queued_accounts,
    queued_keys,
    region_key_row,
    related_keys,
)
from keycluster.cluster.schema.records import Table
from keycluster.cluster.schema.region.clock import applied_time
from keycluster.cluster.state_machine.voiding import VOID
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex, NodeId
from keycluster.cluster.wire.errors import DependencyTimeoutException, KmsError, ValidationException, error_of
from keycluster.node.common.concurrency.pacing import pause_scan, scan_page
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out, is_final
from keycluster.node.kms.upkeep.consensus.table_watcher import TableWatcher
from keycluster.node.kms.upkeep.links.channel import LinkChannel, printable
from keycluster.node.kms.upkeep.links.keys import OpenLink
from keycluster.node.kms.upkeep.multi_region import messages
from keycluster.node.kms.upkeep.multi_region.comparison import page_after
from keycluster.node.kms.upkeep.multi_region.messages import (
    KEYS_MAX,
    Differences,
    Exchange,
    KeyList,
    KeyMessage,
    ListKeys,
)
from keycluster.node.kms.upkeep.multi_region.receiver import KeyReceiver

IDLE_S: Final = 60.0
RETRY_S: Final = 2.0
"""The pause for an account whose keys all failed in an exchange. Other accounts continue."""
COMPARE_EVERY_S: Final = 900.0
COMPARE_RETRY_S: Final = 10.0
QUEUE_S_MAX: Final = 30.0
COMPARE_PAUSE_S: Final = 0.02
"""The shortest pause between two pages of a comparison of all keys with a linked region."""


log = structlog.get_logger(__name__)


class KeyReplicator:
    """Sends multi-Region keys' state to linked regions.

    Its queue of keys to send is in the Raft-replicated state, so cancelling it at any time loses no update.
    """

    def __init__(self, *, node: NodeId, consensus: Consensus, keyring: Keyring, entropy: Entropy) -> None:
        self._node = node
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
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_comparing, channel)
            await self._send_queued(channel)

    async def _keep_comparing(self, channel: LinkChannel) -> None:
        """Periodically compares all multi-Region keys with their copies in the linked region (anti-entropy)."""
        backoff = Backoff(first_s=COMPARE_RETRY_S, longest_s=COMPARE_EVERY_S)
        # Compare before the first wait. This task restarts whenever the link changes, for example after the other
        # region was restored, and the copies may then differ.
        while True:
            while not await self._compare(channel):  # noqa: ASYNC110  # A retry, not a poll.
                await trio.sleep(backoff.take())
            backoff.reset()
            with trio.move_on_after(COMPARE_EVERY_S):
                await self._note_comparison(channel.region)
                await trio.sleep_forever()

    async def _note_comparison(self, region: str) -> None:
        """Records in the Raft log that this leader has compared all multi-Region keys with their copies in `region`.

        The leader first waits for `region` to acknowledge the key updates that are already queued for it. After
        `QUEUE_S_MAX` seconds it goes ahead anyway, so that one key that fails to replicate can't hold it up.
        """
        view = self._consensus.view
        if is_compared(view, region, view.applied_term):
            return
        compared_at = applied_time(view)
        with trio.move_on_after(QUEUE_S_MAX):
            while (oldest := self.oldest_unacknowledged(region)) is not None and oldest <= compared_at:  # noqa: ASYNC110
                await trio.sleep(COMPARE_PAUSE_S)
        while not is_compared(view, region, view.applied_term):
            if not await carry_out(self._consensus, self._node, NoteComparison(region, view.applied_term)):
                await trio.sleep(RETRY_S)

    async def _compare(self, channel: LinkChannel) -> bool:
        """Compares all multi-Region keys with their copies in the linked region, and synchronises the keys that differ.

        Keys that are already queued for replication are left to the queue. Returns whether both the comparison and the
        synchronisation succeeded.
        """
        view, link, after, errors = self._consensus.view, channel.link, "", list[KmsError]()
        while True:
            with scan_page():
                page, found = page_after(view, link.record, link.peer, after), Differences(())
            if page.request.keys:
                found = await self._call(channel, page.request, Differences)
            keys = [key for key in page.to_exchange(found) if load_update(view, link.region, key[1]) is None]
            while keys:
                results = await self._exchange(channel, keys)
                errors += (error for _, error in results if error is not None)
                keys = keys[len(results) :]
            if not (after := page.next):
                if errors and all(map(_is_void, errors)):  # A bug that meets one key mustn't keep clients away.
                    await self._note_comparison(link.region)
                return not errors
            await pause_scan(COMPARE_PAUSE_S)

    async def _send_queued(self, channel: LinkChannel) -> None:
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
        """Returns the next batch of multi-Region keys whose queued updates are to be sent to the linked region.

        Accounts are served round-robin, starting with the one that follows the account `after`, and skipping those in
        `paused`. Within an account, the key that has waited longest comes first.
        """
        view, region, link = self._consensus.view, channel.region, channel.link
        waiting = [
            account
            for account, _ in queued_accounts(view, region)
            if account not in paused and link.record.carries(account)
        ]
        turns = sorted(waiting, key=lambda account: (account <= after, account))
        accounts = [account for account in turns if not is_restoring(view, account)][:KEYS_MAX]
        share = KEYS_MAX // max(len(accounts), 1)
        queues = [
            [(account, key_id) for key_id in queued_keys(view, region, account, limit=share)] for account in accounts
        ]
        return list(filter(None, chain.from_iterable(zip_longest(*queues))))

    async def _exchange(
        self, channel: LinkChannel, keys: list[tuple[AccountId, KeyId]], *, knows_lineage: bool = False
    ) -> list[tuple[KeyMessage, KmsError | None]]:
        """Sends the state of multi-Region keys to the linked region, and merges that region's responses locally.

        Only as many of `keys` are sent as fit into one request, and the linked region may respond for only the first
        few. Returns pairs of a key's response and its error. The error is None if the response was merged.
        """
        view, region, link = self._consensus.view, channel.region, channel.link
        requests = messages.batch(
            messages.request_for(view, region, link.peer, *key, knows_lineage=knows_lineage) for key in keys
        ).keys
        # Read before the call, so that an update that is queued during it isn't taken as delivered.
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
        errors = await self._receiver.merge(link, merged, indexes)
        refused = [
            (one, one.refusal) for one in responses.keys if one.refusal is not None and one.key_id not in offered
        ]
        refusals = [(one, error_of(printable(why.code), printable(why.message))) for one, why in refused]
        return [*zip(merged, errors, strict=True), *refusals]

    async def _call[T](self, channel: LinkChannel, request: messages.Message, expected: type[T]) -> T:
        if not await is_final(self._consensus):
            raise DependencyTimeoutException("This region's latest writes aren't settled.")
        response = messages.decode(await channel.call(messages.encode(request)))
        if not isinstance(response, expected):
            raise ValidationException(f"Region {channel.region} has sent the wrong type of response.")
        return response

    async def catch_up(self, channel: LinkChannel) -> None:
        """Fetches the linked region's state of the multi-Region keys in both regions, for example after a restore.

        A key is included if either region lists the other as having a copy. Each fetched key is also queued for
        sending, so the linked region learns this region's state too.
        """
        region, after = channel.region, ""
        while page := related_keys(self._consensus.view, region, after=after, limit=KEYS_MAX):
            await self._fetch(channel, page)
            after = page[-1]
        after = ""
        while True:
            listed = await self._call(channel, ListKeys(after), KeyList)
            forgotten = [key_id for key_id, lineage in listed.keys if self._is_forgotten(region, key_id, lineage)]
            await self._fetch(channel, forgotten, knows_lineage=True)
            if listed.next <= after:
                return
            after = listed.next

    def _is_forgotten(self, region: str, key_id: KeyId, lineage: bytes) -> bool:
        """Whether `region` has a replica of one of this region's multi-Region keys, without this region knowing of it.

        That happens if this region was restored from a backup taken before the replica was created. As proof, `region`
        must present the key's `lineage`, a random id that only the key's regions know. Otherwise any linked region
        could claim to have a replica, and would be sent the key's state.
        """
        view = self._consensus.view
        key = load_key(view, key_id)
        if key is None or key.multi_region is None or not compare_digest(key.multi_region.lineage, lineage):
            return False
        return view.get(Table.RELATED_KEYS, region_key_row(region, key_id)) is None

    async def _fetch(self, channel: LinkChannel, key_ids: list[KeyId], *, knows_lineage: bool = False) -> None:
        """Synchronises these keys with the linked region, repeating until all of their material has been fetched.

        Keys that don't exist in this region are skipped.
        """
        view, link = self._consensus.view, channel.link
        records = (load_key(view, key_id) for key_id in key_ids)
        keys = [
            (key.account, key.key_id)
            for key in records
            if key and key.multi_region and link.record.carries(key.account)
        ]
        while keys:
            before = {key: self._listed_ids(link, *key) for key in keys[:KEYS_MAX]}
            for response, error in await self._exchange(channel, keys, knows_lineage=knows_lineage):
                # A void report would be void again. The comparisons retry that key once the link is active.
                if error is not None and not _is_void(error):
                    raise error
                key = response.account, response.key_id
                known = self._listed_ids(link, *key)
                if known == before[key] or known.issuperset(response.material_ids):
                    keys.remove(key)

    def _listed_ids(self, link: OpenLink, account: AccountId, key_id: KeyId) -> set[bytes]:
        """Returns the ids of the versions of a multi-Region key's material that this region doesn't need to fetch.

        Each request to the other region lists these ids, so that only missing versions are sent back. The caller
        compares the ids before and after a request, to stop fetching once nothing new arrives.
        """
        return set(messages.request_for(self._consensus.view, link.region, link.peer, account, key_id).material_ids)


def _is_void(error: KmsError) -> bool:
    return error.message == VOID.error_message
