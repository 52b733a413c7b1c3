"""A session's cryptographic operations, from their Init call to their result.

Three kinds of operation run in this process: hashing, public-key operations, and HMAC with a secret that only this
process holds. All other operations yield requests for an HSM to execute.
"""

import hashlib
import hmac
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

from keycluster.client.hsm.pkcs11.attributes import Pkcs11Object
from keycluster.client.hsm.pkcs11.block_modes import BlockMode
from keycluster.client.hsm.pkcs11.mechanisms import (
    MechanismSpec,
    RequestedMechanism,
    cbc_iv,
    ctr_parameters,
    ecdh_point,
    gcm_parameters,
    oaep_parameters,
    pss_parameters,
)
from keycluster.client.hsm.pkcs11.types import Pkcs11Error, Steps
from keycluster.cluster.wire.hsm import HsmCode, HsmRefusal
from keycluster.cluster.wire.hsm_allowed_mechanisms import allowed_mechanisms, mechanism_name
from keycluster.cluster.wire.hsm_applications import UseKey
from keycluster.cluster.wire.hsm_mechanisms import (
    DATA_BYTES_MAX,
    DIGEST_INFO_PREFIXES,
    GCM_TAG_BYTES,
    HASH_BYTES,
    Hash,
    Mechanism,
    Operation,
)
from keycluster.cluster.wire.pkcs11 import CKA, CKF, CKM, CKO, CKR

ECDSA_INPUT_BYTES_MAX: Final = 1_024
_PKCS1_PADDING_BYTES_MIN: Final = 11
_PERMISSIONS: Final = {
    CKF.SIGN: CKA.SIGN,
    CKF.VERIFY: CKA.VERIFY,
    CKF.ENCRYPT: CKA.ENCRYPT,
    CKF.DECRYPT: CKA.DECRYPT,
    CKF.DERIVE: CKA.DERIVE,
}


@dataclass(slots=True)
class WholeInput:
    """The state of a cryptographic operation that needs all of its input before it produces any output.

    Update calls only buffer or hash the input, and the last call computes the result. So an authenticated decryption
    returns no plaintext before it has verified the tag.
    """

    compute: Callable[[bytes], bytes | UseKey]
    """The function that computes the result, or the request for an HSM, from the whole input or its digest.

    For verification, the signature is appended to its argument.
    """
    result_bytes: Callable[[int], int]
    """Maps the size of the input to the size of the output."""
    input_sizes: range = range(0)
    """The valid sizes of an input that isn't hashed."""
    size_error: CKR = CKR.DATA_LEN_RANGE
    hasher: Any = None
    is_output_size_exact: bool = True
    _collected: bytes = field(default=b"", repr=False)

    def output_bytes(self, input_bytes: int, *, is_last: bool) -> int:
        size = len(self._collected) + input_bytes
        if self.hasher is None and (size not in self.input_sizes if is_last else size >= self.input_sizes.stop):
            raise Pkcs11Error(self.size_error, self._limit() if size >= self.input_sizes.stop else "")
        return self.result_bytes(size) if is_last else 0

    def _limit(self) -> str:
        return f"this mechanism and key take at most {self.input_sizes.stop - 1} bytes"

    def run(self, data: bytes, *, is_last: bool) -> Steps[tuple[bytes, Self]]:
        if is_last:
            return (yield from self._result(self._input_with(data))), self
        if self.hasher is not None:
            self.hasher.update(data)
        else:
            self._collected += data
        return b"", self

    def verify(self, data: bytes, signature: bytes) -> Steps[None]:
        if len(signature) != self.output_bytes(len(data), is_last=True):
            raise Pkcs11Error(CKR.SIGNATURE_LEN_RANGE)
        try:
            yield from self._result(self._input_with(data) + signature)
        except HsmRefusal as refusal:
            if refusal.code is not HsmCode.CIPHERTEXT_INVALID:
                raise
            raise Pkcs11Error(CKR.SIGNATURE_INVALID) from None

    def _result(self, whole: bytes) -> Steps[bytes]:
        result = self.compute(whole)
        return result if isinstance(result, bytes) else (yield result)

    def _input_with(self, last: bytes) -> bytes:
        """Returns all input so far followed by `last`, or the digest of that if the mechanism hashes its input.

        The operation's state is left unchanged, because the application may repeat its call with a larger buffer.
        """
        if self.hasher is None:
            return self._collected + last
        hasher = self.hasher.copy()
        hasher.update(last)
        return bytes(hasher.digest())


