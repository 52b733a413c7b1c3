"""Labels crypto users' keys in a PKCS #11 token, and verifies that an object is the key that its label names.

The label is the key's type and name. As in `objects.py`, CKA_ID has a check value for the key (the *proof*), followed
by an HMAC that shows that this node stored the key. The proof is:

    AES   a nonce and the GCM tag of an empty message
    HMAC  the start of the HMAC-SHA-256 of a constant, of the same length as the proof of an AES key
    EC    the public key, as a compressed point
    RSA   the SHA-256 digest of the public key, which the private key's attributes contain

To verify a private key, the token signs a random digest with it, and the signature is checked against the public key
that the proof identifies. So an attacker gains nothing by copying a valid CKA_ID to a key of their own.
"""

import hashlib
import hmac
import os
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from keycluster.cluster.wire.hsm_mechanisms import CURVE_OIDS, Hash, KeyType
from keycluster.cluster.wire.pkcs11 import CKA
from keycluster.node.common.pkcs11.module import Pkcs11Error
from keycluster.node.common.pkcs11.structures import Mechanisms
from keycluster.node.hsm.token.operation_checks import size_of
from keycluster.node.hsm.token.pkcs11.application_operations import operate
from keycluster.node.hsm.token.pkcs11.objects import PROOF_AAD, PROOF_BYTES, OpenToken
from keycluster.node.hsm.token.public_keys import (
    CURVES,
    PublicKey,
    load_point,
    pairwise_test,
    passes_pairwise_test,
    public_der,
)

_DIGEST_BYTES: Final = 32


def proof_of(public_key: PublicKey) -> bytes:
    if isinstance(public_key, rsa.RSAPublicKey):
        return hashlib.sha256(public_der(public_key)).digest()
    return public_key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)


def prove_secret_key(token: OpenToken, key_type: KeyType, key: int) -> bytes:
    if key_type.is_aes:
        return token.prove(key)
    return token.module.sign(token.session, key, PROOF_AAD, Mechanisms.hmac(Hash.SHA256))[:PROOF_BYTES]


def read_public_key(token: OpenToken, key_type: KeyType, object_: int) -> PublicKey | None:
    """Returns the public key in a public key object or an RSA private key object, or None if it is invalid."""
    if key_type.is_ec:
        [point] = token.module.attributes(token.session, object_, (CKA.EC_POINT,))
        # The standard puts a DER header before the point, but some modules don't.
        return load_point(key_type, (point or b"")[-1 - 2 * size_of(key_type) :])
    modulus, exponent = token.module.attributes(token.session, object_, (CKA.MODULUS, CKA.PUBLIC_EXPONENT))
    try:
        return rsa.RSAPublicNumbers(int.from_bytes(exponent or b""), int.from_bytes(modulus or b"")).public_key()
    except ValueError:
        return None


def is_whole(token: OpenToken, key_type: KeyType, key: int, proof: bytes) -> bool:
    """Whether a key in the token is complete, and not the partial object that an interrupted import leaves.

    It compares the key with `proof`, the key's stored check value. For a private key this is much faster than the full
    check, `is_proved`, because it makes no test signature.
    """
    if key_type.is_symmetric:
        return is_proved(token, key_type, key, proof)
    return _public_key(token, key_type, key, proof) is not None


def is_proved(token: OpenToken, key_type: KeyType, key: int, proof: bytes) -> bool:
    """Whether a key in the token matches `proof`, the key check value stored in the key's CKA_ID.

    Returns False if the PKCS #11 module reports any error.
    """
    if key_type.is_aes:
        return token.is_proved(key, proof)
    digest = os.urandom(_DIGEST_BYTES)
    try:
        if key_type is KeyType.HMAC:
            return hmac.compare_digest(prove_secret_key(token, key_type, key), proof)
        public_key = _public_key(token, key_type, key, proof)
        return public_key is not None and passes_pairwise_test(
            public_key, operate(token, key_type, key, pairwise_test(key_type, digest)), digest
        )
    except Pkcs11Error:
        return False


def _public_key(token: OpenToken, key_type: KeyType, key: int, proof: bytes) -> PublicKey | None:
    if key_type.is_rsa:
        public_key = read_public_key(token, key_type, key)
        return public_key if public_key is not None and proof_of(public_key) == proof else None
    if token.module.attributes(token.session, key, (CKA.EC_PARAMS,)) != [CURVE_OIDS[key_type]]:
        return None
    return ec.EllipticCurvePublicKey.from_encoded_point(CURVES[key_type], proof)
