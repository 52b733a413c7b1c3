"""Validates requests to create or use a crypto user's key, before they reach the HSM's token.

Invalid input therefore causes the same error whichever kind of token the node uses.
"""

from collections.abc import Sequence
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_allowed_mechanisms import (
    allowed_mechanisms,
    is_allowed,
    mechanism_name,
    possible_mechanisms,
)
from keycluster.cluster.wire.hsm_applications import ContentType
from keycluster.cluster.wire.hsm_mechanisms import (
    CBC,
    CTR,
    DATA_BYTES_MAX,
    GCM_NONCE_BYTES,
    GCM_TAG_BYTES,
    HASH_BYTES,
    USAGES,
    KeyType,
    Mechanism,
    Operation,
    mechanisms_of,
    possible_usage,
)
from keycluster.node.hsm.token.operation_checks import block_mode_problem
from keycluster.node.hsm.token.public_keys import CURVES, names_algorithm

PUBLIC_MODULUS_BITS: Final = range(2_048, 16_385)
PKCS1_PADDING_BYTES: Final = 11
ECDSA_DIGEST_BYTES_MAX: Final = 1_024
_MECHANISMS: Final = {key_type: mechanisms_of(key_type) for key_type in KeyType}
_USAGES: Final = {mechanism: int(usage) for mechanism, usage in USAGES.items()}


def check_usage(key_type: KeyType, usage: int) -> None:
    possible = possible_usage(key_type)
    if usage & ~int(possible):
        names = " and ".join(str(flag.name).lower() for flag in possible)
        raise HsmRefusal(HsmCode.INVALID, f"a key of type {key_type} can only {names}")


def check_mechanisms(key_type: KeyType, listed: Sequence[int]) -> None:
    """Raises `HsmRefusal` if a key's CKA_ALLOWED_MECHANISMS (`listed`) has no mechanism that works with `key_type`.

    An empty list is accepted. Otherwise one working mechanism is enough. The other entries are tolerated because
    applications often list mechanisms that these HSMs don't offer, such as key wrapping.
    """
    if listed and not set(listed) & set(possible_mechanisms(key_type)):
        raise HsmRefusal(HsmCode.INVALID, f"none of the allowed mechanisms works with a key of type {key_type}")


def key_type_of(public_key: object) -> KeyType | None:
    """Returns the `KeyType` of a public key object from the `cryptography` library, or None if it is unsupported."""
    if isinstance(public_key, rsa.RSAPublicKey):
        return next((each for each in KeyType if each.is_rsa and each.bits == public_key.key_size), None)
    if isinstance(public_key, ec.EllipticCurvePublicKey):
        return next((each for each, curve in CURVES.items() if curve.name == public_key.curve.name), None)
    return None


def canonical_public_key(key_type: KeyType, public_key: bytes) -> bytes:
    """Parses the public half of a key pair that is being imported, and re-encodes it as a DER SubjectPublicKeyInfo.

    Raises `HsmRefusal` if `public_key` is malformed, or isn't a key of type `key_type`. Returns b"" if `key_type` is
    symmetric.
    """
    if key_type.is_symmetric:
        return b""
    try:
        loaded = load_der_public_key(public_key)
    except ValueError, UnsupportedAlgorithm:
        raise HsmRefusal(HsmCode.INVALID, "the public key is not a SubjectPublicKeyInfo in DER") from None
    if key_type_of(loaded) is not key_type:
        raise HsmRefusal(HsmCode.INVALID, f"the public key is not of type {key_type}")
    return loaded.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def check_content(content_type: ContentType, content: bytes) -> None:
    if content_type is ContentType.CERTIFICATE:
        _check_certificate(content)
    elif content_type is ContentType.PUBLIC_KEY:
        _check_public_key(content)


def _check_public_key(der: bytes) -> None:
    try:
        is_known = names_algorithm(KeyType.RSA_2048, der) or names_algorithm(KeyType.P256, der)
        key = load_der_public_key(der) if is_known else None
    except ValueError, UnsupportedAlgorithm:
        key = None
    if key_type_of(key) is None and not (isinstance(key, rsa.RSAPublicKey) and key.key_size in PUBLIC_MODULUS_BITS):
        text = "a public key must be a SubjectPublicKeyInfo in DER: RSA of 2048 to 16384 bits, or on a supported curve"
        raise HsmRefusal(HsmCode.INVALID, text)


