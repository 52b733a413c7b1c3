"""Writes the digests of all accounts, one at a time, on the leader.

A digest is due once a new period has begun since its first file was announced. An account without new files gets none.
Periods follow cluster time, which may stand still after the clocks were set back. So digests are also due when a period
has lasted too long by the monotonic clock.

`cluster/state_machine/audit/digests.py` describes the steps, and why another leader can resume after any of them.

CloudTrail keeps a digest's signature in the object's metadata, which `aws s3 sync` doesn't copy. So the signature is
also stored as an object next to the digest, in buckets as well as directories.
"""

from contextlib import suppress
from functools import partial
from math import inf
from typing import Final

import structlog
import trio

from keycluster.cluster.cluster_time import STANDSTILL_NS_MAX
from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Disk, Entropy, ObjectStore, ObjectStoreFailed, ObjectTaken
from keycluster.cluster.schema.audit.digests import (
    AuditChainRecord,
    AuditFileRecord,
    BeginDigest,
    DigestRecord,
    EndDigest,
    load_audit_chain,
    load_digest_key,
    parse_audit_file_row,
)
from keycluster.cluster.schema.commands import CommandBody
from keycluster.cluster.schema.records import Table, account_row, decode_record
from keycluster.cluster.schema.region.clock import applied_time, precise_time
from keycluster.cluster.schema.region.records import RegionRecord, load_region
from keycluster.cluster.state_machine.audit.digests import files_of
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, NodeId
from keycluster.cluster.wire.errors import KMSInternalException
from keycluster.node.common.object_stores.directory_store import METADATA_SUFFIX, encode_metadata
from keycluster.node.kms.audit.digests.content import FOLDERS, TrailPlace, digest_name, make_digest, signature_metadata
from keycluster.node.kms.audit.digests.signing_key import (
    DigestKey,
    new_digest_key,
    open_digest_key,
    public_key_name,
    to_pem,
)
from keycluster.node.kms.upkeep.consensus.interface import Consensus
from keycluster.node.kms.upkeep.consensus.proposing import carry_out, is_final

EVERY_S: Final = 3600
"""Default digest interval, the same as CloudTrail's."""
EVERY_S_MAX: Final = 3600
"""The longest period, whatever is configured. `audit verify` reports a file that has no digest after two hours, of
which its records may spend one in the spool."""
LOOK_EVERY_S: Final = 10.0
STORE_S: Final = 60.0
_LAST_ROW: Final = b"\xff" * 10
"""Appended to an account's prefix, this sorts after all of its file rows."""

log = structlog.get_logger(__name__)


class _RetryLater(Exception):
    """No digest can be written now. The next poll retries."""


