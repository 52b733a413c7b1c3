"""AES-CBC and AES-CTR for input of any length.

An HSM encrypts at most `DATA_BYTES_MAX` bytes per request, and keeps no state between requests. So this module splits
the input, carries the IV or counter from one request to the next, and handles the padding.
"""

from dataclasses import dataclass, field, replace
from typing import Final, Self

from cryptography.hazmat.primitives.padding import PKCS7

from keycluster.client.hsm.pkcs11.types import Pkcs11Error, Steps
from keycluster.cluster.wire.hsm_applications import UseKey
from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES, CTR, DATA_BYTES_MAX, Mechanism, Operation
from keycluster.cluster.wire.pkcs11 import CKR

BLOCK_BITS: Final = 8 * AES_BLOCK_BYTES


@dataclass(frozen=True, slots=True)
class BlockMode:
    """The state of a multi-part AES-CBC or AES-CTR operation between two PKCS #11 calls.

    The state is immutable, so that an application whose output buffer was too small can repeat its call.
    """

    key: bytes
    mechanism: Mechanism
    nonce: bytes
    """The IV or the counter block for the next block."""
    is_padded: bool = False
    blocks_left: int = 1 << BLOCK_BITS
    """The number of blocks until CTR's counter would overflow."""
    pending: bytes = field(default=b"", repr=False)
    """Input that doesn't fill a block yet, or the block that may hold the padding."""

    @property
    def is_output_size_exact(self) -> bool:
        return not (self.is_padded and self.mechanism is Mechanism.AES_CBC_DECRYPT)

    def output_bytes(self, input_bytes: int, *, is_last: bool) -> int:
        size = len(self.pending) + input_bytes
        rest = size % AES_BLOCK_BYTES
        is_decrypting = self.mechanism in (Mechanism.AES_CBC_DECRYPT, Mechanism.AES_CTR_DECRYPT)
        error = CKR.ENCRYPTED_DATA_LEN_RANGE if is_decrypting else CKR.DATA_LEN_RANGE
        if size > self.blocks_left * AES_BLOCK_BYTES:
            raise Pkcs11Error(error, "the counter of AES-CTR would overflow")
        if not is_last:
            return size - (rest or (AES_BLOCK_BYTES if size and self.is_padded and is_decrypting else 0))
        if self.is_padded and not is_decrypting:
            return size - rest + AES_BLOCK_BYTES
        if self.mechanism not in CTR and (rest or (self.is_padded and not size)):
            raise Pkcs11Error(error)
        return size

    def run(self, data: bytes, *, is_last: bool) -> Steps[tuple[bytes, Self]]:
        size, content = self.output_bytes(len(data), is_last=is_last), self.pending + data
        content += bytes([size - len(content)]) * (size - len(content)) if size > len(content) else b""  # PKCS #7
        nonce, outputs = self.nonce, []
        for start in range(0, size, DATA_BYTES_MAX):
            part = content[start : min(start + DATA_BYTES_MAX, size)]
            outputs.append((yield UseKey(self.key, Operation(self.mechanism, part, nonce=nonce))))
            if self.mechanism in CTR:
                counter = int.from_bytes(nonce) + len(part) // AES_BLOCK_BYTES
                nonce = (counter % (1 << BLOCK_BITS)).to_bytes(AES_BLOCK_BYTES)
            else:
                nonce = (outputs[-1] if self.mechanism is Mechanism.AES_CBC_ENCRYPT else part)[-AES_BLOCK_BYTES:]
        output = b"".join(outputs)
        if is_last and not self.is_output_size_exact:
            output = _unpadded(output)
        blocks_left = self.blocks_left - size // AES_BLOCK_BYTES
        return output, replace(self, nonce=nonce, blocks_left=blocks_left, pending=content[size:])


def _unpadded(plaintext: bytes) -> bytes:
    unpadder = PKCS7(BLOCK_BITS).unpadder()
    try:
        return unpadder.update(plaintext) + unpadder.finalize()
    except ValueError:
        raise Pkcs11Error(CKR.ENCRYPTED_DATA_INVALID) from None
