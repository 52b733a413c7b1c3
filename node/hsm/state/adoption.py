"""The transaction with which a member switches to a new CA (docs/internals/decisions/hsm-rotation.md)."""

from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager

import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, MemberFact
from keycluster.node.hsm.ca_chain import CaChain
from keycluster.node.hsm.facts import RecordId, RecordRefused, check_record, content_of, merge
from keycluster.node.hsm.state.certificates import recorded_certificate
from keycluster.node.hsm.state.record_store import RecordStore, StoreUpdate


def adoption(
    store: RecordStore,
    chain: CaChain,
    records: Sequence[Fact],
    *,
    cluster_id: str,
    me: NodeId,
    vouched: Container[bytes] | None,
) -> StoreUpdate:
    """Returns the update that stores a longer chain, with those of `records` that its CA has signed.

    It erases the retired CA's records, and those of members that the new CA doesn't know. Raises `RecordRefused`.

    A member that missed the rotation passes the signatures of a rotated peer's records as `vouched`. It loses all other
    records that it has stored since, because the retired CA may have caused them. It also loses earlier certificates
    and quorum settings that only it has, because the officer couldn't see those when confirming the rotation.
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
        if vouched is None or record.signature in vouched:
            return False
        gives_control = record.kind is FactKind.QUORUM or recorded_certificate(record) is not None
        return gives_control or store.stored_at[record.kind, record.name] >= began

    erased = [
        record
        for _, record in store.after(0)
        if (record.kind, record.name) not in written
        and (record.origin == OFFICER or before.get(record.origin) != after.get(record.origin) or is_suspect(record))
    ]
    # An erased record may have superseded one that the other members still have.
    must_reread = any(record.origin != OFFICER for record in erased)
    return StoreUpdate(
        list(written.values()),
        erased=[(record.kind, record.name) for record in erased],
        places=dict.fromkeys(store.places, 0) if must_reread else {},
    )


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
