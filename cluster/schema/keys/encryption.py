"""The operations for encryption, data keys and random bytes."""

from typing import Final

from keycluster.cluster.schema.declaration import key_use
from keycluster.cluster.schema.operation import KeyStates, kms_operation
from keycluster.cluster.wire.errors import DependencyTimeoutException, KeyUnavailableException

DECLARATIONS: Final = (
    key_use(
        kms_operation(
            "Encrypt",
            "Encrypts up to 4,096 bytes, or fewer with an RSA key. Only a symmetric ciphertext identifies its key.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "encryption_algorithm", "encryption_context"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "Decrypt",
            "Decrypts a ciphertext. RSA needs `key_id`; otherwise a wrong `key_id` raises IncorrectKeyException.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "encryption_algorithm", "encryption_context"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "ReEncrypt",
            "Re-encrypts a ciphertext with another key or encryption context, without returning the plaintext.",
            KeyStates.ENABLED,
            KeyUnavailableException,
            action="kms:ReEncryptFrom",
            destination_action="kms:ReEncryptTo",
            clearances=2,
        ),
        recorded=(
            "source_key_id",
            "source_encryption_algorithm",
            "source_encryption_context",
            "destination_key_id",
            "destination_encryption_algorithm",
            "destination_encryption_context",
        ),
        resources=("destination_key_id", "source_key_id"),
    ),
    key_use(
        kms_operation(
            "GenerateDataKey",
            "Generates a data key and returns it in plaintext and encrypted. Pass `key_spec` or `number_of_bytes`.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "key_spec", "number_of_bytes", "encryption_context"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "GenerateDataKeyWithoutPlaintext",
            "Generates a data key and returns only its encrypted copy, to be decrypted where it is used.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "key_spec", "number_of_bytes", "encryption_context"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "GenerateDataKeyPair",
            "Generates a data key pair, and returns the private key in plaintext and encrypted.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "key_pair_spec", "encryption_context"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation(
            "GenerateDataKeyPairWithoutPlaintext",
            "Generates a data key pair, and returns the private key only in encrypted form.",
            KeyStates.ENABLED,
            KeyUnavailableException,
        ),
        recorded=("key_id", "key_pair_spec", "encryption_context"),
        resources=("key_id",),
    ),
    key_use(
        kms_operation("GenerateRandom", "Returns up to 1,024 random bytes.", None, DependencyTimeoutException),
        recorded=("number_of_bytes", "custom_key_store_id"),
        resources=(),
    ),
)
