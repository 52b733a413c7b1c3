"""Parses, validates and uses crypto users' keys in memory, for the token that is implemented in software.

Key material is PKCS #8 (DER) for a private key, and the bytes of a secret key. The `cryptography` library releases the
GIL while it computes, so these functions can run in a thread. It draws ECDSA nonces and PSS salts from its own random
source.
"""

import hmac
from collections.abc import Callable, Mapping
from typing import Any, Final

from cryptography.exceptions import InternalError, InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import NoDigestInfo, Prehashed, decode_dss_signature
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap_with_padding
from cryptography.hazmat.primitives.serialization import load_der_private_key

from keycluster.cluster.environment import Entropy
from keycluster.cluster.key_formats import pkcs8
from keycluster.cluster.key_specs import KEY_SPECS
from keycluster.cluster.wire.hsm_mechanisms import CBC, CTR, USAGES, Hash, KeyType, Mechanism, Operation, Usage
from keycluster.node.hsm.token.interface import (
    IMPORT_REFUSED,
    CiphertextRefused,
    KeyNotAccepted,
    MechanismRefused,
    TokenError,
)
from keycluster.node.hsm.token.operation_checks import GCM_REFUSED, OAEP_REFUSED, check_operation, size_of, verify_mac
from keycluster.node.hsm.token.public_keys import (
    load_public_key,
    names_algorithm,
    pairwise_test,
    passes_pairwise_test,
    public_der,
)


class SecretKey:
    """An AES or HMAC key. Its repr shows no material."""

    def __init__(self, key_type: KeyType, material: bytes) -> None:
        self.material = material
        if key_type.is_aes:
            self.gcm = AESGCM(material)


LoadedKey = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | SecretKey

IMPORT_KEY_TYPE: Final = KeyType.RSA_3072
IMPORT_HASH: Final = Hash.SHA256

_HASHES: Final[Mapping[Hash, hashes.HashAlgorithm]] = {hash_: getattr(hashes, hash_.name)() for hash_ in Hash}