@dataclass(slots=True)
class ActiveOperation:
    state: WholeInput | BlockMode
    is_multi_part: bool | None = None
    """Whether the operation uses Update and Final calls. None until the first call after Init decides it."""

    def continue_as(self, *, is_multi_part: bool) -> None:
        """Rejects a mix of a single-part call, such as C_Sign, with Update and Final calls."""
        if self.is_multi_part not in (None, is_multi_part):
            raise Pkcs11Error(CKR.OPERATION_ACTIVE)
        self.is_multi_part = is_multi_part


def start_digest(spec: MechanismSpec) -> WholeInput:
    hasher = hashlib.new(str(spec.hash))
    return WholeInput(lambda digest: digest, lambda _: hasher.digest_size, hasher=hasher)


def start(
    function: CKF, spec: MechanismSpec, requested: RequestedMechanism, key: Pkcs11Object
) -> WholeInput | BlockMode:
    """Starts signing, verifying, encrypting or decrypting."""
    _check_key(function, spec, requested, key)
    encrypts = function is CKF.ENCRYPT
    match spec.primitive:
        case Mechanism.AES_GCM_ENCRYPT:
            return _start_gcm(function, requested, key)
        case Mechanism.AES_CBC_ENCRYPT:
            mechanism = Mechanism.AES_CBC_ENCRYPT if encrypts else Mechanism.AES_CBC_DECRYPT
            return BlockMode(_name(key), mechanism, cbc_iv(requested), is_padded=requested.number == CKM.AES_CBC_PAD)
        case Mechanism.AES_CTR_ENCRYPT:
            mechanism = Mechanism.AES_CTR_ENCRYPT if encrypts else Mechanism.AES_CTR_DECRYPT
            block, blocks_left = ctr_parameters(requested)
            return BlockMode(_name(key), mechanism, block, blocks_left=blocks_left)
        case Mechanism.HMAC_SIGN:
            return _start_hmac(function, Hash(str(spec.hash)), key)
        case _ if function in (CKF.ENCRYPT, CKF.DECRYPT):
            return _start_rsa_encryption(function, requested, key)
        case _:
            return _start_signature(function, spec, requested, key)


def derivation(spec: MechanismSpec, requested: RequestedMechanism, key: Pkcs11Object) -> UseKey:
    """Builds the request that asks an HSM to derive an ECDH shared secret with the private key `key`."""
    _check_key(CKF.DERIVE, spec, requested, key)
    point = ecdh_point(requested, _key_bytes(key))
    if isinstance(key.public_key, ec.EllipticCurvePublicKey):
        try:
            ec.EllipticCurvePublicKey.from_encoded_point(key.public_key.curve, point)
        except ValueError:
            raise Pkcs11Error(CKR.MECHANISM_PARAM_INVALID, "the peer's point is not on the curve") from None
    return UseKey(_name(key), Operation(Mechanism.ECDH, point))


