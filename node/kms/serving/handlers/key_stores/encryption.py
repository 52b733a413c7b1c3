"""Builds the HSM requests of data-plane operations on keys in custom key stores.

Each function returns a `KeyStoreRequest`, and passes the HSM's result to `then`: a blob, a plaintext or random bytes.
A blob or plaintext comes with the id of the material that the HSM used: the region stores none of a key's later ones.
The calling handler has checked permissions, and the states of the key and the store. `StoreCalls` checks that the
material isn't disabled.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from keycluster.cluster.crypto.blob import Blob, StoreBlob, store_blob
from keycluster.cluster.schema.key_stores.records import ConnectionState, load_own_key_store
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.wire.errors import (
    CustomKeyStoreInvalidStateException,
    CustomKeyStoreNotFoundException,
    InvalidCiphertextException,
)
from keycluster.cluster.wire.hsm import Content, Decrypt, Encrypt, GenerateRandom, HsmMessage
from keycluster.cluster.wire.material_ids import material_digest
from keycluster.node.kms.serving.caches.cached_key import CachedKey
from keycluster.node.kms.serving.framework.invocation import Invocation
from keycluster.node.kms.serving.framework.key_store_request import KeyStoreRequest
from keycluster.node.kms.serving.handlers.keys.use_checks import end_dry_run

_PROBE_CONTEXT: Final = b"keycluster/current-material/1"  # No blob's header begins like this.


def encrypt_in_store(
    key: CachedKey, plaintext: bytes, context: bytes, then: Callable[[bytes, bytes], Any], *, dry_run: bool | None
) -> KeyStoreRequest:
    """Encrypts with the key in its HSMs. `context` is the canonical encryption context."""
    if not key.record.disabled_materials:  # Otherwise only the HSMs know whether the current one is among them.
        end_dry_run(dry_run)
    header, name = key.store_header, key.record.current.id

    def with_blob(responses: Sequence[HsmMessage]) -> Any:
        end_dry_run(dry_run)
        result = _content(responses)
        return then(store_blob(header, result.content), result.material or name)

    return KeyStoreRequest(key.store, (Encrypt(name, plaintext, header + context),), with_blob, key.record.key_id)


def decrypt_in_store(
    key: CachedKey, blob: Blob | StoreBlob, context: bytes, then: Callable[[bytes, bytes], Any]
) -> KeyStoreRequest:
    """Decrypts a blob that names the key. Raises InvalidCiphertextException if the key can't have produced it."""
    if isinstance(blob, Blob) or key.record.backing_key(blob.backing_key_id) is None:
        raise InvalidCiphertextException

    def with_plaintext(responses: Sequence[HsmMessage]) -> Any:
        result = _content(responses)
        return then(result.content, result.material or blob.backing_key_id)

    request = Decrypt(blob.backing_key_id, blob.sealed, blob.header + context)
    return KeyStoreRequest(key.store, (request,), with_plaintext, key.record.key_id)


def current_in_store(key: KeyRecord, then: Callable[[bytes], Any]) -> KeyStoreRequest:
    """Finds the id of the material that encrypts, by having it encrypt one byte. The ciphertext is discarded."""
    name = key.current.id

    def with_material(responses: Sequence[HsmMessage]) -> Any:
        return then(material_digest(key.key_id, _content(responses).material or name))

    return KeyStoreRequest(
        key.custom_key_store_id, (Encrypt(name, b"\0", _PROBE_CONTEXT),), with_material, is_probe=True
    )


def random_from_store(call: Invocation, store_id: str, count: int, then: Callable[[bytes], Any]) -> KeyStoreRequest:
    """Requests random bytes from a store's HSMs. Another account's store is treated like a missing one."""
    store = load_own_key_store(call.node.view, call.caller.account, store_id)
    if store is None:
        raise CustomKeyStoreNotFoundException(f"Custom key store {store_id} does not exist.")
    if store.state is not ConnectionState.CONNECTED:
        raise CustomKeyStoreInvalidStateException(
            f"Custom key store {store_id} is {store.state}. It must be CONNECTED to generate random bytes."
        )

    def with_bytes(responses: Sequence[HsmMessage]) -> Any:
        return then(_content(responses).content)

    return KeyStoreRequest(store_id, (GenerateRandom(count),), with_bytes)


def _content(responses: Sequence[HsmMessage]) -> Content:
    """Returns the only HSM response, whose type the HSM link has already checked."""
    return cast(Content, responses[0])
