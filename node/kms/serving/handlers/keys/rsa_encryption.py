"""Encrypt, Decrypt and ReEncrypt with RSA keys. Permissions, key state and algorithm are already checked."""

from collections.abc import Mapping
from functools import partial
from typing import Final

from keycluster.cluster.crypto import key_pairs
from keycluster.cluster.key_specs import KEY_SPECS, Family
from keycluster.cluster.wire.errors import InvalidCiphertextException, ValidationException
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.framework.slow import with_key
from keycluster.node.kms.serving.handlers.keys.use_checks import end_dry_run

CIPHERTEXT_BYTES: Final = frozenset(spec.size // 8 for spec in KEY_SPECS.values() if spec.family is Family.RSA)


def refuse_context(encryption_context: Mapping[str, str] | None) -> None:
    """Rejects an encryption context. RSA can't bind it to the ciphertext, although policies might rely on that."""
    if encryption_context:
        raise ValidationException("EncryptionContext is not supported with asymmetric KMS keys.")


def encrypt(call: Invocation, key: CachedKey, algorithm: str, plaintext: bytes, *, dry_run: bool | None) -> bytes:
    """Encrypts on the event loop, since public-key operations are fast."""
    most = key_pairs.plaintext_bytes_max(key.spec, algorithm)
    if len(plaintext) > most:
        raise ValidationException(
            f"Algorithm {algorithm} and key spec {key.spec.name} cannot encrypt data larger than {most} bytes."
        )
    end_dry_run(dry_run)
    return call.node.entropy.encrypt(key.public, algorithm, plaintext)


def decrypt(call: Invocation, key: CachedKey, algorithm: str, ciphertext: bytes) -> bytes:
    """Decrypts with the private key. All failures take the same path and raise the same error, without a message.

    An empty plaintext counts as a failure, because AWS's model doesn't allow one.
    """
    plaintext = with_key(call, key, partial(key_pairs.decrypt, key.private, algorithm, ciphertext))
    if not plaintext:
        size = key.spec.size // 8  # Both sizes are public, so the reason reveals nothing about the decryption.
        wrong_size = f"A ciphertext of {key.spec.name} has {size} bytes, and this one has {len(ciphertext):,}."
        raise InvalidCiphertextException(reason="" if len(ciphertext) == size else wrong_size)
    return plaintext
