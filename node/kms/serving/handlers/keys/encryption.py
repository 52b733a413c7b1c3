"""Data-plane handlers that encrypt and decrypt. This is the hot path, in plain synchronous code.

All handlers run their checks in the same order:

1. The request on its own. Types and AWS's constraints (1 to 4,096 bytes of plaintext, …) were checked when the request
was decoded.
2. The key, and whether the caller may use it. A missing key and another account's key give the same response.
3. Whether the key's state and type allow the operation, and its material isn't disabled (`CachedKey`).

The cryptography comes last. For a key in a custom key store it runs in the HSMs, so the handler returns a
`KeyStoreRequest` instead of the response (`key_stores/encryption.py`). A dry run ends after the last check that can
reject the request, which for a ciphertext is its decryption. Error codes and messages are AWS's.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from keycluster.cluster.authorisation.denials import HiddenKeyDenied
from keycluster.cluster.authorisation.sharing import owns_key
from keycluster.cluster.crypto.blob import (
    RANDOM_BYTES,
    Blob,
    BlobKey,
    BlobMalformed,
    BlobUnverified,
    StoreBlob,
    parse_blob,
)
from keycluster.cluster.crypto.encryption_context import ContextInvalid, canonical_context
from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, KEY_SPECS, SYMMETRIC_DEFAULT
from keycluster.cluster.schema.limits import check_offered
from keycluster.cluster.schema.multi_region.comparisons import uncompared_regions
from keycluster.cluster.state_machine.keys.descriptions import key_material_id
from keycluster.cluster.wire.errors import (
    IncorrectKeyException,
    InvalidCiphertextException,
    KeyUnavailableException,
    UnsupportedOperationException,
    ValidationException,
)
from keycluster.cluster.wire.operations import (
    DecryptRequest,
    DecryptResponse,
    EncryptRequest,
    EncryptResponse,
    GenerateDataKeyPairRequest,
    GenerateDataKeyPairResponse,
    GenerateDataKeyPairWithoutPlaintextRequest,
    GenerateDataKeyPairWithoutPlaintextResponse,
    GenerateDataKeyRequest,
    GenerateDataKeyResponse,
    GenerateDataKeyWithoutPlaintextRequest,
    GenerateDataKeyWithoutPlaintextResponse,
    GenerateRandomRequest,
    GenerateRandomResponse,
    ReEncryptRequest,
    ReEncryptResponse,
)
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.framework.slow import compile_together, new_key_pair
from keycluster.node.kms.serving.handlers.key_stores.encryption import (
    decrypt_in_store,
    encrypt_in_store,
    random_from_store,
)
from keycluster.node.kms.serving.handlers.keys import rsa_encryption
from keycluster.node.kms.serving.handlers.keys.use_checks import check_algorithm, check_recipient, end_dry_run, required
from keycluster.node.kms.upkeep.multi_region.problems import may_be_behind

IGNORE_CIPHERTEXT: Final = "IGNORE_CIPHERTEXT"
DATA_KEY_BYTES: Final = {"AES_256": 32, "AES_128": 16}

# The same message is used for a missing key and for another account's key (security.md, 10).
NO_USABLE_KEY: Final = (
    "The ciphertext refers to a customer master key that does not exist, does not exist in this region, or you are not "
    "allowed to access."
)
WRONG_KEY: Final = "The key ID in the request does not identify a CMK that can perform this operation."
EITHER_SIZE: Final = "Please specify either number of bytes or key spec."


def encrypt(call: Invocation, request: EncryptRequest) -> EncryptResponse | KeyStoreRequest:
    encryption_context = _canonical(request.encryption_context)
    key = call.resolve(request.key_id)
    algorithm = _check_usable(call, key, request.encryption_algorithm, request.encryption_context)
    if key.record.public_key:
        ciphertext = rsa_encryption.encrypt(call, key, algorithm, request.plaintext, dry_run=request.dry_run)
        return EncryptResponse(ciphertext_blob=ciphertext, key_id=key.arn, encryption_algorithm=algorithm)
    if key.store:
        respond = partial(_encrypted_in_store, call, key)
        return encrypt_in_store(key, request.plaintext, encryption_context, respond, dry_run=request.dry_run)
    backing = key.current
    end_dry_run(request.dry_run)
    return _encrypted(
        key, backing.encrypt(request.plaintext, encryption_context, call.node.entropy.random_bytes(RANDOM_BYTES))
    )


def _encrypted(key: CachedKey, blob: bytes) -> EncryptResponse:
    return EncryptResponse(ciphertext_blob=blob, key_id=key.arn, encryption_algorithm=SYMMETRIC_DEFAULT)


def _encrypted_in_store(call: Invocation, key: CachedKey, blob: bytes, material: bytes) -> EncryptResponse:
    call.details.material = material
    return _encrypted(key, blob)


def decrypt(call: Invocation, request: DecryptRequest) -> DecryptResponse | KeyStoreRequest:
    encryption_context = _canonical(request.encryption_context)
    check_recipient(request.recipient)
    if _ignores_ciphertext(request.dry_run, request.dry_run_modifiers):
        key = call.resolve(required(request.key_id, "keyId"))
        _check_usable(call, key, request.encryption_algorithm, request.encryption_context)
        end_dry_run(request.dry_run)
    ciphertext = required(request.ciphertext_blob, "ciphertextBlob")
    key, blob = _source(call, ciphertext, encryption_context, request.key_id, request.encryption_algorithm)
    algorithm = _check_usable(call, key, request.encryption_algorithm, request.encryption_context)
    if blob is None:
        plaintext = _open_bare(call, key, algorithm, ciphertext)
        end_dry_run(request.dry_run)
        return DecryptResponse(key_id=key.arn, plaintext=plaintext, encryption_algorithm=algorithm)
    if key.store:
        return decrypt_in_store(key, blob, encryption_context, partial(_decrypted, request, key))
    return _decrypted(request, key, _open(call, key, blob, encryption_context), blob.backing_key_id)


def _decrypted(request: DecryptRequest, key: CachedKey, plaintext: bytes, material: bytes) -> DecryptResponse:
    end_dry_run(request.dry_run)
    return DecryptResponse(
        key_id=key.arn,
        plaintext=plaintext,
        encryption_algorithm=SYMMETRIC_DEFAULT,
        key_material_id=key_material_id(key.record.key_id, material),
    )


def re_encrypt(call: Invocation, request: ReEncryptRequest) -> ReEncryptResponse | KeyStoreRequest:
    """Decrypts, then encrypts with the destination's key and context. Both keys are checked before decrypting."""
    if call.computed is not None:  # The request has had to wait, so its policies may not be cached.
        _precompile(call, request)
    source_context = _canonical(request.source_encryption_context)
    destination_context = _canonical(request.destination_encryption_context)
    if _ignores_ciphertext(request.dry_run, request.dry_run_modifiers):
        source = call.resolve(required(request.source_key_id, "sourceKeyId"))
        _check_usable(call, source, request.source_encryption_algorithm, request.source_encryption_context)
        _destination(call, request)
        end_dry_run(request.dry_run)
    ciphertext = required(request.ciphertext_blob, "ciphertextBlob")
    source, blob = _source(call, ciphertext, source_context, request.source_key_id, request.source_encryption_algorithm)
    algorithm = _check_usable(call, source, request.source_encryption_algorithm, request.source_encryption_context)
    destination, backing = _destination(call, request)
    call.count_both(source, destination)

    def encrypt_again(plaintext: bytes, old_material: bytes) -> ReEncryptResponse | KeyStoreRequest:
        respond = partial(_re_encrypted, request, source, destination, old_material=old_material)
        if destination.record.public_key:
            wanted = request.destination_encryption_algorithm or ""
            return respond(rsa_encryption.encrypt(call, destination, wanted, plaintext, dry_run=request.dry_run), b"")
        if backing is None:
            return encrypt_in_store(destination, plaintext, destination_context, respond, dry_run=request.dry_run)
        end_dry_run(request.dry_run)
        new_blob = backing.encrypt(plaintext, destination_context, call.node.entropy.random_bytes(RANDOM_BYTES))
        return respond(new_blob, backing.backing_key_id)

    if blob is None:
        return encrypt_again(_open_bare(call, source, algorithm, ciphertext), b"")
    if source.store:
        return decrypt_in_store(source, blob, source_context, encrypt_again)
    return encrypt_again(_open(call, source, blob, source_context), blob.backing_key_id)


