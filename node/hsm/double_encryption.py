"""Encrypts with the token, and then again with a device key (docs/internals/decisions/device-key.md).

    inner      = nonce 12 ‖ AES-256-GCM(padded plaintext) ‖ tag 16, by the token
    ciphertext = device key's id 12 ‖ IV 16 ‖ AES-CBC(inner), by the device

The padding makes `inner` a multiple of the block size. It is inside the authenticated layer, so there is no padding
oracle.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from keycluster.cluster.environment import Entropy
from keycluster.cluster.wire.hsm import SEALED_OVERHEAD_BYTES
from keycluster.cluster.wire.hsm_device_keys import DEVICE_KEY_ID_BYTES, DeviceKey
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


def is_ciphertext_of(key: DeviceKey, content: bytes) -> bool:
    length = len(content) - _HEADER_BYTES
    return length > SEALED_OVERHEAD_BYTES and not length % AES_BLOCK_BYTES and content.startswith(key.id)


class DoubleEncryption:
    """Runs batches for one device key. All methods raise `TokenError` if the token or the device fails."""

    def __init__(self, token: Token, device: Device | None, entropy: Entropy) -> None:
        self._token = token
        self._device = device
        self._entropy = entropy

    async def encrypt(self, key: DeviceKey, uses: Sequence[PlannedUse]) -> Sequence[bytes | TokenError]:
        results = list(await self._token.use([_padded(each.use) for each in uses]))
        calls = {
            place: CbcCall(key, True, self._entropy.random_bytes(AES_BLOCK_BYTES), inner)
            for place, inner in enumerate(results)
            if isinstance(inner, bytes)
        }
        prefix = key.id
        for (place, call), outer in zip(calls.items(), await self._cbc(key, list(calls.values())), strict=True):
            results[place] = prefix + call.iv + outer
        return results

    async def decrypt(self, key: DeviceKey, uses: Sequence[PlannedUse]) -> Sequence[bytes | TokenError]:
        """Each content must pass `is_ciphertext_of`."""
        contents = (each.use.content for each in uses)
        calls = [
            CbcCall(key, False, each[DEVICE_KEY_ID_BYTES:_HEADER_BYTES], each[_HEADER_BYTES:]) for each in contents
        ]
        inners = await self._cbc(key, calls)
        results = [await self._open(each, inner) for each, inner in zip(uses, inners, strict=True)]

        # Rule H7. The check value proves the key, but not each result. So a ciphertext is invalid only if the bytes
        # that failed to authenticate really are its decryption.
        refused = [place for place, result in enumerate(results) if isinstance(result, CiphertextRefused)]
        again = await self._cbc(key, [CbcCall(key, True, calls[place].iv, inners[place]) for place in refused])
        if again != [calls[place].content for place in refused]:
            raise DeviceFailed(f"device key {key}: the device returns wrong results")
        return results

    async def _open(self, asked: PlannedUse, inner: bytes) -> bytes | TokenError:
        for material in (asked.use.key, *asked.alternatives):
            [result] = await self._token.use([Use(material, False, inner, asked.use.aad)])
            if not isinstance(result, CiphertextRefused):
                break
        return result[: -result[-1]] if isinstance(result, bytes) else result

    async def _cbc(self, key: DeviceKey, calls: Sequence[CbcCall]) -> list[bytes]:
        if self._device is None:
            raise DeviceFailed(f"device key {key}: {NO_DEVICE}")
        results = []
        for result in await self._device.cbc(calls):
            if isinstance(result, DeviceFailed):
                raise result
            results.append(result)
        return results


def _padded(use: Use) -> Use:
    count = AES_BLOCK_BYTES - (len(use.content) + SEALED_OVERHEAD_BYTES) % AES_BLOCK_BYTES
    return Use(use.key, True, use.content + bytes([count]) * count, use.aad)
