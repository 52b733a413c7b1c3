"""Generates and seals backing keys. Commands get key material only from here, as key tokens under the domain key."""

from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring
from keycluster.cluster.crypto.token import BACKING_KEY_ID_BYTES, NONCE_BYTES, TokenMeta, seal_backing_key
from keycluster.cluster.environment import Entropy
from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, KEY_SPECS, SYMMETRIC_DEFAULT
from keycluster.cluster.schema.command_parts import NewBackingKey
from keycluster.cluster.schema.keys.records import AWS_KMS
from keycluster.cluster.types import AccountId, KeyId
from keycluster.cluster.wire.errors import KMSInternalException


def new_backing_key(
    *,
    keyring: Keyring,
    generation: int,
    entropy: Entropy,
    account: AccountId,
    key_id: KeyId,
    spec: str = SYMMETRIC_DEFAULT,
    usage: str = ENCRYPT_DECRYPT,
    origin: str = AWS_KMS,
    private_key: bytes = b"",
) -> NewBackingKey:
    """Creates a sealed backing key for a KMS key from random bytes, or from a key pair's `private_key`.

    Raises the same errors as `key_token`.
    """
    backing_key_id = entropy.random_bytes(BACKING_KEY_ID_BYTES)
    meta = TokenMeta(
        account=account, key_id=key_id, backing_key_id=backing_key_id, spec=spec, usage=usage, origin=origin
    )
    backing = private_key if KEY_SPECS[spec].is_pair else entropy.random_bytes(KEY_SPECS[spec].size // 8)
    return NewBackingKey(backing_key_id, key_token(backing, meta, keyring, generation, entropy))


def key_token(material: bytes, meta: TokenMeta, keyring: Keyring, generation: int, entropy: Entropy) -> bytes:
    """Seals key material under `generation`, which must be the region's active domain key generation.

    Raises KMSInternalException (retryable) if this node lacks that generation.
    """
    try:
        return seal_backing_key(keyring, generation, material, meta=meta, nonce=entropy.random_bytes(NONCE_BYTES))
    except GenerationUnknown as unknown:
        raise KMSInternalException("", detail=f"can't create a backing key: {unknown}") from None
