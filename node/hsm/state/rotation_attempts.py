"""Keeps nodes from joining an HSM cluster during a rotation of its CA, and keeps two rotations from overlapping.

A rotation replaces the member list with one that the officer confirmed in advance. A node that joined after the
confirmation would be dropped from the cluster.

Rotations therefore use two-phase commit. In the first phase, every participating member stores a `ROTATION_ATTEMPT`
record, and refuses joins until it learns the outcome. There is no timeout, because the member that began the rotation
(the *coordinator*) may have committed it before becoming unreachable.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from itertools import batched
from typing import Final

import trio

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_facts import Fact, FactKind
from keycluster.cluster.wire.hsm_officer import FACTS_MAX
from keycluster.cluster.wire.hsm_rotation import RotationAttempt
from keycluster.node.common.hsm_protocol.ca_chain import CaChain
from keycluster.node.common.hsm_protocol.facts import content_of
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState

OPEN: Final = 1
CLOSED: Final = 2
"""The version of a rotation attempt's record once the attempt can no longer take effect."""


class RotationAttempts:
    """Tracks attempts to rotate the HSM cluster's CA. An unfinished attempt blocks new nodes and other rotations.

    Methods may raise `HsmRefusal` or `TokenError`.
    """

    def __init__(self, state: ReplicatedState, others: PeerConnections) -> None:
        self._state = state
        self._others = others
        self._lock = trio.Lock()

    def coordinators(self) -> tuple[NodeId, ...]:
        """Returns the members that began a CA rotation which may still take effect, as far as this member knows."""
        return tuple(sorted({NodeId(record.origin) for record in self._open()}))

    @asynccontextmanager
    async def admitting(self) -> AsyncIterator[None]:
        """Guards a `with` block that adds a node to the cluster against concurrent CA rotations.

        Raises `HsmRefusal`, before or after the block, if a rotation may be in progress. This node can't begin a
        rotation during the block, so its next rotation sees the new member.
        """
        async with self._lock:
            await self._settle()
            yield
            self._refuse_for(self._open())

    @asynccontextmanager
    async def attempting(self, chain: CaChain) -> AsyncIterator[None]:
        """Announces a CA rotation to the participating HSM nodes, then runs the `with` block that switches the CA.

        By the time the block starts, those nodes let no new node join the cluster, and this node has fetched their
        membership records. So the rotation can't overlook a new member.
        """
        state, present = self._state, {*chain.rotations[-1].present} - {self._state.me.node}
        record = state.sign(FactKind.ROTATION_ATTEMPT, chain.id, RotationAttempt(chain.generation), version=OPEN)
        async with self._lock:
            await self._settle()
            if state.store.get(record.kind, record.name) is not None:
                raise HsmRefusal(HsmCode.INVALID, "this attempt at a rotation has ended already")
            try:
                await state.learn([record])
                if silent := await self._exchange([record], present):
                    text = f"{', '.join(sorted(silent))} can't be reached from {state.me.node}: nothing was rotated"
                    raise HsmRefusal(HsmCode.NOT_READY, text)
                self._refuse_for([each for each in self._open() if each != record])
                yield
            finally:
                with trio.CancelScope(shield=True):
                    closed = await self.close_own()
                if closed:
                    await self._others.tell(closed)

    async def close_own(self) -> list[Fact]:
        """Marks this HSM node's unfinished attempts to rotate the CA as ended.

        Call this only while the node isn't running a rotation, for example at startup.
        """
        with suppress(HsmRefusal):  # The disk is full. They stay open, which is safe.
            return await self._close([record for record in self._open() if record.origin == self._state.me.node])
        return []

    async def note_removal(self) -> None:
        """Tries to cancel unfinished CA rotations, if the HSM nodes that began them have all been removed.

        Call this after removing a node. The call is an optimisation: adding a node cancels those rotations too.
        """
        state, coordinators = self._state, self.coordinators()
        if (
            coordinators
            and state.azs().keys().isdisjoint(coordinators)
            and state.others().keys() <= self._others.reached
        ):
            with suppress(HsmRefusal):
                async with self._lock:
                    await self._settle()

    async def _settle(self) -> None:
        """Cancels all unfinished attempts to rotate the cluster's CA.

        Raises `HsmRefusal` if another HSM node might still complete one. For example, a peer's attempt can't be
        cancelled from here until that peer has been removed from the cluster.
        """
        state = self._state
        await self.close_own()
        if not self._open():
            return
        await self._others.catch_up_with(state.others())  # A coordinator may have closed its attempt.
        attempts, members, chain = self._open(), state.members(), state.chain
        self._refuse_for([record for record in attempts if record.origin in state.azs()])
        if not attempts:
            return
        # The coordinators are removed, but may have passed the rotation on. No member adopts it from one whose removal
        # it has stored. So it is over once all members have the same removals, and still obey this CA.
        removals = [record for record, member in members.values() if member.is_removed]
        if silent := await self._exchange(removals, state.others()):
            raise HsmRefusal(
                HsmCode.NOT_READY,
                f"{', '.join(sorted(silent))} may have got an interrupted rotation from {attempts[0].origin}: start or "
                "remove the members that are down",
            )
        if state.members() != members or state.chain is not chain:
            raise HsmRefusal(HsmCode.NOT_READY, "the members have just changed: run the command again")
        await self._others.tell(await self._close(attempts))

    async def _exchange(self, records: list[Fact], peers: Collection[NodeId]) -> set[NodeId]:
        """Sends `records` to the peers, and then fetches their new records.

        Returns the peers for which either step failed.
        """
        told = set(peers)
        for batch in batched(records, FACTS_MAX):
            told &= await self._others.tell(batch)
        return set(peers) - await self._others.catch_up_with(told)

    async def _close(self, attempts: list[Fact]) -> list[Fact]:
        closed = [self._state.sign(each.kind, each.name, each.content, version=CLOSED) for each in attempts]
        if closed:
            await self._state.learn(closed)
        return closed

    def _open(self) -> list[Fact]:
        return [
            record
            for record in self._state.store.of(FactKind.ROTATION_ATTEMPT)
            if record.version == OPEN and content_of(record, RotationAttempt).generation > self._state.chain.generation
        ]

    @staticmethod
    def _refuse_for(attempts: list[Fact]) -> None:
        if attempts:
            raise HsmRefusal(HsmCode.NOT_READY, open_attempt_text(attempts[0].origin))


def open_attempt_text(coordinator: str) -> str:
    return (
        f"{coordinator} has begun a rotation that may still take effect: start it, and complete `keycluster hsm "
        f"rotate` with the tenant directory that began it. If that directory or {coordinator} is lost, don't start it: "
        f"run `keycluster hsm remove {coordinator} --force`, and start or remove any other member that is down"
    )