def _check_certificate(certificate: bytes) -> None:
    try:
        x509.load_der_x509_certificate(certificate)
    except ValueError, x509.InvalidVersion:
        raise HsmRefusal(HsmCode.INVALID, "this is not an X.509 certificate in DER") from None


def check_operation(key_type: KeyType, usage: int, listed: Sequence[int], operation: Operation) -> None:
    """Raises `HsmRefusal` unless a key may perform `operation`, and the operation's input is valid for the key.

    The key is described by its type, its usage flags, and `listed`, its CKA_ALLOWED_MECHANISMS.
    """
    mechanism = operation.mechanism
    if mechanism not in _MECHANISMS[key_type]:
        raise HsmRefusal(HsmCode.MECHANISM_INVALID, f"{mechanism} doesn't work with a key of type {key_type}")
    if not usage & _USAGES[mechanism]:
        raise HsmRefusal(HsmCode.USAGE_NOT_ALLOWED, f"the key may not {str(USAGES[mechanism].name).lower()}")
    if not is_allowed(key_type, listed, operation):
        names = ", ".join(map(mechanism_name, allowed_mechanisms(key_type, listed)))
        raise HsmRefusal(HsmCode.USAGE_NOT_ALLOWED, f"the key allows only {names}")
    if key_type is KeyType.HMAC:
        mac_bytes = HASH_BYTES[operation.hash] if mechanism is Mechanism.HMAC_VERIFY else 0
        _check_length(operation, mac_bytes, mac_bytes + DATA_BYTES_MAX)
    elif mechanism in CBC or mechanism in CTR:
        _check_length(operation, 1, DATA_BYTES_MAX)
        if problem := block_mode_problem(operation):
            raise HsmRefusal(HsmCode.MECHANISM_INVALID, problem)
    elif key_type.is_ec:
        _check_ec(key_type, operation)
    elif key_type.is_rsa:
        _check_rsa(key_type.bits // 8, operation)
    else:
        _check_gcm(operation)


def _check_ec(key_type: KeyType, operation: Operation) -> None:
    if operation.mechanism is Mechanism.ECDSA:
        _check_length(operation, 1, ECDSA_DIGEST_BYTES_MAX)
        return
    try:  # A module that accepts a point of another curve leaks the private key.
        ec.EllipticCurvePublicKey.from_encoded_point(CURVES[key_type], operation.data)
        is_valid = operation.data.startswith(b"\x04")
    except ValueError:
        is_valid = False
    if not is_valid:
        raise HsmRefusal(HsmCode.INVALID, f"the peer's key is not an uncompressed point on {key_type}")


def _check_rsa(modulus_bytes: int, operation: Operation) -> None:
    if operation.mechanism is Mechanism.RSA_PKCS1:
        _check_length(operation, 0, modulus_bytes - PKCS1_PADDING_BYTES)
    elif operation.mechanism is Mechanism.RSA_PSS:
        digest_bytes = HASH_BYTES[operation.hash]
        _check_length(operation, digest_bytes, digest_bytes)
        if operation.salt_bytes > modulus_bytes - digest_bytes - 2:
            raise HsmRefusal(HsmCode.MECHANISM_INVALID, "the salt is too long for the key")
    elif len(operation.data) != modulus_bytes:
        raise HsmRefusal(HsmCode.CIPHERTEXT_INVALID, f"a ciphertext for this key has {modulus_bytes} bytes")


def _check_gcm(operation: Operation) -> None:
    if len(operation.nonce) != GCM_NONCE_BYTES:
        raise HsmRefusal(HsmCode.MECHANISM_INVALID, f"AES-GCM needs a nonce of {GCM_NONCE_BYTES} bytes")
    if operation.mechanism is Mechanism.AES_GCM_ENCRYPT:
        _check_length(operation, 0, DATA_BYTES_MAX)
    elif len(operation.data) < GCM_TAG_BYTES:
        raise HsmRefusal(HsmCode.CIPHERTEXT_INVALID, "the ciphertext is too short")
    else:
        _check_length(operation, GCM_TAG_BYTES, DATA_BYTES_MAX + GCM_TAG_BYTES)


def _check_length(operation: Operation, least: int, most: int) -> None:
    if not least <= len(operation.data) <= most:
        allowed = f"{least:,}" if least == most else f"{least:,} to {most:,}"
        raise HsmRefusal(HsmCode.INVALID, f"{operation.mechanism} takes {allowed} bytes, not {len(operation.data):,}")
