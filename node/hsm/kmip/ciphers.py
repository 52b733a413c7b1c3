"""Encrypt and Decrypt with AES keys (KMIP 1.4, 4.29 and 4.30).

An ordinary KMIP key is stored encrypted, and this process decrypts the key for the duration of one call. The client
owns the key and may choose any cipher mode, even ECB, as KMIP's basic profile requires.

If the key is held in the HSM's token instead, the token performs the operation, and only GCM is allowed.
"""

from dataclasses import dataclass
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.padding import PKCS7

from keycluster.cluster.wire.hsm_mechanisms import DATA_BYTES_MAX, GCM_TAG_BYTES, Mechanism, Operation
from keycluster.node.hsm.kmip import asymmetric
from keycluster.node.hsm.kmip.attributes import Name
from keycluster.node.hsm.kmip.call import Call, Payload
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed
from keycluster.node.hsm.kmip.objects import ManagedObject, key_material
from keycluster.node.hsm.kmip.spec import (
    Algorithm,
    CipherMode,
    ObjectType,
    Padding,
    ResultReason,
    Tag,
    UsageMask,
)
from keycluster.node.hsm.kmip.ttlv import octets
from keycluster.node.hsm.kmip.usage import check_is_whole, check_may_use, parameters_of

BLOCK_BYTES: Final = 16
KEY_BYTES: Final = (16, 24, 32)
IV_BYTES: Final = {
    CipherMode.CBC: range(16, 17),
    CipherMode.ECB: range(1),
    CipherMode.CTR: range(16, 17),
    CipherMode.GCM: range(8, 129),
}
"""IV lengths that a client may supply. IVs that the server generates have the lengths in `NEW_IV_BYTES`."""
NEW_IV_BYTES: Final = {CipherMode.CBC: 16, CipherMode.ECB: 0, CipherMode.CTR: 16, CipherMode.GCM: 12}
TAG_BYTES: Final = range(12, 17)
"""Allowed GCM tag lengths. Shorter tags are too easy to forge (NIST SP 800-38D, 5.2.1.2)."""
GCM_SINCE: Final = (1, 4)
"""The first KMIP version with fields for a GCM tag and additional data."""


@dataclass(frozen=True, slots=True)
class Parameters:
    mode: CipherMode
    pads: bool
    tag_bytes: int


async def encrypt(call: Call, fields: Fields) -> Payload:
    kept = call.load(fields)
    if kept.kind is ObjectType.PUBLIC_KEY:
        return await asymmetric.encrypt(call, kept, fields)
    _check_may_use(call, kept, UsageMask.ENCRYPT)
    parameters = _parameters(call, kept, fields)
    data = needed(fields.octets(Tag.DATA), Tag.DATA)
    iv, aad = fields.octets(Tag.IV_COUNTER_NONCE), fields.octets(Tag.AUTHENTICATED_ENCRYPTION_ADDITIONAL_DATA)
    check_is_whole(fields)
    fields.end()
    new_iv = b"" if iv is not None else await _new_iv(call, parameters.mode)
    iv = _checked(iv or new_iv, parameters.mode)
    if kept.token_key:
        output = await _in_token(call, kept, Operation(Mechanism.AES_GCM_ENCRYPT, data, nonce=iv, aad=aad or b""))
        content, tag = output[:-GCM_TAG_BYTES], output[-GCM_TAG_BYTES:]
    else:
        content, tag = _encrypted(await _aes_key(call, kept), parameters, iv=iv, data=data, aad=aad or b"")
    return (
        call.identifier(),
        octets(Tag.DATA, content),
        *((octets(Tag.IV_COUNTER_NONCE, new_iv),) if new_iv else ()),
        *((octets(Tag.AUTHENTICATED_ENCRYPTION_TAG, tag),) if tag else ()),
    )


async def decrypt(call: Call, fields: Fields) -> Payload:
    kept = call.load(fields)
    if kept.kind is ObjectType.PRIVATE_KEY:
        return await asymmetric.decrypt(call, kept, fields)
    _check_may_use(call, kept, UsageMask.DECRYPT)
    parameters = _parameters(call, kept, fields)
    data, tag = needed(fields.octets(Tag.DATA), Tag.DATA), fields.octets(Tag.AUTHENTICATED_ENCRYPTION_TAG)
    iv, aad = fields.octets(Tag.IV_COUNTER_NONCE), fields.octets(Tag.AUTHENTICATED_ENCRYPTION_ADDITIONAL_DATA)
    check_is_whole(fields)
    fields.end()
    if parameters.mode is not CipherMode.ECB:
        needed(iv, Tag.IV_COUNTER_NONCE)
    if parameters.mode is CipherMode.GCM and len(needed(tag, Tag.AUTHENTICATED_ENCRYPTION_TAG)) not in TAG_BYTES:
        raise KmipRefusal(ResultReason.INVALID_FIELD, "the tag is too short or too long")
    if kept.token_key:
        if len(tag or b"") != GCM_TAG_BYTES:
            raise _only_gcm()
        operation = Operation(Mechanism.AES_GCM_DECRYPT, data + (tag or b""), nonce=iv or b"", aad=aad or b"")
        return call.identifier(), octets(Tag.DATA, await _in_token(call, kept, operation))
    key = await _aes_key(call, kept)
    try:
        plain = _decrypted(key, parameters, iv=_checked(iv or b"", parameters.mode), data=data, aad=aad or b"", tag=tag)
    except InvalidTag, ValueError:  # The same message for every cause, to avoid an oracle.
        raise KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, "the data can't be decrypted") from None
    return call.identifier(), octets(Tag.DATA, plain)