def _precompile(call: Invocation, request: ReEncryptRequest) -> None:
    """Raises NotCompiledYet before the first decision, which each rerun would repeat.

    Other accounts' keys are left out, because the time that they take could reveal that they exist.
    """
    node, caller = call.node, call.caller
    loads: list[Callable[[], object]] = [partial(node.authoriser.precompile, caller)]
    for action in ("kms:ReEncryptTo", "kms:ReEncryptFrom"):
        key_id = node.authoriser.other_key(caller, action, request)
        if key_id is not None and owns_key(node.view, caller.account, key_id):
            loads.append(partial(node.cached_key, key_id, caller=caller))
    compile_together(loads)


def _re_encrypted(
    request: ReEncryptRequest,
    source: CachedKey,
    destination: CachedKey,
    new_blob: bytes,
    new_material: bytes,
    *,
    old_material: bytes,
) -> ReEncryptResponse:
    """An RSA key's material is empty, because AWS names none."""
    return ReEncryptResponse(
        ciphertext_blob=new_blob,
        source_key_id=source.arn,
        key_id=destination.arn,
        source_encryption_algorithm=request.source_encryption_algorithm or SYMMETRIC_DEFAULT,
        destination_encryption_algorithm=request.destination_encryption_algorithm or SYMMETRIC_DEFAULT,
        source_key_material_id=_material_id(source, old_material) if old_material else None,
        destination_key_material_id=_material_id(destination, new_material) if new_material else None,
    )


