"""Makes the digests of all accounts, one after the other, at the node that leads.

A digest is due when a new period has begun since the first of its files was announced. An account without new files
gets none. `cluster/state_machine/apply_audit.py` has the steps, and why another node can go on after each of them.
"""

from functools import partial
from typing import Final

import structlog
import trio

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.environment import Disk, Entropy, ObjectStore, ObjectStoreFailed, ObjectTaken
from keycluster.cluster.schema.commands import BeginDigest, CommandBody, EndDigest
from keycluster.cluster.schema.records import (
    AuditFileRecord,
    DigestRecord,
    Table,
    account_row,
    decode_record,
    load_audit_chain,
    load_digest_key,
    load_region,
    parse_audit_file_row,
)
from keycluster.cluster.state_machine.apply_audit import files_of
from keycluster.cluster.types import SECOND, AccountId, ClusterTime, NodeId
from keycluster.node.audit.digests.content import TrailPlace, make_digest
from keycluster.node.audit.digests.signing_key import (
    DigestKey,
    new_digest_key,
    open_digest_key,
    public_key_name,
    to_pem,
)
from keycluster.node.consensus.interface import Consensus
from keycluster.node.consensus.proposing import carry_out

EVERY_S: Final = 3600
"""As CloudTrail."""
LOOK_EVERY_S: Final = 10.0
STORE_S: Final = 60.0
_LAST_ROW: Final = b"\xff" * 10
"""Behind an account, it comes after all rows of its files."""

log = structlog.get_logger(__name__)


class _Later(Exception):
    """No digest can be made now. The next look tries again."""


class DigestMaker:
    """Runs at every node, acts at the leader. It keeps no state but the open key, so restarting it loses nothing."""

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
        """`store` is what `place` names. `disk` does the work that takes long."""
        self._node = node
        self._consensus = consensus
        self._keyring = keyring
        self._entropy = entropy
        self._disk = disk
        self._store = store
        self._place = place
        self._every_ns = every_s * SECOND
        self._key: DigestKey | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Makes what is due, until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LOOK_EVERY_S)
            await self.look()

    async def look(self) -> None:
        """Makes all digests that are due. Does nothing on a follower."""
        account = self._next_account(None)
        try:
            while account is not None and self._leads():
                while self._is_due(account) and await self._make(account):
                    pass
                await trio.lowlevel.checkpoint()
                account = self._next_account(account)
        except _Later as reason:
            log.info("digests of the audit trail have to wait", reason=str(reason))

    def _leads(self) -> bool:
        return self._consensus.leader == self._node

    def _next_account(self, after: AccountId | None) -> AccountId | None:
        """The next one with files that wait for a digest."""
        last = None if after is None else account_row(after) + _LAST_ROW
        waiting = self._consensus.view.scan(Table.AUDIT_FILES, after=last, limit=1)
        return parse_audit_file_row(waiting[0][0])[0] if waiting else None

    def _is_due(self, account: AccountId) -> bool:
        view, now = self._consensus.view, self._consensus.cluster_time()
        waiting = view.scan(Table.AUDIT_FILES, prefix=account_row(account), limit=1)
        if now is None or not waiting:
            return False
        announced = decode_record(waiting[0][1], AuditFileRecord).announced
        return announced // self._every_ns < now // self._every_ns or load_audit_chain(view, account).begun is not None

    async def _make(self, account: AccountId) -> bool:
        """Makes one digest, or goes on with the one that was begun. Returns False if its name is taken."""
        key = await self._open_key()
        await self._begin(account)
        view = self._consensus.view
        region, chain = load_region(view), load_audit_chain(view, account)
        begun = chain.begun
        if region is None or begun is None:
            raise _Later("another node leads")
        files = [file for _, file in files_of(view, account, begun)]
        digest = await self._disk.run(
            partial(make_digest, region.region, account, begun, files, previous=chain.newest, key=key)
        )
        try:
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
            raise _Later(str(failure) or "the store doesn't answer") from None

    async def _open_key(self) -> DigestKey:
        """The region's key, which is made if there is none. Its public half is in the store before any signature."""
        if self._key is not None:
            return self._key
        region = load_region(self._consensus.view)
        if region is None:
            raise _Later("there is no region yet")
        if load_digest_key(self._consensus.view) is None:
            make = partial(new_digest_key, self._keyring, region.generation, self._entropy)
            await self._propose(await self._disk.run(make))
        record = load_digest_key(self._consensus.view)
        if record is None:
            raise _Later("another node leads")
        key = await self._disk.run(partial(open_digest_key, self._keyring, record))
        name = public_key_name(region.region, key.fingerprint)
        try:
            await self._put(name, to_pem(key.public_key), {})
        except ObjectTaken:
            log.warning("another file is where the public key of digests belongs", name=name)
        self._key = key
        return key

    async def _propose(self, body: CommandBody) -> None:
        if not await carry_out(self._consensus, self._node, body):
            raise _Later("the region doesn't take commands now")
