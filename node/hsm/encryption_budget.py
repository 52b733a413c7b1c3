"""This node's budget of encryptions for each key.

AES-GCM with random nonces allows 2^32 encryptions per key. When a key is created, each member gets an equal share. A
new member gets half of another member's share of each existing key before it serves (`state/peer_connections.py`), and
a member that runs low asks the others for half of theirs. So the cluster never exceeds the limit, even during a
partition. A lost member's share is lost with it.

Encryptions are reserved on disk in blocks before they are used. A restart forfeits the unused part of a block.
"""

from collections import Counter
from typing import Final

import trio
from msgspec.structs import replace

from keycluster.cluster.wire.hsm import KEY_NAME_BYTES, HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_facts import Fact
from keycluster.cluster.wire.hsm_officer import EncryptionsShared, ShareEncryptions
from keycluster.node.common.hsm_protocol.facts import material_name
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.record_store import LocalKeyState
from keycluster.node.hsm.state.replicated_state import ReplicatedState

BLOCK: Final = 65_536
ASK_AGAIN_S: Final = 10.0
"""After a key's encryption budget runs out, the time to wait before asking other members for more again."""


class EncryptionBudget:
    """Tracks how many more AES-GCM encryptions this node may perform per key, and shares that quota with peers."""

    def __init__(self, sharing: ReplicatedState, others: PeerConnections, *, block: int = BLOCK) -> None:
        self._sharing = sharing
        self._others = others
        self._block = block
        self._set_aside: Counter[bytes] = Counter()
        """Reserved but unused encryptions, by material name."""
        self._exhausted: dict[bytes, float] = {}
        self._turn = trio.Lock()

    def take_nowait(self, material: bytes) -> bool:
        """Counts one encryption against the block of encryptions that this node has reserved on disk for a key.

        Returns False if the block is used up. The caller must then reserve another with `set_aside`.
        """
        if self._set_aside[material] <= 0:
            return False
        self._set_aside[material] -= 1
        return True

    async def set_aside(self, fact: Fact) -> None:
        """Reserves a block of this node's quota of AES-GCM encryptions for a key, by deducting the block on disk.

        If the quota is low, the node first asks its peers for part of their quotas. Raises `HsmRefusal` if no quota is
        left.
        """
        material = material_name(fact)
        async with self._turn:
            if self._set_aside[material] > 0:
                return
            state = self._sharing.store.keys.get(material)
            if (state is None or not state.left) and trio.current_time() < self._exhausted.get(material, 0.0):
                raise _exhausted(fact)
            if state is not None and state.left < self._block:
                await self._ask_for_more(material)
            taken = 0

            def take(_material: bytes, state: LocalKeyState) -> LocalKeyState:
                nonlocal taken
                taken = min(self._block, state.left)
                return replace(state, left=state.left - taken, used=state.used + taken)

            await self._sharing.change_keys([material], take)
            if not taken:
                self._exhausted[material] = trio.current_time() + ASK_AGAIN_S
                raise _exhausted(fact)
            self._set_aside[material] += taken

    async def _ask_for_more(self, material: bytes) -> None:
        answers = await self._others.ask(ShareEncryptions((material,)), EncryptionsShared)
        shared = sum(count for answer in answers.values() for count in answer.counts)
        if shared:
            await self._sharing.change_keys([material], lambda _, state: replace(state, left=state.left + shared))

    async def share(self, request: ShareEncryptions) -> EncryptionsShared:
        """Gives a peer half of the AES-GCM encryptions that this node may still perform with each requested key.

        The amount is deducted on disk before the response is sent.
        """
        given: dict[bytes, int] = {}

        def give(material: bytes, state: LocalKeyState) -> LocalKeyState:
            given[material] = state.left // 2
            return replace(state, left=state.left - given[material])

        await self._sharing.change_keys(request.materials, give)
        return EncryptionsShared(tuple(given.pop(material, 0) for material in request.materials))


def _exhausted(fact: Fact) -> HsmRefusal:
    return HsmRefusal(
        HsmCode.KEY_EXHAUSTED, f"key {fact.name[:KEY_NAME_BYTES].hex()} has reached AES-GCM's limit on encryptions"
    )