def generate_data_key(call: Invocation, request: GenerateDataKeyRequest) -> GenerateDataKeyResponse | KeyStoreRequest:
    check_recipient(request.recipient)

    def respond(key: CachedKey, data_key: bytes, blob: bytes, material: bytes) -> GenerateDataKeyResponse:
        return GenerateDataKeyResponse(
            ciphertext_blob=blob, plaintext=data_key, key_id=key.arn, key_material_id=_material_id(key, material)
        )

    return _new_data_key(call, request, respond)


def generate_data_key_without_plaintext(
    call: Invocation, request: GenerateDataKeyWithoutPlaintextRequest
) -> GenerateDataKeyWithoutPlaintextResponse | KeyStoreRequest:
    def respond(
        key: CachedKey, _data_key: bytes, blob: bytes, material: bytes
    ) -> GenerateDataKeyWithoutPlaintextResponse:
        return GenerateDataKeyWithoutPlaintextResponse(
            ciphertext_blob=blob, key_id=key.arn, key_material_id=_material_id(key, material)
        )

    return _new_data_key(call, request, respond)


def generate_data_key_pair(call: Invocation, request: GenerateDataKeyPairRequest) -> GenerateDataKeyPairResponse:
    check_recipient(request.recipient)

    def respond(key: CachedKey, private_key: bytes, public_key: bytes, blob: bytes) -> GenerateDataKeyPairResponse:
        return GenerateDataKeyPairResponse(
            private_key_ciphertext_blob=blob,
            private_key_plaintext=private_key,
            public_key=public_key,
            key_id=key.arn,
            key_pair_spec=request.key_pair_spec,
            key_material_id=_material_id(key, key.record.current.id),
        )

    return _new_data_key_pair(call, request, respond)


def generate_data_key_pair_without_plaintext(
    call: Invocation, request: GenerateDataKeyPairWithoutPlaintextRequest
) -> GenerateDataKeyPairWithoutPlaintextResponse:
    def respond(
        key: CachedKey, _: bytes, public_key: bytes, blob: bytes
    ) -> GenerateDataKeyPairWithoutPlaintextResponse:
        return GenerateDataKeyPairWithoutPlaintextResponse(
            private_key_ciphertext_blob=blob,
            public_key=public_key,
            key_id=key.arn,
            key_pair_spec=request.key_pair_spec,
            key_material_id=_material_id(key, key.record.current.id),
        )

    return _new_data_key_pair(call, request, respond)


def generate_random(call: Invocation, request: GenerateRandomRequest) -> GenerateRandomResponse | KeyStoreRequest:
    """Returns random bytes from this node, or from an HSM of the custom key store that the request names."""
    if request.number_of_bytes is None:
        raise ValidationException("NumberOfBytes is required.")
    check_recipient(request.recipient)
    call.authorise()
    if request.custom_key_store_id is not None:
        return random_from_store(call, request.custom_key_store_id, request.number_of_bytes, _random_bytes)
    return _random_bytes(call.node.entropy.random_bytes(request.number_of_bytes))


