"""The transaction with which a member switches to a new CA (docs/internals/decisions/hsm-rotation.md)."""

from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager

import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, MemberFact
from keycluster.node.hsm.ca_chain import CaChain
from keycluster.node.hsm.facts import RecordId, RecordRefused, check_record, content_of, merge
from keycluster.node.hsm.state.record_store import RecordStore, StoreUpdate


def adoption(
    store: RecordStore,
    chain: CaChain,
    records: Sequence[Fact],
    *,
    cluster_id: str,
    me: NodeId,
    vouched: Mapping[RecordId, bytes] | None,
) -> StoreUpdate:
    """Returns the update that stores a longer chain, with those of `records` that its CA has signed.

    It erases the retired CA's records, and those of members that the new CA doesn't know. Raises `RecordRefused`.

    A member that missed the rotation passes the signatures of a rotated peer's records as `vouched`. It sets aside all
    other records that it has stored since, because the retired CA may have caused them. The same goes for
    earlier quorum settings that only it has, because the officers didn't see those.
    """
    signed = [record for record in records if record.origin == OFFICER and record.kind is not FactKind.ROTATION]
    for record in signed:
        check_record(record, cluster_id=cluster_id, key_of={OFFICER: chain.officer_key}.get)
    written: dict[RecordId, Fact] = {}
    merge(written, [*chain.records, *signed])
    before, after = _identity_keys(store.of(FactKind.MEMBER)), _identity_keys(signed)
    if me not in after:
        raise RecordRefused(f"the new CA doesn't know the member {me}")
    began = chain.rotations[sum(1 for _ in store.of(FactKind.ROTATION))].time

    def is_suspect(record: Fact) -> bool:
        name = record.kind, record.name
        if vouched is None or vouched.get(name) == record.signature:
            return False
        return record.kind is FactKind.QUORUM or store.stored_at[name] >= began

    def is_foreign(record: Fact) -> bool:
        return record.origin == OFFICER or before.get(record.origin) != after.get(record.origin)

    erased = [
        record
        for _, record in store.after(0)
        if (record.kind, record.name) not in written and (is_foreign(record) or is_suspect(record))
    ]
    # An erased record may have superseded one that the other members still have.
    must_reread = any(record.origin != OFFICER for record in erased)
    return StoreUpdate(
        list(written.values()),
        erased=[(record.kind, record.name) for record in erased],
        places=dict.fromkeys(store.places, 0) if must_reread else {},
        set_aside=[record for record in erased if not is_foreign(record) and not store.is_withheld(record)],
    )


def check_source(chain: CaChain, records: Iterable[Fact], *, cluster_id: str, identity_key: bytes) -> None:
    """Raises `RecordRefused` unless the new CA has kept the peer that has sent `records`.

    A removed member is told of the rotation too. If it could pass that on, it would choose which records survive.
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
    """Keeps work that was authorised under a retired CA from finishing after the switch."""

    def __init__(self) -> None:
        self._exclusive = trio.Lock()
        self._merges = 0
        self._idle = trio.Event()
        self._connections: set[trio.CancelScope] = set()
        self._is_discarding = False

    @asynccontextmanager
    async def merging(self) -> AsyncIterator[None]:
        """Holds off an adoption for the block. Any number of merges can run concurrently."""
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
        """Runs a connection's block, which is cancelled when the member discards its own updates."""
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
        """Waits for running merges. The block is shielded, because it may close the caller's own connection."""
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
