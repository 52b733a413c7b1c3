"""The transaction with which an HSM node switches to a new CA (docs/internals/decisions/hsm-rotation.md)."""

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass

import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import (
    OFFICER,
    Fact,
    FactKind,
    MemberFact,
)
from keycluster.node.common.hsm_protocol.ca_chain import CaChain
from keycluster.node.common.hsm_protocol.facts import (
    MEMBER_REPORT,
    RecordId,
    RecordRefused,
    check_record,
    content_of,
    has_key,
    is_deleted,
    is_kmip_object,
    is_news,
    merge,
)
from keycluster.node.hsm.state.record_store import RecordStore, StoreUpdate


@dataclass(frozen=True, slots=True)
class AdoptionSource:
    """The data with which an HSM node decides which of its records to keep when it switches to a new CA.

    It comes from the peer that told the node of the CA rotation.
    """

    was_missed: bool
    """Whether this member missed the rotation, and so may have accepted commands under the old CA after it."""
    peer_records: Mapping[RecordId, Fact]
    """All records of the peer, unverified."""


def adoption(
    store: RecordStore,
    chain: CaChain,
    records: Sequence[Fact],
    *,
    cluster_id: str,
    me: NodeId,
    source: AdoptionSource | None,
) -> StoreUpdate:
    """Returns the database update that switches this HSM node to the cluster's new CA, the last one in `chain`.

    `records` holds the officer's records, such as the member list, signed by the new CA. These replace the records that
    the old CA signed.

    The old CA's key may have been stolen, so the update also withdraws suspect local records, and sets them aside for
    the officer to review. `source` has a peer's records to compare the local ones with. Raises `RecordRefused`.
    """
    # Verify the new CA's records. A `ROTATION` record is signed by the CA before it, and `chain` has verified those.
    signed = [record for record in records if record.origin == OFFICER and record.kind is not FactKind.ROTATION]
    for record in signed:
        check_record(record, cluster_id=cluster_id, key_of={OFFICER: chain.officer_key}.get)
    written: dict[RecordId, Fact] = {}
    merge(written, [*chain.records, *signed])

    before, after = _identity_keys(store.of(FactKind.MEMBER)), _identity_keys(signed)
    if me not in after:
        raise RecordRefused(f"the new CA doesn't know the member {me}")
    own_id = FactKind.MEMBER, me.encode()
    if _is_removal(written[own_id]):  # A peer shows it no records, and takes none from it.
        source = AdoptionSource(was_missed=False, peer_records={})
    elif _is_removal(store.get(*own_id)):
        raise RecordRefused("the rotation would undo this member's removal")

    own_report = FactKind.OBJECT, MEMBER_REPORT + me.encode()  # The member may have been upgraded while it was away.

    def is_foreign(record: Fact) -> bool:
        return record.origin == OFFICER or before.get(record.origin) != after.get(record.origin)

    own = {(record.kind, record.name): record for _, record in store.after(0)}
    # Stop using records signed by the old CA, or by a node that isn't on the new member list. If this node missed the
    # rotation, also stop using all records that the peer lacks.
    withdrawn = {
        name: record
        for name, record in own.items()
        if name not in written and name != own_report and (is_foreign(record) or _is_suspect(record, source))
    }
    # Replication resumes at the last place read from each peer, so it would never fetch a withdrawn record again.
    must_reread = any(record.origin != OFFICER for record in withdrawn.values())

    kept = {name: record for name, record in own.items() if name not in withdrawn} | written
    if source is None:
        if must_reread:  # Without a peer, nothing could replace the withdrawn records.
            raise RecordRefused("this member has records from a member that the new CA doesn't know")
    else:
        keys = {**after, OFFICER: chain.officer_key}
        # Store the peer's versions in the same update. Otherwise, withdrawing the latest version of a revocation would
        # leave no version at all, and give the access back.
        for name, record in source.peer_records.items():
            # New keys follow by replication, because the token must import them first.
            is_rule = not has_key(record) or (is_kmip_object(record) and name in withdrawn)
            if is_rule and record.kind is not FactKind.ROTATION and is_news(record, lambda *id_: kept.get(id_)):
                with suppress(RecordRefused):  # Replication meets the record again, and logs the reason.
                    check_record(record, cluster_id=cluster_id, key_of=keys.get)
                    chain.check_generation(record)
                    written[name] = record

    # The peer's deletions take effect in the same transaction.
    deleted = [name for name, record in kept.items() if is_deleted(record, lambda *id_: written.get(id_))]

    # Set aside the membership changes that the new list undoes, so that the officer can repeat them.
    undone = [each for each in store.of(FactKind.MEMBER) if is_undone(each, written.get((each.kind, each.name)))]
    # Set withdrawn updates aside too. Erasing them could lose a key that is in use:
    #   1. C misses the rotation, which removes D. D is cut off too, and keeps running.
    #   2. C and D store a new key, and acknowledge it.
    #   3. C returns, and withdraws the cluster's only copy.
    # A withheld KMIP object can be erased, because this member has shown it to no client.
    updates = [record for record in withdrawn.values() if record.origin != OFFICER and not store.is_withheld(record)]
    return StoreUpdate(
        list(written.values()),
        erased=[*(name for name in withdrawn if name not in written), *deleted],
        places=dict.fromkeys(store.places, 0) if must_reread else {},
        set_aside=[*undone, *updates],
    )


