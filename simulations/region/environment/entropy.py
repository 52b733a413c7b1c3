"""Seeded randomness, with deterministic stand-ins for HPKE and RSA key generation.

`cryptography` generates the ephemeral key of an HPKE wrap internally, so the real one isn't reproducible. The stand-in
has the same sizes and behaviour: unwrapping needs the recipient's key pair and the same `info`, any modified byte is
detected, and two wraps of the same content differ. It isn't secure: the public key alone can open it.

Key pairs are real, and ECDSA derives its nonces by RFC 6979. The library accepts no external randomness for PSS, OAEP,
ML-DSA signatures or ML-KEM encapsulation, so a run that uses one of these fails, because it wouldn't be reproducible.
"""

import hashlib
import random
from functools import cache

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from keycluster.cluster.crypto import key_pairs
from keycluster.cluster.crypto.key_pairs import RSA_EXPONENT, SEEDED, PrivateKey, PublicKey
from keycluster.cluster.environment import WrapError, WrapKeyPair
from keycluster.cluster.key_formats import CURVES, pkcs8
from keycluster.cluster.key_specs import Family, KeySpec
from keycluster.simulations.region.environment.guards import EnvironmentBypassed

KEY_BYTES = 32  # The size of an X25519 private, public and encapsulated key.
HYBRID_PRIVATE_BYTES, HYBRID_PUBLIC_BYTES, HYBRID_ENCAPSULATED_BYTES = 96, 1216, 1120
ENCAPSULATED_BYTES = {KEY_BYTES: KEY_BYTES, HYBRID_PUBLIC_BYTES: HYBRID_ENCAPSULATED_BYTES}  # By the public key's size.
TAG_BYTES = 16
PRIMES = (
    "d1a16cf1b5115efa24485f82817e87be6be5c1e808515c9b0af0914e219f5202cf18979d7f4c6128765c92ec4a19529d"
    "0aa3c5fc99dc9bc0ef1469f95809dc6609d807d3f10400ab4ed324308f4cae1ad16721ab1456df1f59f18290427f62e4"
    "5a18956b2e721d7ab7995870d33f883fbb0a29475bce96e353632f9e43339faf91539d0770cfe7cebed2275296333311"
    "b675b7c129057a8fb202b991415318d8987f2e0a3107e622f2718b823c714bafb56492ab5be6f24cec3cdc8ff516b923",
    "f0a7348156f828edf411fb45d824e096750d77e45de2a7b98c330c84ed77beeecf407ed9f1c13be3baec11938afb09b4"
    "e0441a4b6e746cbb5918cc6dbe34a52ccde566bb0330a764c479ea308c54aa4749aab09843b93618dc377396dc99dfe6"
    "ae8ac0ca964a4865035d72c7389c098376656838fec0e1ca44fcf9ef80e95fdf7b5d6af03a087d2b652e8890e4fcec56"
    "0dd81e83a9320bc9e398391027da6ffd4e6ff1998311c72bac42bb50920a373f0351fbb94cd4d98a16ace49818484c6b",
)
"""The primes of the single RSA key that all simulated regions use, since `cryptography` can't generate one from a seed.
"""
RSA_BITS = 3072
_NONCE = bytes(12)  # May be constant, since each wrap has a key of its own.


