"""What Sign, Verify and the MAC operations are sent for a file.

A node takes 4,096 bytes. Where the algorithm allows it the file is hashed here, and a short one too: its content never
leaves this machine, and a policy on kms:MessageType treats all sizes alike. The signature is that of the file itself.
"""

import hashlib
from collections.abc import Callable, Iterator
from typing import BinaryIO, Final

from keycluster.cli.output import CommandFailed
from keycluster.cluster.key_specs import DIGEST, EXTERNAL_MU, RAW

MESSAGE_BYTES_MAX: Final = 4096
PIECE_BYTES: Final = 1 << 20
ED25519: Final = "ED25519_SHA_512"
ML_DSA: Final = "ML_DSA_SHAKE_256"
MU_BYTES: Final = 64


def message_to_sign(
    source: BinaryIO, algorithm: str, public_key: bytes, progress: Callable[[int], None]
) -> tuple[bytes, str]:
    """The message and its type. Only ML-DSA needs `public_key`. Raises CommandFailed or OSError."""
    if algorithm == ED25519:
        return whole_message(source, "Ed25519", hint="RSA, ECDSA and ML-DSA keys sign files of any size"), RAW
    if algorithm == ML_DSA:
        return _mu(_pieces(source, progress), public_key), EXTERNAL_MU
    digest = hashlib.new(f"sha{algorithm.rpartition('_SHA_')[2]}")
    for piece in _pieces(source, progress):
        digest.update(piece)
    return digest.digest(), DIGEST


def whole_message(source: BinaryIO, scheme: str, *, hint: str) -> bytes:
    """For schemes that the node has to give the message itself. Raises CommandFailed or OSError."""
    message = source.read(MESSAGE_BYTES_MAX + 1)
    if not 0 < len(message) <= MESSAGE_BYTES_MAX:
        size = "is longer" if message else "is empty"
        raise CommandFailed(f"{scheme} takes 1 to {MESSAGE_BYTES_MAX:,} bytes, and the input {size}", hint=hint)
    return message


def _pieces(source: BinaryIO, progress: Callable[[int], None]) -> Iterator[bytes]:
    done = 0
    while piece := source.read(PIECE_BYTES):
        yield piece
        done += len(piece)
        progress(done)


def _mu(pieces: Iterator[bytes], public_key: bytes) -> bytes:
    """The message representative of FIPS 204, algorithms 2 and 7, with an empty context."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

    bare_key = load_der_public_key(public_key).public_bytes(Encoding.Raw, PublicFormat.Raw)
    mu = hashlib.shake_256(hashlib.shake_256(bare_key).digest(MU_BYTES))
    mu.update(b"\x00\x00")  # Pure ML-DSA, and the context's length.
    for piece in pieces:
        mu.update(piece)
    return mu.digest(MU_BYTES)
