"""The interface between an HSM node and its token, the device that holds its keys (security.md, 15).

There are two kinds of token: any PKCS #11 module (`pkcs11/`), and the software token (`software.py`) for simulations
and for machines without a module. All tokens of a cluster are of the same kind.

A token holds these kinds of key:

- *Tenant keys* are the AES-256 keys of KMS custom key stores. Each is generated as a temporary object, wrapped and
  destroyed. Every member, including the one that generated it, then imports it as a key that can't be wrapped or read.
- The *masking key* wraps tenant keys for replication. It exists only in the cluster's tokens and never encrypts data.
  It leaves a token only wrapped, for another member or for a backup. Each CA rotation adds a new one (`masking.py`).
- A *transport key* pair is for receiving the masking key, which the sender wraps under the public half. The pair is
  destroyed after one import, even a failed one.
- *Application keys* are the keys of crypto users. They are replicated like tenant keys, but under additional
  masking keys.
- An *import key* pair is for receiving users' existing keys, which their owners wrap under the public half.

Key names are 16 bytes long. The token only protects the keys; the caller checks the user's permissions.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Protocol, override

from msgspec import Struct
lazy import trio  # PKCS #11 worker processes import this module, and start faster without trio.

from keycluster.cluster.wire.hsm_mechanisms import ImportKey, KeyType, Operation
from keycluster.node.hsm.token.masking import FIRST_MASKING_KEY, MaskingKeyId

KEY_NAME_BYTES: Final = 16
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16
RANDOM_BYTES_MAX: Final = 4_096
TRANSPORT_INFO: Final = b"keycluster/hsm/masking-key/1"
"""The HPKE context in which software tokens wrap masking keys for each other."""

IMPORT_REFUSED: Final = "the key wasn't wrapped for this token's import key, or doesn't match its type or public key"
"""One message for every failure of an import, so that it can't serve as a padding oracle."""
NO_IMPORT_KEY: Final = "the token has no import key, perhaps after a restart: request one and wrap the key again"


class TokenKind(StrEnum):
    """Whether an HSM node keeps its keys in a PKCS #11 module or in software. Fixed when the token is created."""

    PKCS11 = "pkcs11"
    SOFTWARE = "software"


class TokenError(Exception):
    """A token operation failed. The message is one line for the officer and contains no secrets."""


class TokenFailed(TokenError):
    """The token is unavailable: its module crashed, hangs or reports a fault. Another member's token may succeed."""


class TokenFull(TokenError):
    """The token has no capacity for another key."""


class KeyMissing(TokenError):
    """The token has no key with the requested name."""


class KeyNotAccepted(TokenError):
    """A wrapped key can't be unwrapped, or was unwrapped with the wrong attributes. Nothing was stored."""


class CiphertextRefused(TokenError):
    """Decryption failed: the ciphertext, nonce or additional data doesn't authenticate under the key."""


class MechanismRefused(TokenError):
    """The token doesn't support an operation's parameters, or its input is invalid for the key."""


class Use(Struct, frozen=True, array_like=True):
    """A request for one AES-256-GCM encryption or decryption with a key in the token."""

    key: bytes
    encrypts: bool
    content: bytes
    """The plaintext to encrypt, or nonce 12 ‖ ciphertext ‖ tag 16 to decrypt.

    The token generates the nonce, because many modules in FIPS mode don't accept one from the caller.
    """
    aad: bytes

    @override
    def __repr__(self) -> str:
        return f"Use(key={self.key.hex()}, encrypts={self.encrypts}, {len(self.content)} bytes)"


class MaskedKey(Struct, frozen=True, array_like=True):
    """A crypto user's key, wrapped for replication under a masking key, which only the cluster's tokens hold."""

    key_type: KeyType
    wrapped: bytes
    """The private or secret key under a masking key, with whatever the token needs to verify it."""
    public_key: bytes
    """The public key (SubjectPublicKeyInfo, DER). Empty for a secret key."""


class KeyOperation(Struct, frozen=True, array_like=True):
    """One operation with a crypto user's key. The caller has checked that the mechanism fits the key's type."""

    key: bytes
    key_type: KeyType
    operation: Operation

    def missing(self) -> KeyMissing:
        return KeyMissing(f"the token has no {self.key_type} key {self.key.hex()}")


@dataclass(frozen=True, slots=True)
class TokenStatus:
    """The status of an HSM node's token, as reported to the officer."""

    kind: TokenKind
    label: str
    model: str
    """The manufacturer and model that the module reports."""
    serial: str
    keys: int
    trouble: str = ""
    """A one-line reason why the token is failing, or "" if it works."""


def check_random_count(count: int) -> None:
    if not 0 < count <= RANDOM_BYTES_MAX:
        raise ValueError(f"{count} random bytes; 1 to {RANDOM_BYTES_MAX:,} are allowed")