def _random_bytes(plaintext: bytes) -> GenerateRandomResponse:
    return GenerateRandomResponse(plaintext=plaintext)


def _new_data_key[T](
    call: Invocation,
    request: GenerateDataKeyRequest | GenerateDataKeyWithoutPlaintextRequest,
    respond: Callable[[CachedKey, bytes, bytes, bytes], T],
) -> T | KeyStoreRequest:
    """Generates a data key. `respond` receives the KMS key, the data key, its blob, and the material that was used."""
    size = _data_key_bytes(request.key_spec, request.number_of_bytes)
    encryption_context = _canonical(request.encryption_context)
    key = call.resolve(request.key_id)
    _check_usable(call, key, None, request.encryption_context)
    backing = None if key.store else key.current
    if backing is not None:
        end_dry_run(request.dry_run)
    data_key = call.node.entropy.random_bytes(size)
    if backing is None:
        then = partial(respond, key, data_key)
        return encrypt_in_store(key, data_key, encryption_context, then, dry_run=request.dry_run)
    blob = backing.encrypt(data_key, encryption_context, call.node.entropy.random_bytes(RANDOM_BYTES))
    return respond(key, data_key, blob, backing.backing_key_id)


def _new_data_key_pair[T](
    call: Invocation,
    request: GenerateDataKeyPairRequest | GenerateDataKeyPairWithoutPlaintextRequest,
    respond: Callable[[CachedKey, bytes, bytes, bytes], T],
) -> T:
    """Generates a data key pair. `respond` receives the KMS key, the private key, the public key, and the blob."""
    check_offered("KeyPairSpec", request.key_pair_spec)
    encryption_context = _canonical(request.encryption_context)
    key = call.resolve(request.key_id)
    _check_usable(call, key, None, request.encryption_context)
    if key.store:
        raise UnsupportedOperationException(
            f"{key.arn} origin is {key.record.origin} which is not valid for this operation."
        )
    backing = key.current
    end_dry_run(request.dry_run)
    private, public_key = new_key_pair(call, KEY_SPECS[request.key_pair_spec])
    blob = backing.encrypt(private.der, encryption_context, call.node.entropy.random_bytes(RANDOM_BYTES))
    return respond(key, private.der, public_key, blob)


def _material_id(key: CachedKey, material: bytes) -> str:
    return key_material_id(key.record.key_id, material)


def _data_key_bytes(key_spec: str | None, number_of_bytes: int | None) -> int:
    """The length of the data key. Raises ValidationException unless exactly one of the two arguments is given."""
    if key_spec is None and number_of_bytes is not None:
        return number_of_bytes
    if key_spec is not None and number_of_bytes is None:
        return DATA_KEY_BYTES[key_spec]
    raise ValidationException(EITHER_SIZE)


def _destination(call: Invocation, request: ReEncryptRequest) -> tuple[CachedKey, BlobKey | None]:
    """Returns ReEncrypt's destination key and its backing key, which is None for an HSM key or a key pair."""
    key = call.resolve_destination(request.destination_key_id)
    _check_usable(call, key, request.destination_encryption_algorithm, request.destination_encryption_context)
    return key, None if key.store or key.record.public_key else key.current


def _source(
    call: Invocation, ciphertext: bytes, encryption_context: bytes, named: str | None, algorithm: str | None
) -> tuple[CachedKey, Blob | StoreBlob | None]:
    """Returns the decryption key and the parsed blob. The blob is None for a raw RSA ciphertext, which names no key."""
    is_bare = algorithm is not None and algorithm != SYMMETRIC_DEFAULT
    if is_bare and named is not None:
        return call.resolve(named), None
    try:
        blob = parse_blob(ciphertext)
    except BlobMalformed:
        if is_bare:
            raise ValidationException(f"To decrypt with {algorithm}, the request must name the key.") from None
        if named is not None and len(ciphertext) in rsa_encryption.CIPHERTEXT_BYTES:
            return call.resolve(named), None  # The algorithm was probably omitted: the next check reports the mismatch.
        raise InvalidCiphertextException from None
    key = _key_of_blob(call, blob, encryption_context, named=named)
    return key, None if is_bare else blob


