"""The PKCS #11 mechanisms that the library supports, and the validation of their parameters."""

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from keycluster.client.hsm.pkcs11.types import Pkcs11Error
from keycluster.cluster.wire.hsm_allowed_mechanisms import KEY_MECHANISMS, mechanism_name
from keycluster.cluster.wire.hsm_mechanisms import (
    AES_BLOCK_BYTES,
    DATA_BYTES_MAX,
    GCM_NONCE_BYTES,
    GCM_TAG_BYTES,
    HASH_BYTES,
    HMAC_KEY_BYTES,
    Hash,
    Mechanism,
)
from keycluster.cluster.wire.pkcs11 import CKD, CKF, CKG, CKK, CKM, CKR


class RequestedMechanism(NamedTuple):
    """A CK_MECHANISM from the application."""

    number: int
    parameters: tuple[Any, ...]
    """The fields of `MechanismSpec.parameter_layout`. Empty if the application passed none."""


@dataclass(frozen=True, slots=True)
class MechanismSpec:
    functions: CKF
    key_type: CKK | None = None
    primitive: Mechanism | None = None
    """The HSM's operation for signing, encrypting or deriving."""
    hash: Hash | None = None
    """The hash that the library applies to the input, or that of an HMAC."""
    parameter_layout: str = ""
    """The fields of the parameters in a request: u is a number, and b a byte string."""


_SIGNS: Final = CKF.SIGN | CKF.VERIFY
_ENCRYPTS: Final = CKF.ENCRYPT | CKF.DECRYPT
_DIGESTS: Final[dict[int, Hash]] = {
    CKM.SHA_1: Hash.SHA1,
    CKM.SHA224: Hash.SHA224,
    CKM.SHA256: Hash.SHA256,
    CKM.SHA384: Hash.SHA384,
    CKM.SHA512: Hash.SHA512,
}
_MGF1: Final = {each: CKG[f"MGF1_{each.name}"] for each in Hash}

_BY_PRIMITIVE: Final = {
    Mechanism.RSA_PKCS1: (_SIGNS, CKK.RSA, ""),
    Mechanism.RSA_PSS: (_SIGNS, CKK.RSA, "uuu"),
    Mechanism.RSA_OAEP: (_ENCRYPTS, CKK.RSA, "uuub"),
    Mechanism.ECDSA: (_SIGNS, CKK.EC, ""),
    Mechanism.ECDH: (CKF.DERIVE, CKK.EC, "ubb"),
    Mechanism.AES_GCM_ENCRYPT: (_ENCRYPTS, CKK.AES, "bubu"),
    Mechanism.AES_CBC_ENCRYPT: (_ENCRYPTS, CKK.AES, "b"),
    Mechanism.AES_CTR_ENCRYPT: (_ENCRYPTS, CKK.AES, "ub"),
    Mechanism.HMAC_SIGN: (_SIGNS, CKK.GENERIC_SECRET, ""),
}


def _key_spec(number: int) -> MechanismSpec:
    (primitive, *_), hash_ = KEY_MECHANISMS[number]
    functions, key_type, layout = _BY_PRIMITIVE[primitive]
    functions |= _ENCRYPTS if number == CKM.RSA_PKCS else 0
    return MechanismSpec(functions, key_type, primitive, hash_, layout)


MECHANISMS: Final[dict[int, MechanismSpec]] = {
    CKM.RSA_PKCS_KEY_PAIR_GEN: MechanismSpec(CKF.GENERATE_KEY_PAIR, CKK.RSA),
    CKM.EC_KEY_PAIR_GEN: MechanismSpec(CKF.GENERATE_KEY_PAIR, CKK.EC),
    CKM.AES_KEY_GEN: MechanismSpec(CKF.GENERATE, CKK.AES),
    CKM.GENERIC_SECRET_KEY_GEN: MechanismSpec(CKF.GENERATE, CKK.GENERIC_SECRET),
    **{number: _key_spec(number) for number in KEY_MECHANISMS},
    **{number: MechanismSpec(CKF.DIGEST, hash=each) for number, each in _DIGESTS.items()},
}


def mechanism_info(number: int) -> tuple[int, int, int]:
    """Returns the fields of CK_MECHANISM_INFO: the smallest and largest key size, and the flags."""
    if number not in MECHANISMS:
        raise Pkcs11Error(CKR.MECHANISM_INVALID)
    spec = MECHANISMS[number]
    if spec.key_type is CKK.RSA:
        return 2048, 4096, spec.functions | CKF.HW
    if spec.key_type is CKK.EC:
        return 256, 521, spec.functions | CKF.HW | CKF.EC_F_P | CKF.EC_NAMEDCURVE | CKF.EC_UNCOMPRESS
    if spec.key_type is CKK.GENERIC_SECRET:  # The standard counts bits for generation, and bytes for HMAC.
        unit = 8 if spec.functions is CKF.GENERATE else 1
        return unit, unit * HMAC_KEY_BYTES, spec.functions | CKF.HW
    return (16, 32, spec.functions | CKF.HW) if spec.key_type is CKK.AES else (0, 0, spec.functions)


