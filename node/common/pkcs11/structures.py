"""ctypes definitions of the PKCS #11 C structures (OASIS PKCS #11 2.40, `pkcs11t.h`)."""

import ctypes
from ctypes import byref, c_char, c_char_p, c_ubyte, c_ulong, c_void_p
from typing import Any, Final

from keycluster.cluster.wire.hsm_mechanisms import AES_BLOCK_BYTES, GCM_NONCE_BYTES, GCM_TAG_BYTES, Hash
from keycluster.cluster.wire.pkcs11 import CKD, CKG, CKM, CKZ, FUNCTIONS

LABEL_BYTES: Final = 32
OUTPUT_BYTES: Final = 16 << 10
"""Initial size of the output buffer, enough for the HSM link's largest payload. The buffer grows on demand."""

type Value = bool | int | bytes | Template
type Template = tuple[tuple[int, Value], ...]


class _Version(ctypes.Structure):
    _fields_ = (("major", c_ubyte), ("minor", c_ubyte))


class FunctionList(ctypes.Structure):
    _fields_ = (("version", _Version), *((name, c_void_p) for name in FUNCTIONS))


class RawSlotInfo(ctypes.Structure):
    _fields_ = (("description", c_char * 64), ("maker", c_char * 32), ("flags", c_ulong), ("versions", _Version * 2))


class RawTokenInfo(ctypes.Structure):
    _fields_ = (
        ("label", c_char * LABEL_BYTES),
        ("maker", c_char * 32),
        ("model", c_char * 16),
        ("serial", c_char * 16),
        ("flags", c_ulong),
        ("counts_and_lengths", c_ulong * 10),
        ("versions", _Version * 2),
        ("time", c_char * 16),
    )


class Attribute(ctypes.Structure):
    _fields_ = (("type", c_ulong), ("value", c_void_p), ("length", c_ulong))


class Mechanism(ctypes.Structure):
    """CK_MECHANISM: an algorithm that generates, wraps or uses a key, with its parameters."""

    _fields_ = (("mechanism", c_ulong), ("parameter", c_void_p), ("length", c_ulong))


class _GcmParameters(ctypes.Structure):
    _fields_ = (
        ("iv", c_void_p),
        ("iv_bytes", c_ulong),
        ("iv_bits", c_ulong),
        ("aad", c_char_p),
        ("aad_bytes", c_ulong),
        ("tag_bits", c_ulong),
    )


class _OaepParameters(ctypes.Structure):
    _fields_ = (
        ("hash", c_ulong),
        ("mask", c_ulong),
        ("source", c_ulong),
        ("label", c_void_p),
        ("label_bytes", c_ulong),
    )


class _PssParameters(ctypes.Structure):
    _fields_ = (("hash", c_ulong), ("mask", c_ulong), ("salt_bytes", c_ulong))


class _EcdhParameters(ctypes.Structure):
    _fields_ = (
        ("kdf", c_ulong),
        ("shared_bytes", c_ulong),
        ("shared", c_void_p),
        ("point_bytes", c_ulong),
        ("point", c_char_p),
    )


class _CtrParameters(ctypes.Structure):
    _fields_ = (("counter_bits", c_ulong), ("block", c_ubyte * AES_BLOCK_BYTES))


_HMACS: Final = {
    Hash.SHA1: CKM.SHA_1_HMAC,
    Hash.SHA224: CKM.SHA224_HMAC,
    Hash.SHA256: CKM.SHA256_HMAC,
    Hash.SHA384: CKM.SHA384_HMAC,
    Hash.SHA512: CKM.SHA512_HMAC,
}
_HASHES: Final = {
    Hash.SHA1: (CKM.SHA_1, CKG.MGF1_SHA1),
    Hash.SHA224: (CKM.SHA224, CKG.MGF1_SHA224),
    Hash.SHA256: (CKM.SHA256, CKG.MGF1_SHA256),
    Hash.SHA384: (CKM.SHA384, CKG.MGF1_SHA384),
    Hash.SHA512: (CKM.SHA512, CKG.MGF1_SHA512),
}


def _with_parameters(type_: int, parameters: ctypes.Structure | ctypes.Array[c_ubyte]) -> Mechanism:
    mechanism = Mechanism(type_, ctypes.addressof(parameters), ctypes.sizeof(parameters))
    mechanism.kept_alive = parameters  # The structure holds only the address.
    return mechanism