class DigestWriter:
    """The actor that writes digests. It runs on every node, acts only on the leader, and is safe to restart."""

    def __init__(
        self,
        *,
        node: NodeId,
        consensus: Consensus,
        keyring: Keyring,
        entropy: Entropy,
        disk: Disk,
        store: ObjectStore,
        place: TrailPlace,
        every_s: int = EVERY_S,
    ) -> None:
        """`store` holds the trail, and `place` is its bucket name and prefix. Slow work runs in `disk`'s threads."""
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._disk = disk
        self._store = store
        self._place = place
        every_s = min(every_s, EVERY_S_MAX)
        self._every_ns = every_s * SECOND
        self._period: int | None = None
        self._period_limit_s = every_s + LOOK_EVERY_S  # The margin covers clock drift.
        self._overdue_at = inf
        """The monotonic time from which digests are due even if cluster time is still in `_period`."""
        self._key: DigestKey | None = None
        self._key_stored_in: int | None = None
        """The hour of cluster time in which this node last stored the public key."""
        self._turn = trio.Lock()
        self._key_turn = trio.Lock()
        self._heads_copied_to: bytes | None = None
        """Progress of `_copy_head_signatures`: the last account whose newest digest has its signature stored."""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Writes due digests periodically until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Writes all digests that are due. Does nothing on a follower."""
        account, is_overdue = self._next_account(None), self._is_period_overdue()
        try:
            while account is not None and self._leads():
                async with self._turn:
                    while self._is_due(account, is_overdue=is_overdue) and await self._make(account):
                        pass
                account = self._next_account(account)
            if is_overdue:
                self._overdue_at = trio.current_time() + self._period_limit_s
            await self._copy_head_signatures()
        except _RetryLater as reason:
            log.info("audit digests are postponed", reason=str(reason))

    async def sign_now(self, account: AccountId) -> bool:
        """Writes digests for the account's pending files even if they aren't due. Returns whether none remain."""
        try:
            async with self._turn:
                while self._leads() and self._oldest_waiting(account) is not None and await self._make(account):
                    pass
        except _RetryLater as reason:
            log.info("audit digests are postponed", reason=str(reason))
        return self._oldest_waiting(account) is None

    async def signing_key(self) -> DigestKey | None:
        """Returns the region's digest key, creating it if necessary, or None if it is unavailable.

        Works on any node.
        """
        try:
            return await self._open_key()
        except _RetryLater, KMSInternalException:
            return None

    def _leads(self) -> bool:
        return self._consensus.leader == self._node

    def _next_account(self, after: AccountId | None) -> AccountId | None:
        """Returns the next account with files that await a digest."""
        last = None if after is None else account_row(after) + _LAST_ROW
        waiting = self._consensus.view.scan(Table.AUDIT_FILES, after=last, limit=1)
        return parse_audit_file_row(waiting[0][0])[0] if waiting else None

    def _oldest_waiting(self, account: AccountId) -> AuditFileRecord | None:
        waiting = self._consensus.view.scan(Table.AUDIT_FILES, prefix=account_row(account), limit=1)
        return decode_record(waiting[0][1], AuditFileRecord) if waiting else None

    def _is_period_overdue(self) -> bool:
        """Whether cluster time has stayed in one period for longer than a period lasts."""
        now = self._consensus.cluster_time()
        if now is not None and now // self._every_ns != self._period:
            self._period, self._overdue_at = now // self._every_ns, trio.current_time() + self._period_limit_s
        return trio.current_time() >= self._overdue_at

    def _is_due(self, account: AccountId, *, is_overdue: bool) -> bool:
        now, file = self._consensus.cluster_time(), self._oldest_waiting(account)
        if now is None or file is None:
            return False
        is_begun = load_audit_chain(self._consensus.view, account).begun is not None
        is_set_back = file.announced > now + STANDSTILL_NS_MAX
        return file.announced // self._every_ns < now // self._every_ns or is_begun or is_overdue or is_set_back

    async def _make(self, account: AccountId) -> bool:
        """Writes one digest, or resumes one that was begun. Returns False if its name is taken."""
        key = await self._open_key()
        await self._store_key(key)
        await self._begin(account)
        view = self._consensus.view
        region, chain = load_region(view), load_audit_chain(view, account)
        begun = chain.begun
        if region is None or begun is None:
            raise _RetryLater("another node is the leader")
        files = [file for _, file in files_of(view, account, begun)]
        await self._await_final()
        digest = await self._disk.run(
            partial(make_digest, region.region, account, begun, files, previous=chain.newest, key=key)
        )
        try:
            await self._put_signature(digest.name, digest.signature)
            await self._put(digest.name, digest.content, digest.metadata)
        except ObjectTaken:
            log.warning("another file has the name of a digest", name=digest.name)
            await self._propose(self._beginning(account, instead_of=begun))
            return False
        await self._propose(EndDigest(account, begun.end, digest.sha256, digest.signature))
        return True

    async def _begin(self, account: AccountId) -> None:
        begun = load_audit_chain(self._consensus.view, account).begun
        if begun is None or (begun.bucket, begun.prefix) != (self._place.bucket, self._place.prefix):
            await self._propose(self._beginning(account, instead_of=begun))

    def _beginning(self, account: AccountId, *, instead_of: DigestRecord | None) -> BeginDigest:
        end = ClusterTime(0) if instead_of is None else instead_of.end
        return BeginDigest(account, self._place.bucket, self._place.prefix, end)

    async def _put(self, name: str, content: bytes, metadata: dict[str, str]) -> None:
        try:
            with trio.fail_after(STORE_S):
                await self._store.create(name, content, metadata=metadata)
        except (ObjectStoreFailed, trio.TooSlowError) as failure:
            raise _RetryLater(str(failure) or "the store isn't responding") from None

    async def _put_signature(self, name: str, signature: bytes) -> None:
        if self._place != FOLDERS:  # `DirectoryStore` writes this file itself.
            await self._put(name + METADATA_SUFFIX, encode_metadata(signature_metadata(signature)), {})

    async def _copy_head_signatures(self) -> None:
        """Stores a signature object next to each account's newest digest, once per process.

        Release 0.2.0 didn't write these, and an idle account gets no later digest that would carry the signature.
        """
        while self._place != FOLDERS and self._leads():
            rows = self._consensus.view.scan(Table.AUDIT_CHAINS, after=self._heads_copied_to, limit=1)
            if not rows:
                return
            row, newest = rows[0][0], decode_record(rows[0][1], AuditChainRecord).newest
            if newest is not None and TrailPlace(newest.bucket, newest.prefix) == self._place:
                name = digest_name(self._region().region, AccountId(row.decode()), newest)
                with suppress(ObjectTaken):  # `audit verify` reports the conflicting object.
                    await self._put_signature(name, newest.signature)
            self._heads_copied_to = row
            await trio.lowlevel.checkpoint()

    def _region(self) -> RegionRecord:
        region = load_region(self._consensus.view)
        if region is None:
            raise _RetryLater("this node has no state yet")
        return region

    async def _open_key(self) -> DigestKey:
        async with self._key_turn:
            if self._key is None:
                if load_digest_key(self._consensus.view) is None:
                    make = partial(new_digest_key, self._keyring, self._region().generation, self._entropy)
                    await self._propose(await self._disk.run(make))
                record = load_digest_key(self._consensus.view)
                if record is None:
                    raise _RetryLater("this node hasn't applied the new key yet")
                await self._await_final()
                self._key = await self._disk.run(partial(open_digest_key, self._keyring, record))
            return self._key

    async def _store_key(self, key: DigestKey) -> None:
        """Stores the public key, which must be in the store before any digest, and as long as any.

        A lifecycle rule expires it like any other object, so it is stored again every hour. Until then, or for ever if
        the region has stopped, a bucket has a copy for each day, which expires with that day's digests.
        """
        region, now = self._region().region, self._consensus.cluster_time() or applied_time(self._consensus.view)
        if (hour := now // (EVERY_S_MAX * SECOND)) == self._key_stored_in:
            return
        days = ("",) if self._place == FOLDERS else ("", precise_time(now).partition("T")[0])
        for name in (public_key_name(region, key.fingerprint, day=day) for day in days):
            try:
                await self._put(name, to_pem(key.public_key), {})
            except ObjectTaken:
                log.warning("another file has the name of the digests' public key", name=name)
        self._key_stored_in = hour

    async def _await_final(self) -> None:
        if not await is_final(self._consensus):
            raise _RetryLater("the latest writes aren't settled")

    async def _propose(self, body: CommandBody) -> None:
        if not await carry_out(self._consensus, self._node, body):
            raise _RetryLater("the region isn't accepting writes at the moment")
