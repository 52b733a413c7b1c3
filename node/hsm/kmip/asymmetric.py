"""Sign and Signature Verify (KMIP 1.4, 4.31 and 4.32), and RSA-OAEP for Encrypt and Decrypt.

If the private key is held in the HSM's token, the token performs the operation. A private key that a client has
uploaded with Register is stored encrypted instead, and this process decrypts it for the duration of one call.
"""

import hashlib
from dataclasses import dataclass
from functools import partial
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

from keycluster.cluster.wire.hsm_mechanisms import DIGEST_INFO_PREFIXES, HASH_BYTES, Hash, Mechanism, Operation
from keycluster.node.hsm.kmip.call import Call, Payload
from keycluster.node.hsm.kmip.fields import Fields, KmipRefusal, needed
from keycluster.node.hsm.kmip.objects import ManagedObject
from keycluster.node.hsm.kmip.public_keys import PrivateKey, PublicKey, load_private_key, load_public_key
from keycluster.node.hsm.kmip.spec import (
    HashingAlgorithm,
    KeyPairAlgorithm,
    MaskGenerator,
    ObjectType,
    ResultReason,
    RsaPadding,
    SignatureAlgorithm,
    Tag,
    UsageMask,
    Validity,
)
from keycluster.node.hsm.kmip.ttlv import enumeration, octets
from keycluster.node.hsm.kmip.usage import check_is_whole, check_may_use, parameters_of

SALT_BYTES_MAX: Final = 512
LABEL_BYTES_MAX: Final = 4_096
_HASHES: Final[dict[Hash, hashes.HashAlgorithm]] = {
    Hash.SHA1: hashes.SHA1(),  # noqa: S303  # The client chooses. Some PKCS #11 modules have OAEP only with SHA-1.
    Hash.SHA224: hashes.SHA224(),
    Hash.SHA256: hashes.SHA256(),
    Hash.SHA384: hashes.SHA384(),
    Hash.SHA512: hashes.SHA512(),
}


@dataclass(frozen=True, slots=True)
class Scheme:
    """The settings for a signature or for RSA-OAEP, validated from a KMIP Cryptographic Parameters structure."""

    mechanism: Mechanism
    hash: Hash
    salt_bytes: int | None = None
    """The length of the PSS salt. None means the digest's length for signing, and any length for verifying."""
    label: bytes = b""

    @property
    def signing_salt_bytes(self) -> int:
        return HASH_BYTES[self.hash] if self.salt_bytes is None else self.salt_bytes


async def sign(call: Call, fields: Fields) -> Payload:
    kept = call.load(fields)
    if kept.kind is not ObjectType.PRIVATE_KEY:
        raise KmipRefusal(ResultReason.PERMISSION_DENIED, "only private keys can sign")
    check_may_use(call, kept, UsageMask.SIGN)
    scheme = _signature_scheme(call, kept, fields)
    digest = _digest(fields, scheme.hash)
    check_is_whole(fields)
    fields.end()
    if kept.token_key:
        signature = await _sign_in_token(call, kept, scheme, digest)
    else:
        key = load_private_key(await call.keeper.open(kept))
        signature = await call.keeper.host.compute(partial(_sign, key, scheme, digest))
    return call.identifier(), octets(Tag.SIGNATURE_DATA, signature)


async def signature_verify(call: Call, fields: Fields) -> Payload:
    kept = call.load(fields)
    if kept.kind not in (ObjectType.PUBLIC_KEY, ObjectType.CERTIFICATE):
        raise KmipRefusal(ResultReason.PERMISSION_DENIED, "only public keys and certificates can verify")
    check_may_use(call, kept, UsageMask.VERIFY)
    scheme = _signature_scheme(call, kept, fields)
    digest, signature = _digest(fields, scheme.hash), needed(fields.octets(Tag.SIGNATURE_DATA), Tag.SIGNATURE_DATA)
    check_is_whole(fields)
    fields.end()
    key = load_public_key(await call.keeper.open(kept))
    validity = await call.keeper.host.compute(partial(_verify, key, scheme, digest, signature))
    call.detail += f" {validity.name.lower()}"
    return call.identifier(), enumeration(Tag.VALIDITY_INDICATOR, validity)


