"""A KMS key ready for use."""

from itertools import count
from typing import Final, NoReturn

import msgspec

from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.request_context import Values, values_of_key
from keycluster.cluster.crypto.blob import BlobKey, store_blob_header
from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring
from keycluster.cluster.crypto.key_pairs import PrivateKey, PublicKey
from keycluster.cluster.crypto.token import TokenInvalid, TokenMeta, open_backing_key
from keycluster.cluster.key_specs import KEY_SPECS, KeySpec
from keycluster.cluster.policies import Policy
from keycluster.cluster.schema.records import KeyRecord
from keycluster.cluster.state_machine.sealed_rows import token_meta
from keycluster.cluster.wire.errors import KeyUnavailableException, KMSInternalException
from keycluster.node.consensus.interface import NotSettledYet, ServerConsensus

_numbers: Final = count(1)

_NAME_BYTES: Final = 600
"""Memory for a tag, alias, account or import token in a key's record, beyond its characters. Measured."""


class CachedKey(msgspec.Struct, eq=False, gc=False):
    """A key's record and ARN, and its backing keys, each unwrapped when it is first needed.

    The material of a key in a custom key store is in HSMs, so it has no backing key here
    (`node/operations/handlers/store_keys.py`). The garbage collector doesn't know these objects: `row_cache.py` says
    why, and what follows.
    """

    record: KeyRecord
    arn: str
    _keyring: Keyring
    _consensus: ServerConsensus
    number: int = msgspec.field(default_factory=_numbers.__next__)
    """Of this object alone: what is kept under it is out of date as soon as another one stands for the key."""
    store: str = ""
    """Empty for a key whose material is in the region."""
    _current: BlobKey | None = None  # Set once every node has it.
    _blob_keys: dict[bytes, BlobKey] = {}
    _store_header: bytes = b""
    _secret: bytes = b""
    _private: PrivateKey | None = None
    _public: PublicKey | None = None
    _policy: Policy | None = None
    _values: Values | None = None

    def __post_init__(self) -> None:
        self.store = self.record.custom_key_store_id

    @property
    def policy(self) -> Policy:
        """The key policy, compiled when it is first needed."""
        if self._policy is None:
            self._policy = policy_of(self.record, self.arn.split(":", 2)[1])
        return self._policy

    @property
    def extra_bytes(self) -> int:
        """The most memory that the policy and the record's lists take, beyond what the row's length stands for.

        Compiles the policy, if the key has one of its own.
        """
        record = self.record
        names = len(record.tags) + len(record.aliases) + len(record.policy_names) + len(record.shared_with)
        names += 0 if record.imported is None else len(record.imported.secrets)
        wide = 0 if record.description.isascii() else len(record.description)
        return _NAME_BYTES * names + wide + (0 if record.policy is None else self.policy.memory_bytes)

    @property
    def values(self) -> Values:
        """What conditions may ask of the key."""
        if self._values is None:
            self._values = values_of_key(self.record)
        return self._values

    @property
    def spec(self) -> KeySpec:
        return KEY_SPECS[self.record.spec]

    @property
    def public(self) -> PublicKey:
        """Of a key pair. Nothing is opened for it."""
        if self._public is None:
            self._public = PublicKey(self.spec, self.record.public_key)
        return self._public

    @property
    def private(self) -> PrivateKey:
        if self._private is None:
            self._private = PrivateKey(self.spec, self.secret)
        return self._private

    @property
    def secret(self) -> bytes:
        """The material of an HMAC key or a key pair, which is never rotated. Raises as `blob_key` does."""
        if not self._secret:
            backing = self.record.current
            self._secret = self.open(backing.token, token_meta(self.record, backing.id))
        return self._secret

    @property
    def store_header(self) -> bytes:
        """What the blobs of a key in a custom key store begin with."""
        if not self._store_header:
            self._store_header = store_blob_header(self.record.key_id, self.record.current.id)
        return self._store_header

    @property
    def current(self) -> BlobKey:
        """The backing key that encrypts.

        Raises `NotSettledYet` until every node has it: what one node encrypts, every other one must be able to decrypt.
        Otherwise raises as `blob_key` does.
        """
        if self._current is None:
            newest = self.record.current
            # Every node has a key's first one: callers learn the key's id only after CreateKey was applied everywhere.
            came_later = len(self.record.backing_keys) > 1 or self.record.imported is not None
            if came_later and newest.index > self._consensus.settled_index:
                raise NotSettledYet(newest.index)
            self._current = self._blob_keys.get(newest.id) or self._unwrap(newest.id, newest.token)
        return self._current

    def blob_key(self, backing_key_id: bytes) -> BlobKey | None:
        """Returns the backing key with that id, or None if this KMS key never had it.

        Raises KeyUnavailableException if this node lacks the domain key generation that it is sealed under.
        """
        ready = self._blob_keys.get(backing_key_id)
        if ready is not None:
            return ready
        backing = self.record.backing_key(backing_key_id)
        return None if backing is None else self._unwrap(backing.id, backing.token)

    def _unwrap(self, backing_key_id: bytes, token: bytes) -> BlobKey:
        record = self.record
        backing = self.open(token, token_meta(record, backing_key_id))
        ready = self._blob_keys[backing_key_id] = BlobKey(record.key_id, backing_key_id, backing)
        return ready

    def open(self, token: bytes, meta: TokenMeta) -> bytes:
        """One of the tokens in the key's record. Raises as `blob_key` does."""
        try:
            return open_backing_key(self._keyring, token, meta)
        except (GenerationUnknown, TokenInvalid) as error:
            raise_unavailable(error, f"backing key {meta.backing_key_id.hex()} of key {meta.key_id}")

    def __repr__(self) -> str:
        return f"HotKey({self.arn})"

    def __rich_repr__(self) -> list[tuple[str, object]]:
        """msgspec's has every field."""
        return [("arn", self.arn)]


def raise_unavailable(error: GenerationUnknown | TokenInvalid, what: str) -> NoReturn:
    """Raises the error that the caller gets if a sealed secret doesn't open. `what` names the secret in the log.

    If this node lacks the generation, another node may have it. If the secret doesn't open although its row was
    verified, the node that proposed it made it wrongly. All nodes have the same row, so none of them stops for it.
    """
    if isinstance(error, GenerationUnknown):
        raise KeyUnavailableException("", detail=f"{what}: {error}") from None
    raise KMSInternalException("", detail=f"{what}: {error}") from None
