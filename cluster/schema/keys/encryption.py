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
            notes="""
            With RSA keys of 2,048, 3,072 and 4,096 bits, `RSAES_OAEP_SHA_256` encrypts up to 190, 318 and 446 bytes,
            and `RSAES_OAEP_SHA_1` up to 214, 342 and 470. RSA has no encryption context.
            """,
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
            notes="""
            Unknown key material gives `InvalidCiphertextException`, or the retryable `KeyUnavailableException` if the
            region may lack material of a multi-Region key. A region assumes that it may if it has evidence, such as an
            unfinished restore. It also does after each leader election or loss of contact with a linked region, until
            they have compared their keys.
            """,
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
            notes="""
            The public key is SubjectPublicKeyInfo, and the private key PKCS #8, both in DER.
            """,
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