async def encrypt(call: Call, kept: ManagedObject, fields: Fields) -> Payload:
    check_may_use(call, kept, UsageMask.ENCRYPT)
    scheme, data = _oaep_request(call, kept, fields)
    key = load_public_key(await call.keeper.open(kept))
    if not isinstance(key, rsa.RSAPublicKey):
        raise _wrong_key(scheme)
    try:
        ciphertext = await call.keeper.host.compute(partial(key.encrypt, data, _oaep(scheme)))
    except ValueError:
        raise KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, "the data is too long for the key") from None
    return call.identifier(), octets(Tag.DATA, ciphertext)


async def decrypt(call: Call, kept: ManagedObject, fields: Fields) -> Payload:
    check_may_use(call, kept, UsageMask.DECRYPT)
    scheme, data = _oaep_request(call, kept, fields)
    if kept.token_key:
        operation = Operation(scheme.mechanism, data, scheme.hash, aad=scheme.label)
        plaintext = await call.keeper.token_keys.use(kept.owner, kept.token_key, operation)
        return call.identifier(), octets(Tag.DATA, plaintext)
    key = load_private_key(await call.keeper.open(kept))
    if not isinstance(key, rsa.RSAPrivateKey):
        raise _wrong_key(scheme)
    try:
        plaintext = await call.keeper.host.compute(partial(key.decrypt, data, _oaep(scheme)))
    except ValueError:
        raise KmipRefusal(ResultReason.CRYPTOGRAPHIC_FAILURE, "the data can't be decrypted") from None
    return call.identifier(), octets(Tag.DATA, plaintext)


# Request validation.


def _signature_scheme(call: Call, kept: ManagedObject, fields: Fields) -> Scheme:
    """Determines the signature scheme from KMIP's Cryptographic Parameters.

    A client gives either a Digital Signature Algorithm, or a Cryptographic Algorithm, Hashing Algorithm and Padding
    Method.
    """
    chosen = parameters_of(kept, fields)
    combined = chosen.enumeration(Tag.DIGITAL_SIGNATURE_ALGORITHM, SignatureAlgorithm)
    algorithm = chosen.enumeration(Tag.CRYPTOGRAPHIC_ALGORITHM, KeyPairAlgorithm)
    hashing = chosen.enumeration(Tag.HASHING_ALGORITHM, HashingAlgorithm)
    method = chosen.enumeration(Tag.PADDING_METHOD, RsaPadding) or RsaPadding.NONE
    salt_bytes = chosen.integer(Tag.SALT_LENGTH)
    is_rsa = method is not RsaPadding.NONE if algorithm is None else algorithm is KeyPairAlgorithm.RSA
    if combined is not None:
        family, _, suffix = combined.name.partition("_")
        implied = hashing if combined is SignatureAlgorithm.RSA_PSS else HashingAlgorithm[suffix]
        if hashing not in (None, implied) or (algorithm is not None and is_rsa != (family == "RSA")):
            raise KmipRefusal(ResultReason.INVALID_FIELD, "the Digital Signature Algorithm contradicts another field")
        hashing, is_rsa = implied, family == "RSA"
        if is_rsa and (method is RsaPadding.NONE or combined is SignatureAlgorithm.RSA_PSS):
            method = RsaPadding.PSS if combined is SignatureAlgorithm.RSA_PSS else RsaPadding.PKCS1
    if method not in ((RsaPadding.PKCS1, RsaPadding.PSS) if is_rsa else (RsaPadding.NONE,)):
        message = "an RSA signature needs the Padding Method PKCS1 v1.5 or PSS, and an ECDSA signature has none"
        raise KmipRefusal(ResultReason.INVALID_FIELD, message)
    if salt_bytes is not None and not 0 <= salt_bytes <= SALT_BYTES_MAX:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"Salt Length must be 0 to {SALT_BYTES_MAX}")
    mechanism = {RsaPadding.PKCS1: Mechanism.RSA_PKCS1, RsaPadding.PSS: Mechanism.RSA_PSS}.get(method, Mechanism.ECDSA)
    call.detail = mechanism
    return Scheme(mechanism, _hash(chosen, hashing), salt_bytes)