def new_material(key_type: KeyType, entropy: Entropy) -> bytes:
    """Generates a key, which can take seconds for RSA."""
    if key_type.is_symmetric:
        return entropy.random_bytes(key_type.bits // 8)
    if key_type is KeyType.SECP256K1:
        return entropy.new_private_key(KEY_SPECS["ECC_SECG_P256K1"])
    return entropy.new_private_key(KEY_SPECS[f"{'RSA_' if key_type.is_rsa else 'ECC_NIST_P'}{key_type.bits}"])


def load_key(key_type: KeyType, material: bytes) -> LoadedKey:
    """Parses key material that came from `new_material` or has passed `checked_material`."""
    if key_type.is_symmetric:
        return SecretKey(key_type, material)
    # Validating an RSA key's primes would hold the GIL for up to half a second.
    key = load_der_private_key(material, None, unsafe_skip_rsa_key_validation=True)
    assert isinstance(key, rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey)
    return key


def public_key_of(key: LoadedKey) -> bytes:
    return b"" if isinstance(key, SecretKey) else public_der(key.public_key())


def unwrap_import(import_key: rsa.RSAPrivateKey, wrapped: bytes) -> bytes:
    """Decrypts key material that a client wrapped for import with CKM_RSA_AES_KEY_WRAP. Raises `KeyNotAccepted`."""
    size = import_key.key_size // 8
    try:
        carrier = import_key.decrypt(wrapped[:size], _oaep(IMPORT_HASH, b""))
        return aes_key_unwrap_with_padding(carrier, wrapped[size:])
    except ValueError, InvalidUnwrap:
        raise KeyNotAccepted(IMPORT_REFUSED) from None


def checked_material(key_type: KeyType, material: bytes, public_key: bytes) -> bytes:
    """Validates an imported key against its type and public key, and returns it in canonical form."""
    if key_type.is_symmetric:
        if len(material) * 8 != key_type.bits or public_key:
            raise KeyNotAccepted(IMPORT_REFUSED)
        return material
    public = load_public_key(key_type, public_key)
    try:
        key = load_key(key_type, material) if names_algorithm(key_type, material) else None
    except ValueError, TypeError, UnsupportedAlgorithm, InternalError:
        key = None
    if key is not None and public_key_of(key) == public_der(public) and _is_consistent(key):
        signature = operate(key_type, key, pairwise_test(key_type))
        if isinstance(signature, bytes) and passes_pairwise_test(public, signature):
            return pkcs8(key)
    raise KeyNotAccepted(IMPORT_REFUSED)


def _is_consistent(key: LoadedKey) -> bool:
    """Whether an RSA private key's components are consistent with each other (RFC 8017, 3.2).

    It doesn't test that the factors are prime. A later test signature rules out composite ones.
    """
    if not isinstance(key, rsa.RSAPrivateKey):
        return True
    numbers = key.private_numbers()
    p, q, d, e, n = numbers.p, numbers.q, numbers.d, numbers.public_numbers.e, numbers.public_numbers.n
    return (
        p * q == n
        and n % 2 == 1
        and max(p, q, d) < n
        and (numbers.dmp1, numbers.dmq1) == (d % (p - 1), d % (q - 1))
        and e * d % (p - 1) == e * d % (q - 1) == numbers.iqmp * q % p == 1
        and numbers.iqmp < p
    )


def operate(key_type: KeyType, key: LoadedKey, operation: Operation) -> bytes | TokenError:
    try:
        check_operation(key_type, operation)
        return _OPERATIONS[operation.mechanism](key_type, key, operation)
    except TokenError as error:
        return error
    except ValueError, InternalError:
        return MechanismRefused(f"the input or parameters of {operation.mechanism} don't fit a {key_type} key")


def _sign_pkcs1(_key_type: KeyType, key: rsa.RSAPrivateKey, operation: Operation) -> bytes:
    return key.sign(operation.data, padding.PKCS1v15(), NoDigestInfo())


def _sign_pss(_key_type: KeyType, key: rsa.RSAPrivateKey, operation: Operation) -> bytes:
    hash_ = _HASHES[operation.hash]
    return key.sign(operation.data, padding.PSS(padding.MGF1(hash_), operation.salt_bytes), Prehashed(hash_))


def _sign_ecdsa(key_type: KeyType, key: ec.EllipticCurvePrivateKey, operation: Operation) -> bytes:
    # The library only compares the digest's length with the hash's, and SHAKE can have any length.
    signature = key.sign(operation.data, ec.ECDSA(Prehashed(hashes.SHAKE256(len(operation.data)))))
    size = size_of(key_type)
    r, s = decode_dss_signature(signature)
    return r.to_bytes(size) + s.to_bytes(size)


def _decrypt_oaep(_key_type: KeyType, key: rsa.RSAPrivateKey, operation: Operation) -> bytes:
    try:
        return key.decrypt(operation.data, _oaep(operation.hash, operation.aad))
    except ValueError:
        raise CiphertextRefused(OAEP_REFUSED) from None


def _decrypt_pkcs1(_key_type: KeyType, key: rsa.RSAPrivateKey, operation: Operation) -> bytes:
    """Decrypts with RSA and PKCS #1 v1.5 padding.

    Invalid padding gives pseudo-random bytes instead of an error (implicit rejection). That needs OpenSSL 3.2 or later,
    which the wheels of `cryptography` include.
    """
    try:
        return key.decrypt(operation.data, padding.PKCS1v15())
    except ValueError:
        raise CiphertextRefused(OAEP_REFUSED) from None


def _oaep(hash_: Hash, label: bytes) -> padding.OAEP:
    return padding.OAEP(padding.MGF1(_HASHES[hash_]), _HASHES[hash_], label or None)


def _agree(_key_type: KeyType, key: ec.EllipticCurvePrivateKey, operation: Operation) -> bytes:
    return key.exchange(ec.ECDH(), ec.EllipticCurvePublicKey.from_encoded_point(key.curve, operation.data))


def _encrypt_gcm(_key_type: KeyType, key: SecretKey, operation: Operation) -> bytes:
    return key.gcm.encrypt(operation.nonce, operation.data, operation.aad)


def _decrypt_gcm(_key_type: KeyType, key: SecretKey, operation: Operation) -> bytes:
    try:
        return key.gcm.decrypt(operation.nonce, operation.data, operation.aad)
    except InvalidTag:
        raise CiphertextRefused(GCM_REFUSED) from None


def _run_block_mode(_key_type: KeyType, key: SecretKey, operation: Operation) -> bytes:
    mode = modes.CBC(operation.nonce) if operation.mechanism in CBC else modes.CTR(operation.nonce)
    cipher = Cipher(algorithms.AES(key.material), mode)
    context = cipher.encryptor() if USAGES[operation.mechanism] is Usage.ENCRYPT else cipher.decryptor()
    return context.update(operation.data) + context.finalize()


def _sign_hmac(_key_type: KeyType, key: SecretKey, operation: Operation) -> bytes:
    return hmac.digest(key.material, operation.data, operation.hash)


def _verify_hmac(_key_type: KeyType, key: SecretKey, operation: Operation) -> bytes:
    return verify_mac(operation, lambda message: hmac.digest(key.material, message, operation.hash))


_OPERATIONS: Final[Mapping[Mechanism, Callable[[KeyType, Any, Operation], bytes]]] = {
    Mechanism.RSA_PKCS1: _sign_pkcs1,
    Mechanism.RSA_PSS: _sign_pss,
    Mechanism.ECDSA: _sign_ecdsa,
    Mechanism.RSA_OAEP: _decrypt_oaep,
    Mechanism.ECDH: _agree,
    Mechanism.AES_GCM_ENCRYPT: _encrypt_gcm,
    Mechanism.AES_GCM_DECRYPT: _decrypt_gcm,
    Mechanism.RSA_PKCS1_DECRYPT: _decrypt_pkcs1,
    **dict.fromkeys((*CBC, *CTR), _run_block_mode),
    Mechanism.HMAC_SIGN: _sign_hmac,
    Mechanism.HMAC_VERIFY: _verify_hmac,
}
