"""Data-plane handlers for key pairs: public keys, signatures and shared secrets. Checks are ordered as in
`encryption.py`."""

from functools import partial
from typing import Final

from keycluster.cluster import key_specs
from keycluster.cluster.crypto import key_pairs
from keycluster.cluster.state_machine.keys.descriptions import algorithms_of
from keycluster.cluster.wire import operations as wire
from keycluster.cluster.wire.errors import (
    InvalidCiphertextException,
    KMSInvalidSignatureException,
    UnsupportedOperationException,
    ValidationException,
)
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Handler, Invocation
from keycluster.node.kms.serving.framework.slow import with_key
from keycluster.node.kms.serving.handlers.keys.use_checks import check_recipient, end_dry_run, usable_key


def get_public_key(call: Invocation, request: wire.GetPublicKeyRequest) -> wire.GetPublicKeyResponse:
    key = call.resolve(request.key_id)
    call.check_state(key)
    record = key.record
    if not key.spec.is_pair:
        raise UnsupportedOperationException(f"{key.arn} key spec is {record.spec}, which has no public key.")
    return wire.GetPublicKeyResponse(
        key_id=key.arn,
        public_key=record.public_key,
        customer_master_key_spec=record.spec,
        key_spec=record.spec,
        key_usage=record.usage,
        encryption_algorithms=algorithms_of(record, key_specs.ENCRYPT_DECRYPT),
        signing_algorithms=algorithms_of(record, key_specs.SIGN_VERIFY),
        key_agreement_algorithms=algorithms_of(record, key_specs.KEY_AGREEMENT),
        encapsulation_algorithms=algorithms_of(record, key_specs.ENCAPSULATE_DECAPSULATE),
    )


def sign(call: Invocation, request: wire.SignRequest) -> wire.SignResponse:
    algorithm = request.signing_algorithm
    key = usable_key(call, request.key_id, key_specs.SIGN_VERIFY, algorithm)
    message_type = _message_type(key, request)
    end_dry_run(request.dry_run)
    work = partial(call.node.entropy.sign, key.private, algorithm, request.message, message_type)
    return wire.SignResponse(key_id=key.arn, signature=with_key(call, key, work), signing_algorithm=algorithm)


def verify(call: Invocation, request: wire.VerifyRequest) -> wire.VerifyResponse:
    algorithm = request.signing_algorithm
    key = usable_key(call, request.key_id, key_specs.SIGN_VERIFY, algorithm)
    message_type = _message_type(key, request)
    work = partial(key_pairs.verifies, key.public, algorithm, request.message, message_type, request.signature)
    is_quick = key.spec.family is key_specs.Family.RSA  # With its small exponent, RSA-4096 verifies as fast as P-256.
    if not (work() if is_quick else with_key(call, key, work)):
        raise KMSInvalidSignatureException
    end_dry_run(request.dry_run)
    return wire.VerifyResponse(key_id=key.arn, signature_valid=True, signing_algorithm=algorithm)


def _message_type(key: CachedKey, request: wire.SignRequest | wire.VerifyRequest) -> str:
    algorithm, message_type = request.signing_algorithm, request.message_type or key_specs.RAW
    lengths = key_pairs.message_types(key.spec, algorithm)
    if message_type not in lengths:
        raise ValidationException(f"Message type {message_type} is incompatible with algorithm {algorithm}.")
    if lengths[message_type] not in (None, len(request.message)):
        raise ValidationException(
            f"Digest is invalid length for algorithm {algorithm}.",
            reason=f"It must have {lengths[message_type]} bytes, and has {len(request.message):,}.",
        )
    return message_type


def derive_shared_secret(call: Invocation, request: wire.DeriveSharedSecretRequest) -> wire.DeriveSharedSecretResponse:
    check_recipient(request.recipient)
    algorithm = request.key_agreement_algorithm
    key = usable_key(call, request.key_id, key_specs.KEY_AGREEMENT, algorithm)
    secret = with_key(call, key, partial(key_pairs.agree, key.private, request.public_key))
    if secret is None:
        raise ValidationException(f"PublicKey must be a public key of {key.spec.name}, as SubjectPublicKeyInfo in DER.")
    end_dry_run(request.dry_run)
    return wire.DeriveSharedSecretResponse(
        key_id=key.arn, shared_secret=secret, key_agreement_algorithm=algorithm, key_origin=key.record.origin
    )


def encapsulate(call: Invocation, request: wire.EncapsulateRequest) -> wire.EncapsulateResponse:
    algorithm = request.encapsulation_algorithm
    key = usable_key(call, request.key_id, key_specs.ENCAPSULATE_DECAPSULATE, algorithm)
    end_dry_run(request.dry_run)
    secret, ciphertext = with_key(call, key, partial(call.node.entropy.encapsulate, key.public))
    return wire.EncapsulateResponse(
        key_id=key.arn,
        shared_secret=secret,
        shared_secret_ciphertext_blob=ciphertext,
        encapsulation_algorithm=algorithm,
    )


def decapsulate(call: Invocation, request: wire.DecapsulateRequest) -> wire.DecapsulateResponse:
    algorithm = request.encapsulation_algorithm
    key = usable_key(call, request.key_id, key_specs.ENCAPSULATE_DECAPSULATE, algorithm)
    secret = with_key(call, key, partial(key_pairs.decapsulate, key.private, request.shared_secret_ciphertext_blob))
    if secret is None:
        size = len(request.shared_secret_ciphertext_blob)
        raise InvalidCiphertextException(reason=f"{size:,} bytes is not the size of a ciphertext of {key.spec.name}.")
    end_dry_run(request.dry_run)
    return wire.DecapsulateResponse(key_id=key.arn, shared_secret=secret, encapsulation_algorithm=algorithm)


HANDLERS: Final[dict[str, Handler]] = {
    "GetPublicKey": get_public_key,
    "Sign": sign,
    "Verify": verify,
    "DeriveSharedSecret": derive_shared_secret,
    "Encapsulate": encapsulate,
    "Decapsulate": decapsulate,
}
