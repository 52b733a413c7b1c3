"""Wraps a key for import into an HSM cluster, so that only an HSM node's token can unwrap it."""

import os
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.keywrap import aes_key_wrap_with_padding
from cryptography.hazmat.primitives.serialization import load_der_public_key

from keycluster.cluster.wire.hsm_mechanisms import ImportKey

CARRIER_KEY_BYTES: Final = 32


def wrap_key(material: bytes, to: ImportKey) -> bytes:
    """Wraps a private key (PKCS #8, DER) or the bytes of a secret key, in the format that `ImportKey` describes."""
    public_key = load_der_public_key(to.public_key)
    if not isinstance(public_key, rsa.RSAPublicKey):
        raise TypeError("the member's import key is not an RSA key")
    algorithm = getattr(hashes, to.hash.name)()
    carrier = os.urandom(CARRIER_KEY_BYTES)
    wrapped_carrier = public_key.encrypt(carrier, padding.OAEP(padding.MGF1(algorithm), algorithm, None))
    return wrapped_carrier + aes_key_wrap_with_padding(carrier, material)
