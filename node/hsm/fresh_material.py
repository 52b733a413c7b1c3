"""Gives custom key stores' keys new material after `hsm rotate`, and after the adoption of a device key.

The old material must be replaced, because anybody who can decrypt a backup from before the rotation can read it, and
because a material's device key never changes.

New material is generated just before a backup. It is *held*, meaning not used to encrypt, until both of these are true:

- It is in a backup. Otherwise losing the cluster would lose data under a key that seemed backed up.
- Every HSM node has it. Otherwise a node would reject valid ciphertexts.

A replicated record then permanently *releases* the material for encryption.
"""

from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from typing import Final

import trio

from keycluster.cluster.environment import Clock
from keycluster.cluster.wire import hsm_features
from keycluster.cluster.wire.hsm import HsmRefusal
from keycluster.cluster.wire.hsm_facts import Fact, FactKind, KeyFact
from keycluster.node.hsm.state.certificates import Lookup
from keycluster.node.hsm.state.member_reports import reported_version
from keycluster.node.hsm.state.peer_connections import PeerConnections
from keycluster.node.hsm.state.replicated_state import ReplicatedState
from keycluster.node.hsm.token.interface import Token, TokenError
from keycluster.node.hsm_protocol.facts import (
    KMIP_KEY,
    RecordId,
    content_of,
    device_serial,
    masking_generation,
    material_name,
)

HELD: Final = b"held"
"""The `request_id` that marks new key material which mustn't encrypt until a backup and all members have it.

It can't be mistaken for a KMS request's id, which has 16 bytes.
"""
RELEASED: Final = b"released/"
"""The prefix, before a key material's name, of the name of the record that lets this material start to encrypt."""
BATCH: Final = 32


def released(materials: Mapping[bytes, Fact], lookup: Lookup) -> dict[bytes, Fact]:
    """Returns the versions of a key's material, except new ones that may not be used for encryption yet.

    After a rotation of the cluster's masking keys (`hsm rotate`), keys get new material. That material is *released*,
    or approved for encryption, once it is in a backup and on all HSM nodes.
    """
    return {
        name: record
        for name, record in materials.items()
        if lookup(FactKind.OBJECT, RELEASED + name) is not None or content_of(record, KeyFact).request_id != HELD
    }


def precedence(material: Fact) -> tuple[bool, int, int]:
    """Orders a key's released materials. Only the highest encrypt, so a key never falls back to weaker protection."""
    serial = device_serial(material)
    return bool(serial), masking_generation(material), serial


class FreshMaterial:
    """Generates and releases new material, and finds the keys that await it."""

    def __init__(self, state: ReplicatedState, others: PeerConnections, *, token: Token, clock: Clock) -> None:
        self._state = state
        self._others = others
        self._token = token
        self._clock = clock
        self._place = -1
        self._outdated: dict[bytes, Fact] = {}

    def outdated(self) -> Mapping[bytes, Fact]:
        """Returns the keys that await new material, each with the material that it encrypts with until then."""
        state = self._state
        if (state.chain.generation or state.device_serial) and self._place != state.store.last_place:
            self._place = state.store.last_place
            self._outdated = {
                key: max((released(materials, state.store.get) or materials).values(), key=precedence)
                for key, materials in state.keys.items()
                if key != KMIP_KEY and not released(self._fresh(key), state.store.get)
            }
        return self._outdated

    def exposed_keys(self) -> list[bytes]:
        """Returns the keys that still encrypt with material from before the last rotation of the masking keys.

        That material counts as exposed, because anybody who can decrypt a backup from before the rotation (`hsm
        rotate`) can read it.
        """
        generation = self._state.chain.generation
        return [key for key, material in self.outdated().items() if masking_generation(material) < generation]

    async def generate(self, *, seconds_max: float) -> None:
        """Generates new material for each key that has had none since the last rotation or adoption of a device key.

        Stops after `seconds_max`, or when the token or the disk is full. The new material isn't used to encrypt until
        `release` has found it to be in a backup and on all HSM nodes.
        """
        state, until = self._state, trio.current_time() + seconds_max
        # An older member would encrypt with held material.
        if any(reported_version(state, node) < hsm_features.HELD_MATERIAL.since for node in state.others()):
            return
        with suppress(TokenError, HsmRefusal):  # A full token or disk must not prevent the backup.
            for key in self.outdated():
                is_behind = self._token.masking_generation != state.chain.generation or self._others.lacking
                if is_behind or trio.current_time() >= until:
                    return
                if key in state.keys and not self._fresh(key):
                    await state.new_key(key, request_id=HELD, made_at=self._clock.wall(), is_additional=True)
                    await self._others.tell(list(self._fresh(key).values()))

    async def release(self, uncovered: Callable[[], Container[RecordId]], *, seconds_max: float) -> None:
        """Allows newly generated key material to be used for encryption, once it is in a backup and on all HSM nodes.

        The callback `uncovered` returns the ids of the stored records that aren't in any backup yet. Raises
        `HsmRefusal` if the disk is full.
        """
        state, others, until = self._state, self._others, trio.current_time() + seconds_max
        if state.others().keys() - others.reached:
            return
        held = (record for key in self.outdated() for record in self._fresh(key).values())
        ready = [record for record in held if (record.kind, record.name) not in uncovered()]
        for start in range(0, len(ready), BATCH):
            batch = ready[start : start + BATCH]
            if trio.current_time() >= until or (await others.spread(*batch)).missing:
                return
            releases = [state.sign(FactKind.OBJECT, RELEASED + material_name(record)) for record in batch]
            await state.learn(releases)
            await others.tell(releases)

    def _fresh(self, key: bytes) -> dict[bytes, Fact]:
        state = self._state
        return {
            name: record
            for name, record in state.keys.get(key, {}).items()
            if masking_generation(record) >= state.chain.generation and device_serial(record) >= state.device_serial
        }