def _open_bare(call: Invocation, key: CachedKey, algorithm: str, ciphertext: bytes) -> bytes:
    if not key.record.public_key:
        raise InvalidCiphertextException
    return rsa_encryption.decrypt(call, key, algorithm, ciphertext)


def _key_of_blob(
    call: Invocation, blob: Blob | StoreBlob, encryption_context: bytes, *, named: str | None
) -> CachedKey:
    """Finds the key that the blob names. If the request also names a key, it must be the same one.

    Raises IncorrectKeyException if it isn't, and `HiddenKeyDenied` if the blob names no key that the caller may use.
    """
    if named is not None:
        key = call.resolve(named)
        if key.record.key_id != blob.key_id:
            raise IncorrectKeyException(WRONG_KEY)
        return key
    claimed = call.claimed_key(blob.key_id)
    if claimed is None:
        _decrypt_in_vain(call, blob, encryption_context)
        raise HiddenKeyDenied(NO_USABLE_KEY)
    return claimed


def _decrypt_in_vain(call: Invocation, blob: Blob | StoreBlob, encryption_context: bytes) -> None:
    """Decrypts with a decoy key, so that a denial takes as long as a failed decryption with the caller's own key.

    There is no decoy for HSM keys: a caller without a key in a tenant's HSMs must not be able to put load on those
    HSMs.
    """
    if isinstance(blob, Blob):
        with suppress(BlobUnverified):
            call.node.decoy.decrypt(blob, encryption_context)


def _is_uncompared(call: Invocation, key: CachedKey) -> bool:
    shared, view = key.record.multi_region, call.node.view
    return shared is not None and any(
        one in shared.others for one in uncompared_regions(view, key.record.account, view.applied_term)
    )


def _open(call: Invocation, key: CachedKey, blob: Blob | StoreBlob, encryption_context: bytes) -> bytes:
    """Decrypts a blob. An unknown backing key, a wrong encryption context and tampered bytes all give the same error,
    without a message, unless a related key may have that backing key."""
    backing = key.blob_key(blob.backing_key_id)
    if backing is None and (
        may_be_behind(call.node.view, key.record, blob.backing_key_id) or _is_uncompared(call, key)
    ):
        raise KeyUnavailableException(
            f"{key.arn} lacks the key material of this ciphertext, and may be behind its related keys. "
            "Try again later, or in another region. An operator can see the cause with `keycluster status`."
        )
    if backing is None or isinstance(blob, StoreBlob):
        raise InvalidCiphertextException
    try:
        return backing.decrypt(blob, encryption_context)
    except BlobUnverified:
        raise InvalidCiphertextException from None


def _canonical(encryption_context: Mapping[str, str] | None) -> bytes:
    try:
        return canonical_context(encryption_context)
    except ContextInvalid as error:
        raise ValidationException(str(error)) from None


def _check_usable(
    call: Invocation, key: CachedKey, algorithm: str | None, encryption_context: Mapping[str, str] | None
) -> str:
    """Checks the key's state and the algorithm. Returns the algorithm, which defaults to the symmetric one."""
    call.check_state(key)
    algorithm = algorithm or SYMMETRIC_DEFAULT
    if key.record.spec != SYMMETRIC_DEFAULT or algorithm != SYMMETRIC_DEFAULT:
        check_algorithm(call, key, ENCRYPT_DECRYPT, algorithm)
        rsa_encryption.refuse_context(encryption_context)
    return algorithm


def _ignores_ciphertext(dry_run: bool | None, modifiers: tuple[str, ...] | None) -> bool:
    """Whether a dry run should skip the ciphertext. As in AWS, modifiers have no effect without `dry_run`."""
    return bool(dry_run and modifiers and IGNORE_CIPHERTEXT in modifiers)


HANDLERS: Final[dict[str, Handler]] = {
    "Encrypt": encrypt,
    "Decrypt": decrypt,
    "ReEncrypt": re_encrypt,
    "GenerateDataKey": generate_data_key,
    "GenerateDataKeyWithoutPlaintext": generate_data_key_without_plaintext,
    "GenerateDataKeyPair": generate_data_key_pair,
    "GenerateDataKeyPairWithoutPlaintext": generate_data_key_pair_without_plaintext,
    "GenerateRandom": generate_random,
}