def _oaep_request(call: Call, kept: ManagedObject, fields: Fields) -> tuple[Scheme, bytes]:
    chosen, data = parameters_of(kept, fields), needed(fields.octets(Tag.DATA), Tag.DATA)
    check_is_whole(fields)
    fields.end()
    if chosen.enumeration(Tag.PADDING_METHOD, RsaPadding) is not RsaPadding.OAEP:
        message = "RSA encryption needs the Padding Method OAEP, because PKCS1 v1.5 is open to padding oracle attacks"
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, message)
    hashing, label = chosen.enumeration(Tag.HASHING_ALGORITHM, HashingAlgorithm), chosen.octets(Tag.P_SOURCE) or b""
    if len(label) > LABEL_BYTES_MAX:
        raise KmipRefusal(ResultReason.INVALID_FIELD, f"P Source can have at most {LABEL_BYTES_MAX} bytes")
    call.detail = Mechanism.RSA_OAEP
    return Scheme(Mechanism.RSA_OAEP, _hash(chosen, hashing), label=label), data


def _hash(chosen: Fields, hashing: HashingAlgorithm | None) -> Hash:
    hashing = needed(hashing, Tag.HASHING_ALGORITHM)
    chosen.enumeration(Tag.MASK_GENERATOR, MaskGenerator)
    if chosen.enumeration(Tag.MASK_GENERATOR_HASHING_ALGORITHM, HashingAlgorithm) not in (None, hashing):
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, "MGF1 must use the same hash as the message")
    return Hash[hashing.name]


def _digest(fields: Fields, function: Hash) -> bytes:
    data, digest = fields.octets(Tag.DATA), fields.octets(Tag.DIGESTED_DATA)
    if digest is None:
        return hashlib.new(function, needed(data, Tag.DATA)).digest()
    if data is not None or len(digest) != HASH_BYTES[function]:
        message = f"Digested Data replaces Data, and must have {HASH_BYTES[function]} bytes for this hash"
        raise KmipRefusal(ResultReason.INVALID_FIELD, message)
    return digest


def _wrong_key(scheme: Scheme) -> KmipRefusal:
    return KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, f"{scheme.mechanism} doesn't work with a key of this type")


# Signatures.


async def _sign_in_token(call: Call, kept: ManagedObject, scheme: Scheme, digest: bytes) -> bytes:
    data = DIGEST_INFO_PREFIXES[scheme.hash] + digest if scheme.mechanism is Mechanism.RSA_PKCS1 else digest
    operation = Operation(scheme.mechanism, data, scheme.hash, scheme.signing_salt_bytes)
    signature = await call.keeper.token_keys.use(kept.owner, kept.token_key, operation)
    if scheme.mechanism is not Mechanism.ECDSA:
        return signature
    half = len(signature) // 2  # A token returns r ‖ s, and KMIP clients expect DER.
    return utils.encode_dss_signature(int.from_bytes(signature[:half], "big"), int.from_bytes(signature[half:], "big"))


def _sign(key: PrivateKey, scheme: Scheme, digest: bytes) -> bytes:
    prehashed = utils.Prehashed(_HASHES[scheme.hash])
    if isinstance(key, ec.EllipticCurvePrivateKey) != (scheme.mechanism is Mechanism.ECDSA):
        raise _wrong_key(scheme)
    if isinstance(key, ec.EllipticCurvePrivateKey):
        return key.sign(digest, ec.ECDSA(prehashed))
    try:
        return key.sign(digest, _signature_padding(scheme, scheme.signing_salt_bytes), prehashed)
    except ValueError:
        raise KmipRefusal(ResultReason.FEATURE_NOT_SUPPORTED, "the salt is too long for the key") from None


def _verify(key: PublicKey, scheme: Scheme, digest: bytes, signature: bytes) -> Validity:
    prehashed = utils.Prehashed(_HASHES[scheme.hash])
    if isinstance(key, ec.EllipticCurvePublicKey) != (scheme.mechanism is Mechanism.ECDSA):
        raise _wrong_key(scheme)
    try:
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, digest, ec.ECDSA(prehashed))
        else:
            key.verify(signature, digest, _signature_padding(scheme, scheme.salt_bytes), prehashed)
    except InvalidSignature, ValueError:
        return Validity.INVALID
    return Validity.VALID


def _signature_padding(scheme: Scheme, salt_bytes: int | None) -> padding.AsymmetricPadding:
    if scheme.mechanism is Mechanism.RSA_PKCS1:
        return padding.PKCS1v15()
    return padding.PSS(padding.MGF1(_HASHES[scheme.hash]), padding.PSS.AUTO if salt_bytes is None else salt_bytes)


def _oaep(scheme: Scheme) -> padding.OAEP:
    return padding.OAEP(padding.MGF1(_HASHES[scheme.hash]), _HASHES[scheme.hash], scheme.label or None)