class Token(Protocol):
    """An HSM node's key storage, in a PKCS #11 module or in software. Start `run` before any other method.

    Any number of tasks may call concurrently. Every call has its own deadline and may raise `TokenFailed`.
    """

    masking_generation: int
    """The generation of masking keys that wraps new keys. The caller sets it."""

    async def run(self, task_status: trio.TaskStatus[None] = ...) -> None:
        """Opens the token, signals `task_status`, and keeps the token working until cancelled.

        Raises `TokenFailed` if the token can't be opened. Later failures are either transient or reported by `status`.
        """
        ...

    async def status(self) -> TokenStatus:
        """Returns the token's status. Never raises: failures are reported in `trouble`."""
        ...

    async def random_bytes(self, count: int) -> bytes:
        """Returns 1 to `RANDOM_BYTES_MAX` bytes from the token's random number generator."""
        ...

    # The masking keys.

    async def has_masking_key(self, id_: MaskingKeyId = FIRST_MASKING_KEY) -> bool: ...

    async def masking_keys(self) -> set[MaskingKeyId]:
        """Lists the token's masking keys. Slower than `has_masking_key`."""
        ...

    async def make_masking_key(self, id_: MaskingKeyId = FIRST_MASKING_KEY) -> None:
        """Generates a masking key, unless the token has one with this id.

        Call it on one cluster member only. The others must import that member's key.
        """
        ...

    async def has_unrestricted_masking_key(self) -> bool:
        """Whether the token has a masking key that isn't limited to the key wrap mechanism.

        Release 0.2.0 created such keys. To add the limit, import the key again with `take_masking_key`.
        """
        ...

    async def make_transport_key(self) -> bytes:
        """Generates a single-use key pair for receiving the cluster's masking keys from another token.

        Returns the public key, and destroys any earlier, unused pair. The pair exists only in memory, so the caller
        must generate a new one if the token's process exits.
        """
        ...

    async def wrap_masking_key(self, transport_key: bytes) -> bytes:
        """Exports the masking keys, which wrap all replicated keys, under another token's public `transport_key`.

        The caller must have verified that `transport_key` belongs to a cluster member. Raises `KeyNotAccepted`.
        """
        ...

    async def take_masking_key(self, wrapped: bytes, *, generation_max: int = 0) -> None:
        """Imports the cluster's masking keys, which wrap all replicated keys. Keys already in the token are skipped.

        `wrapped` must be encrypted to the public key from `make_transport_key`. The transport key pair is then
        destroyed, even on failure. Raises `KeyNotAccepted` if unwrapping fails, or if the token has a different key
        with the same id.

        Masking keys are replaced at each CA rotation, and carry that rotation's number. Pass the latest rotation's
        number as `generation_max`. A key with a higher number raises `KeyNotAccepted`, so that a compromised sender
        can't choose the keys that the cluster will use after its next rotation.
        """
        ...

    async def back_up_masking_keys(self, recovery_key: bytes) -> bytes:
        """Exports the masking keys, which wrap all replicated keys, for a backup (see `recovery.py`).

        They are wrapped under `recovery_key`, an RSA-3072 public key (SubjectPublicKeyInfo, DER). The caller must have
        verified that the officer signed `recovery_key`. Raises `KeyNotAccepted`.
        """
        ...

    # Tenant keys.

    async def make_key(self) -> bytes:
        """Generates an AES-256 key, and returns it wrapped under the masking key that all the cluster's tokens share.

        The token doesn't store the new key until it is passed to `take_key`.
        """
        ...

    async def take_key(self, name: bytes, wrapped: bytes) -> None:
        """Unwraps a custom key store's AES key and stores it as `name`. Does nothing if that name exists.

        Raises `KeyNotAccepted` or `TokenFull`.
        """
        ...

    async def delete_key(self, name: bytes) -> None:
        """Deletes a custom key store's AES key. Does nothing if the key doesn't exist."""
        ...

    async def keys(self) -> Sequence[bytes]:
        """Returns the sorted names of the AES keys stored with `take_key`, such as those of custom key stores."""
        ...

    async def use(self, uses: Sequence[Use]) -> Sequence[bytes | TokenError]:
        """Performs a batch of encryptions and decryptions, and returns one result for each, in order.

        An encryption's result is a 12-byte nonce, the ciphertext and a 16-byte tag. A decryption's result is the
        plaintext. A failed operation's result is a `KeyMissing`, `CiphertextRefused` or `TokenFailed`.
        """
        ...

    # Application keys. Their names are 16 bytes long, and separate from those of tenant keys.

    async def make_application_key(self, key_type: KeyType) -> MaskedKey:
        """Generates a key for a crypto user, and returns it wrapped under a key that all the cluster's tokens share.

        The token doesn't store the new key until it is passed to `take_application_key`.
        """
        ...

    async def import_key(self) -> ImportKey:
        """Returns the public key under which users wrap the keys that they want to import.

        The key pair exists only in memory, and is reused for many imports.
        """
        ...

    async def mask_imported_key(self, key_type: KeyType, wrapped: bytes, public_key: bytes) -> MaskedKey:
        """Converts a key that a user has wrapped for import to the form in which the cluster replicates keys.

        The token unwraps the user's key with the private half of `import_key`, and rewraps the key under a masking key.
        Nothing is stored.

        Raises `KeyNotAccepted` if the key can't be unwrapped, or doesn't match `key_type` and `public_key`.
        """
        ...

    async def take_application_key(self, name: bytes, key: MaskedKey) -> None:
        """Unwraps a crypto user's key, verifies it and stores it in the token as `name`, unless that name exists.

        Raises `KeyNotAccepted` or `TokenFull`.
        """
        ...

    async def delete_application_key(self, name: bytes) -> None:
        """Deletes a crypto user's key. Does nothing if the key doesn't exist."""
        ...

    async def application_keys(self) -> Sequence[bytes]:
        """Returns the names of all crypto users' keys in the token, sorted."""
        ...

    async def operate(self, operations: Sequence[KeyOperation]) -> Sequence[bytes | TokenError]:
        """Performs a batch of operations with crypto users' keys, and returns one result for each, in order.

        A failed operation's result is a `KeyMissing`, `CiphertextRefused`, `MechanismRefused` or `TokenFailed`.

        These operations can be slow, as can generating a crypto user's key. Neither blocks the event loop, or delays
        encryption and decryption for KMS custom key stores (`Token.use`).
        """
        ...

    async def zeroise(self) -> None:
        """Permanently destroys every key in the token, including those that concurrent calls are importing."""
        ...
