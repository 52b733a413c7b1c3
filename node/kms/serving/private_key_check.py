"""Validates a private key that is being imported, in a separate process.

`cryptography` holds the GIL while it parses a key and tests its primes. For RSA-4096 that takes 0.4 s, which is long
enough for a leader to lose leadership, and a maliciously crafted key takes far longer.
"""

import sys
from base64 import encodebytes
from typing import Final

from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from keycluster.cluster.crypto.key_pairs import RSA_EXPONENT
from keycluster.cluster.key_formats import CURVES, pkcs8
from keycluster.cluster.key_specs import KEY_SPECS, Family, KeySpec
from keycluster.node.common.system.hardening import harden

RSA_EXPONENT_BITS_MAX: Final = 33
"""Limits the cost of public-key operations, which grows with the exponent and is paid on the event loop."""
PRIMES_DIFFER_WITHIN_BITS: Final = 100


def encode_request(spec: KeySpec, material: bytes) -> bytes:
    return f"{spec.name} ".encode() + material


def answer(asked: bytes) -> bytes:
    """Returns the key in its canonical encoding, or empty bytes unless it is a valid PKCS #8 key of the given spec."""
    name, _, material = asked.partition(b" ")
    spec, label = KEY_SPECS[name.decode()], b"PRIVATE KEY-----\n"
    # Given DER, the library would also accept formats other than PKCS #8, which AWS rejects.
    pem = b"-----BEGIN " + label + encodebytes(material) + b"-----END " + label
    try:
        key = load_pem_private_key(pem, None, unsafe_skip_rsa_key_validation=True)
        return pkcs8(_rebuilt(spec, key))
    except ValueError, TypeError, UnsupportedAlgorithm, InternalError:
        return b""


def _rebuilt(spec: KeySpec, key: PrivateKeyTypes) -> PrivateKeyTypes:
    """Rebuilds the key from its numbers, so that the library checks their consistency. Raises ValueError."""
    match spec.family, key:
        case Family.RSA, rsa.RSAPrivateKey() if key.key_size == spec.size and _is_strong(key):
            return key.private_numbers().private_key()
        case Family.ECC, ec.EllipticCurvePrivateKey() if key.curve.name == CURVES[spec.name].name:
            return key.private_numbers().private_key()
        case Family.EDWARDS, ed25519.Ed25519PrivateKey():
            return key
    raise ValueError(f"no sound key of {spec.name}")


def _is_strong(key: rsa.RSAPrivateKey) -> bool:
    """Whether the key meets FIPS 186-5, A.1.1: primes of equal size that aren't close, and no small exponent."""
    numbers, half = key.private_numbers(), key.key_size // 2
    return (
        RSA_EXPONENT <= numbers.public_numbers.e < 1 << RSA_EXPONENT_BITS_MAX
        and numbers.p.bit_length() == numbers.q.bit_length() == half
        and abs(numbers.p - numbers.q) > 1 << (half - PRIMES_DIFFER_WITHIN_BITS)
        and 1 << half < numbers.d < numbers.public_numbers.n
    )


if __name__ == "__main__":
    harden()
    sys.stdout.buffer.write(answer(sys.stdin.buffer.read()))
