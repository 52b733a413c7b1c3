"""Reads the inputs of `sign`, `verify` and `mac`: messages, and saved signatures and MACs.

A node accepts at most 4,096 bytes. If the algorithm allows it, the file is hashed locally, even a short one. So its
content never leaves this machine, and a policy on kms:MessageType treats all sizes alike. The result is still a
signature of the file itself.
"""

import base64
import hashlib
import json
import re
from collections.abc import Callable, Iterator
from typing import BinaryIO, Final, NamedTuple

lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from keycluster.cli.common.output import CommandFailed
from keycluster.cluster.key_specs import DIGEST, EXTERNAL_MU, RAW
from keycluster.host.text import read_text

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
    """Reads the message for a scheme that can't sign a digest. Raises CommandFailed or OSError."""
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
    bare_key = load_der_public_key(public_key).public_bytes(Encoding.Raw, PublicFormat.Raw)
    mu = hashlib.shake_256(hashlib.shake_256(bare_key).digest(MU_BYTES))
    mu.update(b"\x00\x00")  # Pure ML-DSA, and the context's length.
    for piece in pieces:
        mu.update(piece)
    return mu.digest(MU_BYTES)


_HEX: Final = re.compile(r"(?:0x)?((?:[0-9a-fA-F]{2})+)")
_FROM_URL_SAFE: Final = str.maketrans("-_", "+/")


class SavedSignature(NamedTuple):
    content: bytes
    algorithm: str | None = None
    """The algorithm named in the JSON. Its key id is always ignored, because a forger could choose it."""


def read_saved(content: bytes, *, member: str, algorithm_member: str) -> SavedSignature:
    """Decodes raw bytes, hex, Base64, or an AWS response in JSON. Raises ValueError if the JSON lacks `member`."""
    try:
        text = read_text(content).strip()
        answer = json.loads(text) if text.startswith("{") else None
    except ValueError, RecursionError:
        return SavedSignature(content)
    if answer is None:
        return SavedSignature(_decoded(text.strip('"')) or content)  # The AWS CLI's --query leaves the quotes.
    found, algorithm = answer.get(member), answer.get(algorithm_member)
    decoded = _decoded(found) if isinstance(found, str) else None
    if not decoded:
        raise ValueError(f"the JSON has no {member} in Base64")
    return SavedSignature(decoded, algorithm if isinstance(algorithm, str) else None)


def _decoded(text: str) -> bytes | None:
    joined = "".join(text.split())
    if digits := _HEX.fullmatch(joined):
        return bytes.fromhex(digits[1])
    try:
        return base64.b64decode(joined.translate(_FROM_URL_SAFE) + "=" * (-len(joined) % 4), validate=True)
    except ValueError:
        return None
