"""The key specs, with the key usages and algorithms that each supports. All names are AWS's.

`apply` depends on this table, so it may change only with a new region version.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Final

SYMMETRIC_DEFAULT: Final = "SYMMETRIC_DEFAULT"
"""The name of both the symmetric encryption key spec and its only algorithm."""

ENCRYPT_DECRYPT: Final = "ENCRYPT_DECRYPT"
SIGN_VERIFY: Final = "SIGN_VERIFY"
GENERATE_VERIFY_MAC: Final = "GENERATE_VERIFY_MAC"
KEY_AGREEMENT: Final = "KEY_AGREEMENT"
ENCAPSULATE_DECAPSULATE: Final = "ENCAPSULATE_DECAPSULATE"

RAW: Final = "RAW"
DIGEST: Final = "DIGEST"
EXTERNAL_MU: Final = "EXTERNAL_MU"

LACKING: Final = frozenset({"ML_KEM_512", "SM2", "SM2PKE", "SM2DSA", "ED25519_PH_SHA_512"})
"""AWS's key specs and algorithms that the `cryptography` package doesn't support.

If you add Ed25519ph, note that AWS requires a DIGEST for it, and hashes that again.
"""

HMAC_KEY_BYTES_MAX: Final = 128  # The limit for an imported key: SHA-2's largest block size.
RSA_BITS: Final = (2048, 3072, 4096)
PRIVATE_KEY_BYTES_MAX: Final = 2_560  # As PKCS #8. An RSA-4096 key has about 2,375 bytes.
PUBLIC_KEY_BYTES_MAX: Final = 2_614  # The size of an ML-DSA-87 key as SubjectPublicKeyInfo.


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
    """The key size in bits or, for ML-DSA and ML-KEM, the number in the spec's name."""
    algorithms: Mapping[str, tuple[str, ...]]
    """The algorithms for each key usage that the spec allows."""
    is_quick: bool = False
    """Whether an operation takes at most about 0.1 ms, so that the event loop can run a batch of 256 inline."""

    @property
    def is_brief(self) -> bool:
        """Whether an operation takes under a millisecond, which is not much more than the detour through a thread."""
        return self.family is not Family.RSA or self.size == min(RSA_BITS)

    @property
    def is_pair(self) -> bool:
        return self.family not in (Family.AES, Family.HMAC)

    @property
    def is_importable(self) -> bool:
        return self.family not in (Family.ML_DSA, Family.ML_KEM)

    @property
    def material_bytes(self) -> range:
        """The valid lengths, in bytes, of this spec's secret or private key."""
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
    *map(_rsa, RSA_BITS),
    _nist(256, "ECDSA_SHA_256", is_quick=True),
    _nist(384, "ECDSA_SHA_384"),
    _nist(521, "ECDSA_SHA_512"),
    KeySpec("ECC_SECG_P256K1", Family.ECC, 256, {SIGN_VERIFY: ("ECDSA_SHA_256",)}),
    KeySpec("ECC_NIST_EDWARDS25519", Family.EDWARDS, 256, {SIGN_VERIFY: ("ED25519_SHA_512",)}, is_quick=True),
    *(KeySpec(f"ML_DSA_{size}", Family.ML_DSA, size, {SIGN_VERIFY: ("ML_DSA_SHAKE_256",)}) for size in (44, 65, 87)),
    *(KeySpec(f"ML_KEM_{size}", Family.ML_KEM, size, {ENCAPSULATE_DECAPSULATE: ("ML_KEM",)}) for size in (768, 1024)),
)

KEY_SPECS: Final[Mapping[str, KeySpec]] = {spec.name: spec for spec in _SPECS}