def _check_key(function: CKF, spec: MechanismSpec, requested: RequestedMechanism, key: Pkcs11Object) -> None:
    if CKA.KEY_TYPE not in key.attributes:
        raise Pkcs11Error(CKR.KEY_HANDLE_INVALID)
    if key.attributes[CKA.KEY_TYPE] != spec.key_type:
        raise Pkcs11Error(CKR.KEY_TYPE_INCONSISTENT)
    if not key.attributes.get(_PERMISSIONS[function]):
        raise Pkcs11Error(CKR.KEY_FUNCTION_NOT_PERMITTED)
    stored = key.stored
    if stored is None or stored.key_type is None:
        return
    # The members enforce both rules. These checks fail the Init call, as the standard requires.
    if requested.number not in (allowed := allowed_mechanisms(stored.key_type, stored.mechanisms)):
        detail = f"this key allows only {', '.join(map(mechanism_name, allowed))}"
        advice = ". For new keys, see `keycluster hsm pkcs11 setup --aes-mode`" if stored.key_type.is_aes else ""
        raise Pkcs11Error(CKR.MECHANISM_INVALID, detail + advice)
    if requested.number == CKM.RSA_PKCS and function in (CKF.ENCRYPT, CKF.DECRYPT) and not stored.decrypts_pkcs1:
        command = f"keycluster hsm user allow {stored.owner} rsa-pkcs1-decrypt"
        raise Pkcs11Error(CKR.MECHANISM_INVALID, f"only keys created after `{command}` decrypt PKCS #1 v1.5")


def _name(key: Pkcs11Object) -> bytes:
    if key.stored is None or key.attributes[CKA.CLASS] == CKO.PUBLIC_KEY:
        raise Pkcs11Error(CKR.KEY_FUNCTION_NOT_PERMITTED)
    return key.stored.name


def _key_bytes(key: Pkcs11Object) -> int:
    return (key.public_key.key_size + 7) // 8 if key.public_key else 0


def _start_signature(
    function: CKF, spec: MechanismSpec, requested: RequestedMechanism, key: Pkcs11Object
) -> WholeInput:
    size, digest, salt_bytes, prefix = _key_bytes(key), Hash.SHA256, 0, b""
    primitive = spec.primitive or Mechanism.ECDSA
    if primitive is Mechanism.RSA_PSS:
        digest, salt_bytes = pss_parameters(requested, size)
        sizes = range(HASH_BYTES[digest], HASH_BYTES[digest] + 1)
    elif primitive is Mechanism.RSA_PKCS1:
        sizes = range(1, size - _PKCS1_PADDING_BYTES_MIN + 1)
        prefix = DIGEST_INFO_PREFIXES[spec.hash] if spec.hash else b""
    else:
        sizes, size = range(1, ECDSA_INPUT_BYTES_MAX + 1), 2 * size

    def sign(data: bytes) -> UseKey:
        return UseKey(_name(key), Operation(primitive, prefix + data, digest, salt_bytes))

    def verify(data: bytes) -> bytes:
        try:
            _verify(key, Operation(primitive, prefix + data[:-size], digest, salt_bytes), data[-size:])
        except InvalidSignature, ValueError:
            raise Pkcs11Error(CKR.SIGNATURE_INVALID) from None
        return b""

    hasher = hashlib.new(spec.hash) if spec.hash else None
    return WholeInput(sign if function is CKF.SIGN else verify, lambda _: size, sizes, hasher=hasher)


def _verify(key: Pkcs11Object, operation: Operation, signature: bytes) -> None:
    public_key, data = key.public_key, operation.data
    if isinstance(public_key, ec.EllipticCurvePublicKey):
        # ECDSA reads the leftmost bits of its input as a number, so truncating and padding don't change the result.
        algorithm = _algorithm(Hash(f"sha{min(public_key.key_size, 512)}"))
        if len(data) > algorithm.digest_size and public_key.key_size > 512:
            raise Pkcs11Error(CKR.DATA_LEN_RANGE)
        digest, half = data[: algorithm.digest_size].rjust(algorithm.digest_size, b"\0"), len(signature) // 2
        der = utils.encode_dss_signature(int.from_bytes(signature[:half]), int.from_bytes(signature[half:]))
        public_key.verify(der, digest, ec.ECDSA(utils.Prehashed(algorithm)))
    elif public_key is not None and operation.mechanism is Mechanism.RSA_PSS:
        algorithm = _algorithm(operation.hash)
        scheme = padding.PSS(padding.MGF1(algorithm), operation.salt_bytes)
        public_key.verify(signature, data, scheme, utils.Prehashed(algorithm))
    elif public_key is None or public_key.recover_data_from_signature(signature, padding.PKCS1v15(), None) != data:
        raise InvalidSignature