# Request validation.


def _check_may_use(call: Call, kept: ManagedObject, usage: UsageMask) -> None:
    if kept.kind is not ObjectType.SYMMETRIC_KEY or kept.number(Name.ALGORITHM) not in (None, Algorithm.AES):
        message = "Encrypt needs an AES key or an RSA public key, and Decrypt an AES key or an RSA private key"
        raise KmipRefusal(ResultReason.PERMISSION_DENIED, message)
    check_may_use(call, kept, usage)


def _parameters(call: Call, kept: ManagedObject, fields: Fields) -> Parameters:
    chosen = parameters_of(kept, fields)
    mode = needed(chosen.enumeration(Tag.BLOCK_CIPHER_MODE, CipherMode), Tag.BLOCK_CIPHER_MODE)
    padding = chosen.enumeration(Tag.PADDING_METHOD, Padding)
    tag_bytes = chosen.integer(Tag.TAG_LENGTH) or TAG_BYTES[-1]
    if chosen.enumeration(Tag.CRYPTOGRAPHIC_ALGORITHM, Algorithm) not in (None, Algorithm.AES):
        raise KmipRefusal(ResultReason.INVALID_FIELD, "the algorithm must be AES")
    if mode is CipherMode.GCM and call.version < GCM_SINCE:
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, "GCM needs KMIP 1.4")
    if tag_bytes not in TAG_BYTES:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"a tag must have {TAG_BYTES[0]} to {TAG_BYTES[-1]} bytes")
    if kept.token_key and (mode, tag_bytes) != (CipherMode.GCM, GCM_TAG_BYTES):
        raise _only_gcm()
    return Parameters(mode, padding is Padding.PKCS5 and mode in (CipherMode.CBC, CipherMode.ECB), tag_bytes)


def _only_gcm() -> KmipRefusal:
    message = f"a key in the HSM's tokens supports only GCM, with a tag of {GCM_TAG_BYTES} bytes"
    return KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, message)


async def _new_iv(call: Call, mode: CipherMode) -> bytes:
    count = NEW_IV_BYTES[mode]
    return await call.keeper.host.random_bytes(count) if count else b""


def _checked(iv: bytes, mode: CipherMode) -> bytes:
    if len(iv) not in IV_BYTES[mode]:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"{mode.name} can't have an IV of {len(iv)} bytes")
    return iv


# AES.


async def _in_token(call: Call, kept: ManagedObject, operation: Operation) -> bytes:
    if max(len(operation.data) - GCM_TAG_BYTES, len(operation.aad)) > DATA_BYTES_MAX:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"a key in the tokens takes at most {DATA_BYTES_MAX:,} bytes")
    call.detail = operation.mechanism
    return await call.keeper.token_keys.use(kept.owner, kept.token_key, operation)


async def _aes_key(call: Call, kept: ManagedObject) -> bytes:
    """Returns the key material after checking its length, since a client can register any bytes as an AES key."""
    key = key_material(await call.keeper.open(kept))
    if len(key) not in KEY_BYTES:
        raise KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, f"{len(key)} bytes is not a valid AES key length")
    return key


def _encrypted(key: bytes, parameters: Parameters, *, iv: bytes, data: bytes, aad: bytes) -> tuple[bytes, bytes]:
    """Returns the ciphertext and the GCM tag, which is empty in other modes."""
    if parameters.pads:
        padder = PKCS7(BLOCK_BYTES * 8).padder()
        data = padder.update(data) + padder.finalize()
    if parameters.mode is CipherMode.GCM:
        sealing = Cipher(algorithms.AES(key), modes.GCM(iv)).encryptor()
        sealing.authenticate_additional_data(aad)
        content = sealing.update(data) + sealing.finalize()
        return content, sealing.tag[: parameters.tag_bytes]
    encryptor = Cipher(algorithms.AES(key), _mode(parameters.mode, iv)).encryptor()
    try:
        return encryptor.update(data) + encryptor.finalize(), b""
    except ValueError:
        raise KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, "the data must be whole blocks without padding") from None


def _decrypted(key: bytes, parameters: Parameters, *, iv: bytes, data: bytes, aad: bytes, tag: bytes | None) -> bytes:
    """Returns the plaintext. Raises `InvalidTag` or `ValueError`."""
    if parameters.mode is CipherMode.GCM:
        opening = Cipher(algorithms.AES(key), modes.GCM(iv, tag, min_tag_length=TAG_BYTES[0])).decryptor()
        opening.authenticate_additional_data(aad)
        return opening.update(data) + opening.finalize()
    decryptor = Cipher(algorithms.AES(key), _mode(parameters.mode, iv)).decryptor()
    plain = decryptor.update(data) + decryptor.finalize()
    if not parameters.pads:
        return plain
    unpadder = PKCS7(BLOCK_BYTES * 8).unpadder()
    return unpadder.update(plain) + unpadder.finalize()


def _mode(mode: CipherMode, iv: bytes) -> modes.CBC | modes.CTR | modes.ECB:
    if mode is CipherMode.ECB:
        return modes.ECB()  # noqa: S305  # See the module's docstring.
    return modes.CBC(iv) if mode is CipherMode.CBC else modes.CTR(iv)