class SimEntropy:
    """The `Entropy` interface. Its values follow from `seed` and from the earlier calls.

    A restarted process needs another seed, because the real one never repeats.
    """

    def __init__(self, seed: str) -> None:
        self._seed = seed
        self._random = random.Random(f"entropy/{seed}")
        self._jitters = 0

    def random_bytes(self, count: int) -> bytes:
        return self._random.randbytes(count)

    def jitter(self) -> random.Random:
        self._jitters += 1
        return random.Random(f"jitter/{self._seed}/{self._jitters}")

    def new_wrap_key_pair(self, *, hybrid: bool = False) -> WrapKeyPair:
        private = self.random_bytes(HYBRID_PRIVATE_BYTES if hybrid else KEY_BYTES)
        return WrapKeyPair(private=private, public=_public(private))

    def new_private_key(self, spec: KeySpec) -> bytes:
        match spec.family:
            case Family.RSA if spec.size == RSA_BITS:
                return _rsa_key()
            case Family.ECC:
                curve = CURVES[spec.name]
                return pkcs8(ec.derive_private_key(self._random.randrange(1, curve.group_order), curve))
            case Family.EDWARDS:
                return pkcs8(SEEDED[spec.name].from_private_bytes(self.random_bytes(32)))
            case Family.ML_DSA | Family.ML_KEM:
                seed = self.random_bytes(32 if spec.family is Family.ML_DSA else 64)
                return pkcs8(SEEDED[spec.name].from_seed_bytes(seed))
        raise _unrepeatable(spec.name)

    def sign(self, key: PrivateKey, algorithm: str, message: bytes, message_type: str) -> bytes:
        if key.spec.family is Family.ECC:
            (ecdsa,) = key_pairs.signature_parameters(key.spec, algorithm, message_type)
            return bytes(key.loaded.sign(message, ec.ECDSA(ecdsa.algorithm, deterministic_signing=True)))
        if key.spec.family is Family.EDWARDS or algorithm.startswith("RSASSA_PKCS1_"):
            return key_pairs.sign(key, algorithm, message, message_type)
        raise _unrepeatable(algorithm)

    def encrypt(self, key: PublicKey, algorithm: str, plaintext: bytes) -> bytes:
        raise _unrepeatable(algorithm)

    def encapsulate(self, key: PublicKey) -> tuple[bytes, bytes]:
        raise _unrepeatable(key.spec.name)

    def wrap(self, plaintext: bytes, *, to: bytes, info: bytes) -> bytes:
        if len(to) not in ENCAPSULATED_BYTES:
            raise WrapError("this is no public key to wrap to")
        encapsulated = self.random_bytes(ENCAPSULATED_BYTES[len(to)])
        return encapsulated + AESGCM(_key(to, encapsulated, info)).encrypt(_NONCE, plaintext, None)

    def unwrap(self, wrapped: bytes, *, key_pair: WrapKeyPair, info: bytes) -> bytes:
        public = _public(key_pair.private)
        size = ENCAPSULATED_BYTES[len(public)]
        if len(wrapped) < size + TAG_BYTES:
            raise WrapError("the wrapped key does not open")
        encapsulated, ciphertext = wrapped[:size], wrapped[size:]
        key = _key(public, encapsulated, info)
        try:
            return AESGCM(key).decrypt(_NONCE, ciphertext, None)
        except InvalidTag:
            raise WrapError("the wrapped key does not open") from None


def _unrepeatable(what: str) -> EnvironmentBypassed:
    return EnvironmentBypassed(f"{what} draws random bytes that follow from no seed")


@cache
def _rsa_key() -> bytes:
    p, q = (int(prime, 16) for prime in PRIMES)
    d = rsa.rsa_recover_private_exponent(RSA_EXPONENT, p, q)
    numbers = rsa.RSAPrivateNumbers(
        p,
        q,
        d,
        rsa.rsa_crt_dmp1(d, p),
        rsa.rsa_crt_dmq1(d, q),
        rsa.rsa_crt_iqmp(p, q),
        rsa.RSAPublicNumbers(RSA_EXPONENT, p * q),
    )
    return pkcs8(numbers.private_key(unsafe_skip_rsa_key_validation=True))


def _public(private: bytes) -> bytes:
    if len(private) == KEY_BYTES:
        return hashlib.sha256(b"public key of" + private).digest()
    return hashlib.shake_256(b"public key of" + private).digest(HYBRID_PUBLIC_BYTES)


def _key(public: bytes, encapsulated: bytes, info: bytes) -> bytes:
    return hashlib.sha256(b"wrap" + public + encapsulated + info).digest()