class Mechanisms:
    """The mechanisms that the node uses, except AES-GCM."""

    _oaep = _OaepParameters(CKM.SHA_1, CKG.MGF1_SHA1, CKZ.DATA_SPECIFIED, None, 0)
    """The parameters for wrapping keys with RSA-OAEP.

    SoftHSM supports OAEP only with SHA-1. Collisions don't matter here, because no attacker chooses the input.
    """

    AES_KEY_WRAP = Mechanism(CKM.AES_KEY_WRAP, None, 0)
    RSA_OAEP = Mechanism(CKM.RSA_PKCS_OAEP, ctypes.addressof(_oaep), ctypes.sizeof(_oaep))
    AES_KEY_GEN = Mechanism(CKM.AES_KEY_GEN, None, 0)
    GENERIC_SECRET_KEY_GEN = Mechanism(CKM.GENERIC_SECRET_KEY_GEN, None, 0)
    RSA_KEY_PAIR_GEN = Mechanism(CKM.RSA_PKCS_KEY_PAIR_GEN, None, 0)
    EC_KEY_PAIR_GEN = Mechanism(CKM.EC_KEY_PAIR_GEN, None, 0)
    AES_KEY_WRAP_PAD = Mechanism(CKM.AES_KEY_WRAP_PAD, None, 0)
    AES_KEY_WRAP_KWP = Mechanism(CKM.AES_KEY_WRAP_KWP, None, 0)
    RSA_PKCS = Mechanism(CKM.RSA_PKCS, None, 0)
    RSA_RAW = Mechanism(CKM.RSA_X_509, None, 0)
    ECDSA = Mechanism(CKM.ECDSA, None, 0)

    @staticmethod
    def pss(hash_: Hash, salt_bytes: int) -> Mechanism:
        return _with_parameters(CKM.RSA_PKCS_PSS, _PssParameters(*_HASHES[hash_], salt_bytes))

    @staticmethod
    def oaep(hash_: Hash) -> Mechanism:
        return _with_parameters(CKM.RSA_PKCS_OAEP, _OaepParameters(*_HASHES[hash_], CKZ.DATA_SPECIFIED, None, 0))

    @staticmethod
    def ecdh(point: bytes) -> Mechanism:
        return _with_parameters(CKM.ECDH1_DERIVE, _EcdhParameters(CKD.NULL, 0, None, len(point), point))

    @staticmethod
    def cbc(iv: bytes) -> Mechanism:
        return _with_parameters(CKM.AES_CBC, (c_ubyte * AES_BLOCK_BYTES)(*iv))

    @staticmethod
    def ctr(block: bytes) -> Mechanism:
        return _with_parameters(CKM.AES_CTR, _CtrParameters(8 * AES_BLOCK_BYTES, (c_ubyte * AES_BLOCK_BYTES)(*block)))

    @staticmethod
    def hmac(hash_: Hash) -> Mechanism:
        return Mechanism(_HMACS[hash_], None, 0)


class Gcm:
    """Reusable AES-GCM parameters and buffers. Allocating them for each call would take a fifth of the call's time."""

    def __init__(self) -> None:
        self.nonce = ctypes.create_string_buffer(GCM_NONCE_BYTES)
        self._parameters = _GcmParameters(
            ctypes.addressof(self.nonce), GCM_NONCE_BYTES, GCM_NONCE_BYTES * 8, None, 0, GCM_TAG_BYTES * 8
        )
        self._mechanism = Mechanism(CKM.AES_GCM, ctypes.addressof(self._parameters), ctypes.sizeof(self._parameters))
        self._output = ctypes.create_string_buffer(OUTPUT_BYTES)

    def mechanism(self, nonce: bytes, aad: bytes) -> Any:
        self.nonce.raw = nonce
        self._parameters.aad, self._parameters.aad_bytes = aad, len(aad)
        return byref(self._mechanism)

    def output(self, count: int) -> tuple[Any, c_ulong]:
        if count > len(self._output):
            self._output = ctypes.create_string_buffer(count)
        return self._output, c_ulong(count)


def encoded_value(value: Value) -> bytes:
    """Returns a value's C representation: CK_BBOOL, CK_ULONG or bytes."""
    if isinstance(value, bool):
        return bytes([value])
    if isinstance(value, int):
        return bytes(c_ulong(value))
    if isinstance(value, bytes):
        return value
    raise TypeError("a nested template can't be encoded as bytes")


def encoded(template: Template) -> tuple[Any, int]:
    """Returns the template as a CK_ATTRIBUTE array, which keeps its values alive, and the array's length."""
    array = (Attribute * len(template))()
    values = []
    for attribute, (type_, value) in zip(array, template, strict=True):
        if isinstance(value, tuple):
            inner, _ = encoded(value)
            values.append(inner)
            address, length = ctypes.addressof(inner), ctypes.sizeof(inner)
        else:
            content = encoded_value(value)
            buffer = ctypes.create_string_buffer(content, len(content))
            values.append(buffer)
            address, length = ctypes.addressof(buffer), len(content)
        attribute.type, attribute.value, attribute.length = type_, address, length
    array.values = values  # type: ignore[attr-defined]  # Keeps the values alive: the array holds only addresses.
    return array, len(template)
