"""The cached form of a KMS key: its record, with its key material and policy prepared on first use."""

from itertools import count
from typing import Final, NoReturn, override

import msgspec

from keycluster.cluster.authorisation.policy import policy_of
from keycluster.cluster.authorisation.request_context import Values, values_of_key
from keycluster.cluster.crypto.blob import BlobKey, store_blob_header
from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring
from keycluster.cluster.crypto.key_pairs import PrivateKey, PublicKey
from keycluster.cluster.crypto.token import TokenInvalid, TokenMeta, open_backing_key
from keycluster.cluster.key_specs import KEY_SPECS, KeySpec
from keycluster.cluster.policies import Policy
from keycluster.cluster.policies.budget import SERVING
from keycluster.cluster.schema.keys.records import KeyRecord
from keycluster.cluster.state_machine.keys.disabled_material import refusal_of_use
from keycluster.cluster.state_machine.sealed_rows import token_meta
from keycluster.cluster.wire.arn import Arn
from keycluster.cluster.wire.errors import KeyUnavailableException, KMSInternalException
from keycluster.cluster.wire.key_ids import is_multi_region
from keycluster.node.kms.upkeep.consensus.interface import NotSettledYet, ServerConsensus

_numbers: Final = count(1)

_NAME_BYTES: Final = 600
"""The measured memory overhead of one tag, alias, account or import token in a key's record."""


