"""Manages the key material of custom key stores' keys in this HSM node's token.

Several nodes can each generate material for the same key, so a key can have several versions of material
(`FactKind.KEY`). The token stores each version under a separate name.
"""

from typing import Final

from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_facts import DeviceMaterialFact, Fact
from keycluster.node.common.hsm_protocol.facts import content_of, material_name, material_name_of
from keycluster.node.hsm.token.interface import CiphertextRefused, KeyNotAccepted, Token, TokenError, Use

CHECKED: Final = b"keycluster/hsm/check/1"
"""The test plaintext that a new key encrypts. A token that can decrypt the result has imported the right key."""


class KeyMaterialStore:
    """Manages the material of custom key stores' keys in the HSM's token.

    The caller must serialise calls. All methods may raise `TokenError`.
    """

    def __init__(self, token: Token) -> None:
        self._token = token
        self._present: set[bytes] = set()
        self.is_zeroised = False

    async def begin(self) -> None:
        self._present = set(await self._token.keys())

    def has(self, material: bytes) -> bool:
        return material in self._present

    @property
    def count(self) -> int:
        return len(self._present)

    async def make(self, record_name: bytes, device_key: DeviceKey | None = None) -> tuple[bytes, bytes]:
        """Generates key material and stores it in the token.

        Returns the wrapped material, and a test ciphertext with which other members verify their import of it.
        """
        wrapped = await self._token.make_key()
        material = material_name_of(record_name)
        await self._put(material, wrapped)
        return wrapped, await self._use(Use(material, True, CHECKED, _check_aad(device_key)))

    async def take(self, record: Fact) -> None:
        """Imports a replicated record's wrapped key into the token, and verifies the key with a test ciphertext.

        The test ciphertext is part of the record.
        """
        material, content = material_name(record), content_of(record, DeviceMaterialFact)
        await self._put(material, content.wrapped)
        try:
            await self._use(Use(material, False, content.check, _check_aad(content.device_key)))
        except CiphertextRefused:
            await self.remove(material)
            raise KeyNotAccepted("the imported key doesn't match its check value") from None

    async def remove(self, material: bytes) -> None:
        await self._token.delete_key(material)
        self._present.discard(material)

    async def zeroise(self) -> None:
        """Destroys every key in the HSM's token, including the masking keys."""
        if self.is_zeroised:
            return
        await self._token.zeroise()
        self._present.clear()
        self.is_zeroised = True

    async def _put(self, material: bytes, wrapped: bytes) -> None:
        if material in self._present:  # Left by a process that was killed before it recorded the key.
            await self.remove(material)
        self._present.add(material)
        await self._token.take_key(material, wrapped)

    async def _use(self, use: Use) -> bytes:
        [result] = await self._token.use([use])
        if isinstance(result, TokenError):
            raise result
        return result


def _check_aad(device_key: DeviceKey | None) -> bytes:
    # Rule H6: the import fails if a record has lost its device key, or if a release ignores that field.
    return CHECKED if device_key is None else CHECKED + device_key.id
