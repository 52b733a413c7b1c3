"""The kinds of keys: what each key spec can be used for, and with which algorithms. All names are AWS's.

`apply` decides by this table, so it changes only with a new version of the region.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Final

SINCE: Final = 2
"""The region's version that brings other keys than symmetric ones, and imported material."""

SYMMETRIC_DEFAULT: Final = "SYMMETRIC_DEFAULT"
"""A key spec, and its one algorithm."""

ENCRYPT_DECRYPT: Final = "ENCRYPT_DECRYPT"
SIGN_VERIFY: Final = "SIGN_VERIFY"
GENERATE_VERIFY_MAC: Final = "GENERATE_VERIFY_MAC"
KEY_AGREEMENT: Final = "KEY_AGREEMENT"
ENCAPSULATE_DECAPSULATE: Final = "ENCAPSULATE_DECAPSULATE"

RAW: Final = "RAW"
DIGEST: Final = "DIGEST"
EXTERNAL_MU: Final = "EXTERNAL_MU"

LACKING: Final = frozenset({"ML_KEM_512", "SM2", "SM2PKE", "SM2DSA", "ED25519_PH_SHA_512"})
"""AWS's key specs and algorithms that the package `cryptography` doesn't have.

Whoever adds Ed25519ph: AWS wants a DIGEST for it, and hashes that once more."""

HMAC_KEY_BYTES_MAX: Final = 128  # Of an imported key: the longest block of SHA-2.
PRIVATE_KEY_BYTES_MAX: Final = 2_560  # PKCS #8. That of RSA-4096 has about 2,375.
PUBLIC_KEY_BYTES_MAX: Final = 2_614  # SubjectPublicKeyInfo, of ML-DSA-87.


class Family(Enum):
    AES = "AES"
    HMAC = "HMAC"
    RSA = "RSA"
    ECC = "ECC"
    EDWARDS = "Ed25519"
    ML_DSA = "ML-DSA"
    ML_KEM = "ML-KEM"


@dataclass(frozen=True, slots=True)
class KeySpec:
    name: str
    family: Family
    size: int
    """In bits. For ML-DSA and ML-KEM the number in the name."""
    algorithms: Mapping[str, tuple[str, ...]]
    """By the key usages that the spec allows."""
    is_quick: bool = False
    """Whether a use takes about 0.1 ms at most. One receive may bring 256, and the event loop does those together."""

    @property
    def is_pair(self) -> bool:
        return self.family not in (Family.AES, Family.HMAC)

    @property
    def is_importable(self) -> bool:
        return self.family not in (Family.ML_DSA, Family.ML_KEM)

    @property
    def material_bytes(self) -> range:
        """The lengths that its secret or private key may have."""
        if self.is_pair:
            return range(1, PRIVATE_KEY_BYTES_MAX + 1)
        least = self.size // 8
        return range(least, (HMAC_KEY_BYTES_MAX if self.family is Family.HMAC else least) + 1)


def _hmac(bits: int) -> KeySpec:
    return KeySpec(f"HMAC_{bits}", Family.HMAC, bits, {GENERATE_VERIFY_MAC: (f"HMAC_SHA_{bits}",)}, is_quick=True)


def _rsa(bits: int) -> KeySpec:
    signing = tuple(f"RSASSA_{padding}_SHA_{size}" for padding in ("PKCS1_V1_5", "PSS") for size in (256, 384, 512))
    encryption = ("RSAES_OAEP_SHA_1", "RSAES_OAEP_SHA_256")
    return KeySpec(f"RSA_{bits}", Family.RSA, bits, {SIGN_VERIFY: signing, ENCRYPT_DECRYPT: encryption})


def _nist(bits: int, signing: str, *, is_quick: bool = False) -> KeySpec:
    return KeySpec(f"ECC_NIST_P{bits}", Family.ECC, bits, {SIGN_VERIFY: (signing,), KEY_AGREEMENT: ("ECDH",)}, is_quick)


_SPECS: Final = (
    KeySpec(SYMMETRIC_DEFAULT, Family.AES, 256, {ENCRYPT_DECRYPT: (SYMMETRIC_DEFAULT,)}, is_quick=True),
    *map(_hmac, (224, 256, 384, 512)),
    *map(_rsa, (2048, 3072, 4096)),
    _nist(256, "ECDSA_SHA_256", is_quick=True),
    _nist(384, "ECDSA_SHA_384"),
    _nist(521, "ECDSA_SHA_512"),
    KeySpec("ECC_SECG_P256K1", Family.ECC, 256, {SIGN_VERIFY: ("ECDSA_SHA_256",)}),
    KeySpec("ECC_NIST_EDWARDS25519", Family.EDWARDS, 256, {SIGN_VERIFY: ("ED25519_SHA_512",)}, is_quick=True),
    *(KeySpec(f"ML_DSA_{size}", Family.ML_DSA, size, {SIGN_VERIFY: ("ML_DSA_SHAKE_256",)}) for size in (44, 65, 87)),
    *(KeySpec(f"ML_KEM_{size}", Family.ML_KEM, size, {ENCAPSULATE_DECAPSULATE: ("ML_KEM",)}) for size in (768, 1024)),
)

KEY_SPECS: Final[Mapping[str, KeySpec]] = {spec.name: spec for spec in _SPECS}