def _start_hmac(function: CKF, digest: Hash, key: Pkcs11Object) -> WholeInput:
    size, value = HASH_BYTES[digest], key.attributes.get(CKA.VALUE)

    def verify(macs: bytes) -> bytes:
        if not hmac.compare_digest(macs[:size], macs[size:]):
            raise Pkcs11Error(CKR.SIGNATURE_INVALID)
        return b""

    if isinstance(value, bytes):
        return WholeInput(
            bytes if function is CKF.SIGN else verify, lambda _: size, hasher=hmac.new(value, None, digest)
        )
    name, mechanism = _name(key), Mechanism.HMAC_SIGN if function is CKF.SIGN else Mechanism.HMAC_VERIFY
    return WholeInput(
        lambda data: UseKey(name, Operation(mechanism, data, digest)), lambda _: size, range(DATA_BYTES_MAX + 1)
    )


def _start_rsa_encryption(function: CKF, requested: RequestedMechanism, key: Pkcs11Object) -> WholeInput:
    size, public_key = _key_bytes(key), key.public_key
    scheme: padding.AsymmetricPadding
    if requested.number == CKM.RSA_PKCS:
        mechanism, digest, label, scheme = Mechanism.RSA_PKCS1_DECRYPT, Hash.SHA256, b"", padding.PKCS1v15()
        plaintext_bytes_max = size - _PKCS1_PADDING_BYTES_MIN
    else:
        mechanism, (digest, label) = Mechanism.RSA_OAEP, oaep_parameters(requested)
        scheme = padding.OAEP(padding.MGF1(_algorithm(digest)), _algorithm(digest), label or None)
        plaintext_bytes_max = size - 2 * HASH_BYTES[digest] - 2
    if function is CKF.ENCRYPT and isinstance(public_key, rsa.RSAPublicKey):

        def encrypt(data: bytes) -> bytes:
            try:
                return public_key.encrypt(data, scheme)
            except ValueError:
                raise Pkcs11Error(CKR.FUNCTION_FAILED, "the public key is invalid") from None

        return WholeInput(encrypt, lambda _: size, range(plaintext_bytes_max + 1))
    return WholeInput(
        lambda data: UseKey(_name(key), Operation(mechanism, data, digest, aad=label)),
        lambda _: plaintext_bytes_max,
        range(size, size + 1),
        CKR.ENCRYPTED_DATA_LEN_RANGE,
        is_output_size_exact=False,
    )


def _start_gcm(function: CKF, requested: RequestedMechanism, key: Pkcs11Object) -> WholeInput:
    nonce, aad = gcm_parameters(requested, function)
    name = _name(key)
    if function is CKF.ENCRYPT:
        return WholeInput(
            lambda data: UseKey(name, Operation(Mechanism.AES_GCM_ENCRYPT, data, nonce=nonce, aad=aad)),
            lambda size: size + GCM_TAG_BYTES,
            range(DATA_BYTES_MAX + 1),
        )
    return WholeInput(
        lambda data: UseKey(name, Operation(Mechanism.AES_GCM_DECRYPT, data, nonce=nonce, aad=aad)),
        lambda size: size - GCM_TAG_BYTES,
        range(GCM_TAG_BYTES, DATA_BYTES_MAX + GCM_TAG_BYTES + 1),
        CKR.ENCRYPTED_DATA_LEN_RANGE,
    )


def _algorithm(digest: Hash) -> hashes.HashAlgorithm:
    algorithm: hashes.HashAlgorithm = getattr(hashes, digest.name)()
    return algorithm
