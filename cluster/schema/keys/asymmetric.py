"""The operations for public keys, signatures and shared secrets."""

from typing import Final

from keycluster.cluster.schema.declaration import key_use
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.wire.errors import KeyUnavailableException

DECLARATIONS: Final = (
    key_use(
        kms_operation(
            "GetPublicKey",
            "Returns an asymmetric key's public key, as DER-encoded SubjectPublicKeyInfo.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id",),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "Sign",
            "Signs up to 4,096 bytes, or the digest of a message of any length.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "message_type", "signing_algorithm"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "Verify",
            "Verifies a signature. Raises KMSInvalidSignatureException if it is invalid.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "message_type", "signing_algorithm"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "DeriveSharedSecret",
            "Derives a shared secret from a peer's public key with ECDH.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "key_agreement_algorithm"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "Encapsulate",
            "Generates a shared secret and its ciphertext with ML-KEM.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "encapsulation_algorithm"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "Decapsulate",
            "Returns a ciphertext's shared secret. A modified ciphertext gives a different secret, not an error.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "encapsulation_algorithm"),
        resources=("key_id",),
    ),
)