def _is_removal(record: Fact | None) -> bool:
    return record is not None and content_of(record, MemberFact).is_removed


def is_undone(retired: Fact, current: Fact | None) -> bool:
    """Whether switching to a new CA would undo an HSM node's admission, removal or change of address.

    `retired` is that member's record as signed by the old CA, and `current` its record from the new CA, if any.
    """
    old = content_of(retired, MemberFact)
    if current is None:
        return not old.is_removed
    new = content_of(current, MemberFact)
    if old.identity_key != new.identity_key:
        return not old.is_removed
    return retired.version > current.version and not new.is_removed and (old.is_removed or old.address != new.address)


def _is_suspect(record: Fact, source: AdoptionSource | None) -> bool:
    """Whether a replicated record must be withdrawn after a CA rotation, as possibly made with a stolen CA key.

    That is the case if this HSM node missed the rotation, and the peer that later told it of the rotation (`source`)
    doesn't have the same record.
    """
    # Rule H3: the record's age doesn't count. If records from before the rotation's time were kept:
    #   1. The officer, whose clock is two hours fast, rotates while C is cut off.
    #   2. The retired CA deletes a key at C, which by C's clock is before the rotation.
    #   3. C returns and spreads the deletion, and all members destroy the key.
    if source is None or not source.was_missed:
        return False
    peers = source.peer_records.get((record.kind, record.name))  # The peer may have signed a kept key's records again.
    return peers is None or (peers.version, peers.content) != (record.version, record.content)


def knows_all_members(store: RecordStore, records: Iterable[Fact]) -> bool:
    """Whether every HSM node in the local database, `store`, also appears in `records` with the same public key.

    `records` is the member list that the new CA has signed in a CA rotation.
    """
    return _identity_keys(store.of(FactKind.MEMBER)).items() <= _identity_keys(records).items()


def check_source(chain: CaChain, records: Iterable[Fact], *, cluster_id: str, identity_key: bytes) -> None:
    """Raises `RecordRefused` unless the peer that reports a CA rotation is still a cluster member under the new CA.

    An HSM node that missed the rotation treats the peer's database as authoritative, and withdraws any local record
    that the peer lacks. Without this check, a removed node could disable any record by pretending not to have it.
    """
    for record in (each for each in records if each.kind is FactKind.MEMBER):
        check_record(record, cluster_id=cluster_id, key_of={OFFICER: chain.officer_key}.get)
        member = content_of(record, MemberFact)
        if member.identity_key == identity_key and not member.is_removed:
            return
    raise RecordRefused("the member that has sent the rotation doesn't belong to the cluster after it")


def _identity_keys(records: Iterable[Fact]) -> dict[str, bytes]:
    members = (record for record in records if record.kind is FactKind.MEMBER)
    return {record.name.decode(errors="replace"): content_of(record, MemberFact).identity_key for record in members}


class AdoptionLock:
    """A readers-writer lock between merges of replicated records (shared) and the switch to a new CA (exclusive).

    It keeps work that was authorised under the old CA from finishing after the switch.
    """

    def __init__(self) -> None:
        self._exclusive = trio.Lock()
        self._merges = 0
        self._idle = trio.Event()
        self._connections: set[trio.CancelScope] = set()
        self._is_discarding = False

    @asynccontextmanager
    async def merging(self) -> AsyncIterator[None]:
        """Holds the lock in shared mode while the `with` block merges replicated records.

        Several merges can run concurrently. A switch to a new CA waits until they have finished.
        """
        async with self._exclusive:
            self._merges += 1
        try:
            yield
        finally:
            self._merges -= 1
            if not self._merges:
                self._idle.set()

    @contextmanager
    def connection(self) -> Iterator[trio.CancelScope]:
        """Wraps the code that serves one connection, so that the code can be cancelled.

        It is cancelled when this HSM node discovers that it has missed a CA rotation.
        """
        with trio.CancelScope() as scope:
            if self._is_discarding:
                scope.cancel()
            self._connections.add(scope)
            try:
                yield scope
            finally:
                self._connections.remove(scope)

    @asynccontextmanager
    async def adopting(self, *, is_discarding: bool) -> AsyncIterator[None]:
        """Holds the lock exclusively while this HSM node switches to a new CA.

        First waits for any merges of replicated records to finish.

        Pass `is_discarding` if the node missed the CA rotation. The tasks that serve the node's connections are then
        cancelled. The caller may be one of those tasks, so the `with` block is shielded from cancellation.
        """
        with trio.CancelScope(shield=True):
            async with self._exclusive:
                self._is_discarding = is_discarding
                try:
                    for scope in self._connections if is_discarding else ():
                        scope.cancel()
                    while self._merges:
                        self._idle = trio.Event()
                        await self._idle.wait()
                    yield
                finally:
                    self._is_discarding = False