def spec_for(requested: RequestedMechanism | None, function: CKF) -> MechanismSpec:
    """Returns this library's description of the PKCS #11 mechanism that an application has requested.

    Raises `Pkcs11Error` unless the mechanism supports `function`, such as signing, and the application has supplied any
    required parameters.
    """
    if requested is None:
        raise Pkcs11Error(CKR.ARGUMENTS_BAD)
    spec = MECHANISMS.get(requested.number)
    if spec is None or function not in spec.functions:
        name, verb = mechanism_name(requested.number), str(function.name).lower().replace("_key_pair", " a key pair")
        raise Pkcs11Error(CKR.MECHANISM_INVALID, f"this token can't {verb} with the mechanism {name}")
    if len(requested.parameters) != len(spec.parameter_layout):
        raise _invalid(f"{mechanism_name(requested.number)} needs parameters")
    return spec


def pss_parameters(requested: RequestedMechanism, modulus_bytes: int) -> tuple[Hash, int]:
    """Validates the application's RSA-PSS parameters, and returns the hash function and the salt's length in bytes."""
    digest, mgf, salt_bytes = requested.parameters
    chosen = _hash_with_mgf1(digest, mgf)
    if MECHANISMS[requested.number].hash not in (None, chosen):
        raise _invalid("the hash in the PSS parameters differs from the mechanism's")
    if salt_bytes > modulus_bytes - HASH_BYTES[chosen] - 2:
        raise _invalid("the PSS salt is too long for this key")
    return chosen, salt_bytes


def oaep_parameters(requested: RequestedMechanism) -> tuple[Hash, bytes]:
    """Validates the application's RSA-OAEP parameters, and returns the hash function and the OAEP label."""
    digest, mgf, _source, label = requested.parameters
    if len(label) > DATA_BYTES_MAX:
        raise _invalid(f"an OAEP label has at most {DATA_BYTES_MAX} bytes")
    return _hash_with_mgf1(digest, mgf), label


def gcm_parameters(requested: RequestedMechanism, function: CKF) -> tuple[bytes, bytes]:
    """Validates the application's AES-GCM parameters, and returns the nonce and the additional authenticated data."""
    nonce, _nonce_bits, aad, tag_bits = requested.parameters
    if len(nonce) != GCM_NONCE_BYTES or tag_bits != 8 * GCM_TAG_BYTES or len(aad) > DATA_BYTES_MAX:
        raise _invalid(f"AES-GCM needs a 12-byte IV, a 128-bit tag, and at most {DATA_BYTES_MAX} bytes of AAD")
    # Programs written for CloudHSM pass zeros and expect the token to choose the nonce. p11-kit can't return one, so
    # they would use the same nonce for every message.
    if function is CKF.ENCRYPT and not any(nonce):
        raise _invalid("the AES-GCM IV is all zeros: the application must choose a unique IV")
    return nonce, aad


def cbc_iv(requested: RequestedMechanism) -> bytes:
    iv: bytes = requested.parameters[0]
    if len(iv) != AES_BLOCK_BYTES:
        raise _invalid(f"AES-CBC needs an IV of {AES_BLOCK_BYTES} bytes")
    return iv


def ctr_parameters(requested: RequestedMechanism) -> tuple[bytes, int]:
    """Validates AES-CTR parameters, and returns the initial counter block and a limit on the number of blocks.

    The counter is the low bits of that block, and the limit is the number of blocks before the counter overflows.
    """
    counter_bits, block = requested.parameters
    if len(block) != AES_BLOCK_BYTES or not 0 < counter_bits <= 8 * AES_BLOCK_BYTES:
        raise _invalid("AES-CTR needs a counter of 1 to 128 bits, in a block of 16 bytes")
    return block, (1 << counter_bits) - int.from_bytes(block) % (1 << counter_bits)


def ecdh_point(requested: RequestedMechanism, field_bytes: int) -> bytes:
    """Returns the other party's public key from an application's ECDH parameters, as an uncompressed EC point.

    Applications pass the point either raw or as a DER OCTET STRING.
    """
    kdf, shared_data, encoded = requested.parameters
    point: bytes = encoded
    if kdf != CKD.NULL or shared_data:
        raise _invalid("ECDH supports only CKD_NULL, without shared data")
    size = 2 * field_bytes + 1
    if not size <= len(point) <= size + 3 or point[0] != 4 or point[-size] != 4:
        raise _invalid("the peer's public key is not an uncompressed point of this curve")
    return point[-size:]


def _hash_with_mgf1(digest: int, mgf: int) -> Hash:
    if digest not in _DIGESTS or _MGF1[_DIGESTS[digest]] != mgf:
        raise _invalid("the hash must be SHA-1 or SHA-2, and MGF1 must use the same hash")
    return _DIGESTS[digest]


def _invalid(detail: str) -> Pkcs11Error:
    return Pkcs11Error(CKR.MECHANISM_PARAM_INVALID, detail)
