"""Encrypts with the token, and then again with a device key (docs/internals/decisions/device-key.md).

    inner      = nonce 12 ‖ AES-256-GCM(padded plaintext) ‖ tag 16, by the token
    ciphertext = device key's id 12 ‖ IV 16 ‖ AES-CBC(inner), by the device

The padding makes `inner` a multiple of the block size. It is inside the authenticated layer, so there is no padding
oracle.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, override

from keycluster.cluster.environment import Entropy
from keycluster.cluster.wire.hsm import SEALED_OVERHEAD_BYTES
from keycluster.cluster.wire.hsm_device_keys import DEVICE_KEY_ID_BYTES, DEVICE_KEY_REFUSAL, DeviceKey
from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES
from keycluster.node.hsm.token.device.client import Device, DeviceFailed
from keycluster.node.hsm.token.device.messages import CbcCall
from keycluster.node.hsm.token.interface import CiphertextRefused, Token, TokenError, Use

NO_DEVICE: Final = "this member's configuration has no [device]"
_HEADER_BYTES: Final = DEVICE_KEY_ID_BYTES + AES_BLOCK_BYTES


class PlannedUse(NamedTuple):
    use: Use
    alternatives: Sequence[bytes] = ()
    """The key's other materials with the same device key. One of them may have encrypted the ciphertext."""


class Output(NamedTuple):
    content: bytes
    material: bytes
    """The name of the material that has produced the content."""

    @override
    def __repr__(self) -> str:
        return f"Output({len(self.content)} bytes)"


def is_ciphertext_of(key: DeviceKey, content: bytes) -> bool:
    length = len(content) - _HEADER_BYTES
    return length > SEALED_OVERHEAD_BYTES and not length % AES_BLOCK_BYTES and content.startswith(key.id)


class DoubleEncryption:
    """Runs batches for one device key. A `TokenError` is raised only if the whole batch fails."""

    def __init__(self, token: Token, device: Device | None, entropy: Entropy) -> None:
        self._token = token
        self._device = device
        self._entropy = entropy

    async def encrypt(
        self, key: DeviceKey, uses: Sequence[PlannedUse], deadline: float
    ) -> Sequence[Output | TokenError]:
        results = list(await self._token.use([_padded(each.use) for each in uses]))
        calls = {
            place: CbcCall(key, True, self._entropy.random_bytes(AES_BLOCK_BYTES), inner)
            for place, inner in enumerate(results)
            if isinstance(inner, bytes)
        }
        prefix, outers = key.id, await self._cbc(key, list(calls.values()), deadline)
        for (place, call), outer in zip(calls.items(), outers, strict=True):
            results[place] = prefix + call.iv + outer if isinstance(outer, bytes) else outer
        return [
            Output(result, each.use.key) if isinstance(result, bytes) else result
            for each, result in zip(uses, results, strict=True)
        ]

    async def decrypt(
        self, key: DeviceKey, uses: Sequence[PlannedUse], deadline: float
    ) -> Sequence[Output | TokenError]:
        """Each content must pass `is_ciphertext_of`."""
        contents = (each.use.content for each in uses)
        calls = [
            CbcCall(key, False, each[DEVICE_KEY_ID_BYTES:_HEADER_BYTES], each[_HEADER_BYTES:]) for each in contents
        ]
        inners = await self._cbc(key, calls, deadline)
        results = [
            await self._open(each, inner) if isinstance(inner, bytes) else inner
            for each, inner in zip(uses, inners, strict=True)
        ]

        # Rule H7. The check value proves the key, but not each result. So a ciphertext is invalid only if the bytes
        # that failed to authenticate really are its decryption.
        refused = {
            place: CbcCall(key, True, calls[place].iv, inner)
            for place, inner in enumerate(inners)
            if isinstance(inner, bytes) and isinstance(results[place], CiphertextRefused)
        }
        for place, again in zip(refused, await self._cbc(key, list(refused.values()), deadline), strict=True):
            if isinstance(again, DeviceFailed):
                results[place] = again
            elif again != calls[place].content:
                results[place] = DeviceFailed(f"{DEVICE_KEY_REFUSAL}{key}: the device returns wrong results")
        return results

    async def _open(self, asked: PlannedUse, inner: bytes) -> Output | TokenError:
        for material in (asked.use.key, *asked.alternatives):
            [result] = await self._token.use([Use(material, False, inner, asked.use.aad)])
            if not isinstance(result, CiphertextRefused):
                break
        return Output(result[: -result[-1]], material) if isinstance(result, bytes) else result

    async def _cbc(self, key: DeviceKey, calls: Sequence[CbcCall], deadline: float) -> list[bytes | DeviceFailed]:
        if self._device is None:
            raise DeviceFailed(f"{DEVICE_KEY_REFUSAL}{key}: {NO_DEVICE}")
        return await self._device.cbc(calls, deadline=deadline)


def _padded(use: Use) -> Use:
    count = AES_BLOCK_BYTES - (len(use.content) + SEALED_OVERHEAD_BYTES) % AES_BLOCK_BYTES
    return Use(use.key, True, use.content + bytes([count]) * count, use.aad)