class CachedKey(msgspec.Struct, eq=False, gc=False):
    """A key's record and ARN, and its backing keys, each unwrapped when it is first needed.

    A key in a custom key store has no backing key here, because its material is in HSMs
    (`node/kms/serving/handlers/key_stores/encryption.py`). The garbage collector doesn't track these objects:
    `row_cache.py` explains why, and the rule that follows from it.
    """

    record: KeyRecord
    arn: str
    _keyring: Keyring
    _consensus: ServerConsensus
    number: int = msgspec.field(default_factory=_numbers.__next__)
    """A number that is never reused, for use in the keys of other caches. A reloaded KMS key gets a new number, which
    makes the old entries obsolete."""
    store: str = ""
    """The id of the key's custom key store, or empty if its material is in the region."""
    is_released: bool = False
    """Whether the archive is known not to withhold the key's current material."""
    _current: BlobKey | None = None  # The backing key that encrypts. Set once every node has it.
    _blob_keys: tuple[BlobKey, ...] = ()  # Those that have been unwrapped.
    _store_header: bytes = b""
    _secret: bytes = b""
    _private: PrivateKey | None = None
    _public: PublicKey | None = None
    _policy: Policy | None = None

    def __post_init__(self) -> None:
        self.store = self.record.custom_key_store_id

    @property
    def policy(self) -> Policy:
        """The key policy, compiled when it is first needed."""
        if self._policy is None:
            self._policy = policy_of(self.record, Arn.of(self.arn).partition, SERVING)
        return self._policy

    @property
    def extra_bytes(self) -> int:
        """An upper bound on the memory of the policy and the record's lists, beyond the estimate from the row's size.

        Compiles the policy, unless the key has the default one.
        """
        record = self.record
        names = len(record.tags) + len(record.aliases) + len(record.policy_names) + len(record.shared_with)
        names += 0 if record.imported is None else len(record.imported.secrets)
        wide = 0 if record.description.isascii() else len(record.description)
        return _NAME_BYTES * names + wide + (0 if record.policy is None else self.policy.memory_bytes)

    @property
    def values(self) -> Values:
        """The values of the policy condition keys that describe this KMS key."""
        return values_of_key(self.record)

    @property
    def spec(self) -> KeySpec:
        return KEY_SPECS[self.record.spec]

    @property
    def public(self) -> PublicKey:
        """The public half of a key pair, which needs no unwrapping."""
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
        """The material of an HMAC key or a key pair, which is never rotated. Raises the same errors as `blob_key`."""
        if not self._secret:
            backing = self.record.current
            self._secret = self.open(backing.token, token_meta(self.record, backing.id))
        return self._secret

    @property
    def store_header(self) -> bytes:
        """The header of the ciphertext blobs of a key in a custom key store."""
        if not self._store_header:
            self._store_header = store_blob_header(self.record.key_id, self.record.current.id)
        return self._store_header

    @property
    def current(self) -> BlobKey:
        """The backing key that encrypts.

        Raises `NotSettledYet` until every serving node has applied its creation, because every node must be able to
        decrypt a new ciphertext. Otherwise raises the same errors as `blob_key`.
        """
        if self._current is None:
            record = self.record
            newest = record.current
            self._check_enabled(newest.id, encrypts=True)
            # Every node has the first backing key: callers learn a key's id only after CreateKey is applied everywhere.
            # A replica's id is known earlier. A key with imported material works only on nodes that have all of it.
            came_later = len(record.backing_keys) > 1 or record.imported is not None or is_multi_region(record.key_id)
            index = newest.index if record.imported is None else max(one.index for one in record.backing_keys)
            if came_later and index > self._consensus.settled_index:
                raise NotSettledYet(index)
            ready = next((one for one in self._blob_keys if one.backing_key_id == newest.id), None)
            self._current = ready or self._unwrap(newest.id, newest.token)
        return self._current

    def blob_key(self, backing_key_id: bytes) -> BlobKey | None:
        """Returns the backing key with that id, or None if this KMS key doesn't have it.

        Raises KeyUnavailableException if this node lacks the domain key generation that it is sealed under, and
        `MaterialDisabled`.
        """
        for ready in self._blob_keys:
            if ready.backing_key_id == backing_key_id:
                return ready
        self._check_enabled(backing_key_id, encrypts=False)
        backing = self.record.backing_key(backing_key_id)
        if backing is None or not backing.token:
            return None
        if backing.is_required or backing.valid_to is None:
            return self._unwrap(backing.id, backing.token)
        # The key's state doesn't reflect the expiry of pending material, so that is checked at each use.
        now = self._consensus.cluster_time()
        if now is None or backing.valid_to <= now:
            return None
        return BlobKey(self.record.key_id, backing.id, self.open(backing.token, token_meta(self.record, backing.id)))

    def _check_enabled(self, backing_key_id: bytes, *, encrypts: bool) -> None:
        """Disabled material is never unwrapped, so a request that finds its backing key ready needs no check."""
        if (refusal := refusal_of_use(self.record, self.arn, backing_key_id, encrypts=encrypts)) is not None:
            raise refusal

    def _unwrap(self, backing_key_id: bytes, token: bytes) -> BlobKey:
        record = self.record
        backing = self.open(token, token_meta(record, backing_key_id))
        ready = BlobKey(record.key_id, backing_key_id, backing)
        self._blob_keys = ready, *self._blob_keys
        return ready

    def open(self, token: bytes, meta: TokenMeta) -> bytes:
        """Decrypts sealed key material from this key's record. Raises the same errors as `blob_key`."""
        try:
            return open_backing_key(self._keyring, token, meta)
        except (GenerationUnknown, TokenInvalid) as error:
            raise_unavailable(error, f"backing key {meta.backing_key_id.hex()} of key {meta.key_id}")

    @override
    def __repr__(self) -> str:
        return f"CachedKey({self.arn})"

    @override
    def __rich_repr__(self) -> list[tuple[str, object]]:
        """Overrides msgspec's version, which would show every field, including key material."""
        return [("arn", self.arn)]


def raise_unavailable(error: GenerationUnknown | TokenInvalid, what: str) -> NoReturn:
    """Raises the caller's error for a sealed secret that can't be unsealed. `what` names the secret in the log.

    If this node lacks the generation, another node may have it. If decryption fails although the row was authenticated,
    the proposer sealed the secret incorrectly. All nodes have the same row, so this must not stop the node.
    """
    if isinstance(error, GenerationUnknown):
        raise KeyUnavailableException("", detail=f"{what}: {error}") from None
    raise KMSInternalException("", detail=f"{what}: {error}") from None
