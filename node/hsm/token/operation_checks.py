"""Checks an operation's input before a token sees it, so that all tokens reject the same input in the same way."""

import hmac
from collections.abc import Callable
from typing import Final

from keycluster.cluster.wire.hsm_mechanisms import (
    AES_BLOCK_BYTES,
    CBC,
    CTR,
    GCM_NONCE_BYTES,
    GCM_TAG_BYTES,
    HASH_BYTES,
    KeyType,
    Mechanism,
    Operation,
    mechanisms_of,
)
from keycluster.node.hsm.token.interface import CiphertextRefused, MechanismRefused
from keycluster.node.hsm.token.public_keys import load_point

OAEP_REFUSED: Final = "the ciphertext doesn't decrypt"
"""One message for every failure of RSA decryption, so that it can't serve as a padding oracle."""
GCM_REFUSED: Final = "the ciphertext doesn't verify"
MAC_REFUSED: Final = "the MAC doesn't verify"

_PKCS1_PADDING_BYTES: Final = 11
_SIZES: Final = {key_type: (key_type.bits + 7) // 8 for key_type in KeyType}
_MECHANISMS: Final = {key_type: mechanisms_of(key_type) for key_type in KeyType}


def size_of(key_type: KeyType) -> int:
    """Returns the length in bytes of an RSA key's modulus, an EC key's curve order, or a secret key."""
    return _SIZES[key_type]


def check_operation(key_type: KeyType, operation: Operation) -> None:
    """Checks that an operation's mechanism, parameters and input length are valid for a key of this type.

    Raises `CiphertextRefused` for a ciphertext or MAC of an impossible length, and `MechanismRefused` for any other
    problem.
    """
    mechanism, length, size = operation.mechanism, len(operation.data), _SIZES[key_type]
    if mechanism not in _MECHANISMS[key_type]:
        raise MechanismRefused(f"{mechanism} doesn't work with {key_type} keys")
    match mechanism:
        case Mechanism.ECDSA | Mechanism.RSA_PKCS1 if not length:
            raise MechanismRefused("the input to sign is empty")
        case Mechanism.RSA_PKCS1 if length > size - _PKCS1_PADDING_BYTES:
            raise MechanismRefused(f"{key_type} keys sign at most {size - _PKCS1_PADDING_BYTES} bytes")
        case Mechanism.RSA_PSS if length != HASH_BYTES[operation.hash]:
            raise MechanismRefused(f"a {operation.hash} digest has {HASH_BYTES[operation.hash]} bytes, not {length}")
        case Mechanism.RSA_PSS if operation.salt_bytes > size - length - 2:
            raise MechanismRefused(f"with this key and hash, the salt has at most {size - length - 2} bytes")
        case Mechanism.RSA_OAEP | Mechanism.RSA_PKCS1_DECRYPT if length != size:
            raise CiphertextRefused(OAEP_REFUSED)
        case Mechanism.ECDH if load_point(key_type, operation.data) is None:
            raise MechanismRefused(f"the peer's key is not an uncompressed point on {key_type}")
        case Mechanism.AES_GCM_ENCRYPT | Mechanism.AES_GCM_DECRYPT if len(operation.nonce) != GCM_NONCE_BYTES:
            raise MechanismRefused(f"the nonce must have {GCM_NONCE_BYTES} bytes")
        case Mechanism.AES_GCM_DECRYPT if length < GCM_TAG_BYTES:
            raise CiphertextRefused(GCM_REFUSED)
        case Mechanism.HMAC_VERIFY if length < HASH_BYTES[operation.hash]:
            raise CiphertextRefused(MAC_REFUSED)
        case _ if problem := block_mode_problem(operation):
            raise MechanismRefused(problem)


def block_mode_problem(operation: Operation) -> str:
    """Validates the input of an AES-CBC or AES-CTR operation, and returns a description of any problem.

    Returns "" if the input is valid, and for all other mechanisms.
    """
    mechanism, (blocks, rest) = operation.mechanism, divmod(len(operation.data), AES_BLOCK_BYTES)
    if mechanism not in CBC and mechanism not in CTR:
        return ""
    if len(operation.nonce) != AES_BLOCK_BYTES:
        return f"{mechanism} needs a nonce of {AES_BLOCK_BYTES} bytes"
    if not operation.data:
        return "the input is empty"
    if mechanism in CBC:
        return f"{mechanism} takes whole blocks of {AES_BLOCK_BYTES} bytes" if rest else ""
    is_overflow = int.from_bytes(operation.nonce) + blocks + bool(rest) > 1 << 8 * AES_BLOCK_BYTES
    return "the counter would overflow" if is_overflow else ""


def verify_mac(operation: Operation, sign: Callable[[bytes], bytes]) -> bytes:
    """Verifies the HMAC in `operation.data`, which holds a message followed by its MAC.

    `sign` computes a message's correct MAC. Returns b"" if the two MACs match, and otherwise raises
    `CiphertextRefused`.
    """
    size = HASH_BYTES[operation.hash]
    if not hmac.compare_digest(sign(operation.data[:-size]), operation.data[-size:]):
        raise CiphertextRefused(MAC_REFUSED)
    return b""
