"""What handlers work with: the applied state, keys ready for use, credentials and randomness.

Rows are read through `consensus.view`, which moves only between two steps of the event loop. Decoded rows and unwrapped
backing keys are cached. The step that moves the view also names the rows that were written (`invalidate`), so nothing
cached is ever older than the view: that is what "caches invalidated" means in rule L5.

Used by the event loop's thread alone. Nothing here waits.
"""

import weakref
from collections.abc import Iterable
from typing import Any, cast

from keycluster.cluster.authorisation.authorise import is_root_by_default
from keycluster.cluster.authorisation.resolve import NO_KEY, key_arn, resolve
from keycluster.cluster.authorisation.sharing import is_shared, names_account, owns_key
from keycluster.cluster.crypto.blob import BlobKey
from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import TokenInvalid, open_secret
from keycluster.cluster.environment import Entropy
from keycluster.cluster.invariant import require
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.identities import RoleRecord, UserRecord
from keycluster.cluster.schema.key_stores import ConnectionState, KeyStoreRecord, key_store_row
from keycluster.cluster.schema.records import (
    ONLY_ROW,
    AccessKeyRecord,
    KeyRecord,
    RegionRecord,
    Table,
    access_key_row,
    decode_record,
    key_row,
    load_region,
)
from keycluster.cluster.schema.sessions import is_revoked
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, NodeId
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    KeyUnavailableException,
    KmsError,
    KMSInternalException,
    KMSInvalidStateException,
)
from keycluster.node.audit.key_uses import KeyUses
from keycluster.node.consensus.interface import ServerConsensus
from keycluster.node.operations.caches.cached_key import CachedKey, raise_unavailable
from keycluster.node.operations.caches.credential import Credential
from keycluster.node.operations.caches.row_cache import Row, RowCache, oldest_of
from keycluster.node.operations.framework.authoriser import Authoriser, CachedIdentity

CACHE_BYTES_MAX = 40 * 1024 * 1024  # Unless told otherwise: 10,000 keys in use at once.
CACHE_BYTES_A_RESOLUTION = 2_560  # Less than a key's: the names of cached keys must not have to be looked up again.
UNREVOKED_MAX = 16_384  # Ids of sessions that are known not to be revoked: 2 MB.
RESOLUTION_CHARS_MAX = 400  # Longer than any ARN of ours, so a longer text names nothing that exists.

# What a cached row takes in memory, measured and rounded up: objects, their table entry, and OpenSSL's context of an
# unwrapped backing key.
_ENTRY_BYTES = 1_500
_BYTES_PER_ROW_BYTE = 3
_BACKING_KEY_BYTES = 1_200
_BYTES_PER_PUBLIC_KEY_BYTE = 60  # Both halves of a key pair, once OpenSSL has used them.

_KEYS, _ACCESS_KEYS, _KEY_STORES = (
    Table.KEYS,
    Table.ACCESS_KEYS,
    Table.KEY_STORES,
)  # For each request: a global name is found ten times as fast.
_REGION_ROW: Row = (Table.REGION, ONLY_ROW)
_NO_ACCOUNT = AccountId("")  # Of the region's own row.


class NodeContext:
    """One node's, shared by all handlers and both APIs."""

    def __init__(
        self,
        *,
        region: str,
        node: NodeId,
        keyring: Keyring,
        entropy: Entropy,
        consensus: ServerConsensus,
        uses: KeyUses | None = None,
        cache_bytes_max: int = CACHE_BYTES_MAX,
    ) -> None:
        """`uses`: when this node last used which key."""
        self.region = region
        self.node = node
        self.keyring = keyring
        self.entropy = entropy
        self.consensus = consensus
        self.uses = uses or KeyUses()
        self.cache = RowCache(cache_bytes_max)
        self.rights = Authoriser(self)
        # Key ids by account and by the text that named the key. Only an alias ever names another key later.
        self._resolutions: dict[str, KeyId] = {}
        self._resolutions_max = cache_bytes_max // CACHE_BYTES_A_RESOLUTION
        self._unrevoked: set[str] = set()  # Sessions that were checked since the last revocation.
        # Does a real key's work for blobs that name no key of the caller's (`node/operations/handlers/data.py`).
        self.decoy = BlobKey(NO_KEY, bytes(16), entropy.random_bytes(32))

    @property
    def view(self) -> StateView:
        """The applied state, pinned."""
        return self.consensus.view

    @property
    def region_record(self) -> RegionRecord:
        """Raises KMSInternalException on a node that has not applied the region's first command yet."""
        kept: RegionRecord | None = self.cache.get(_REGION_ROW)
        if kept is not None:
            return kept
        record = load_region(self.view)
        if record is None:
            raise KMSInternalException("", detail="the region is not founded yet")
        self.cache.keep(_REGION_ROW, record, _ENTRY_BYTES, account=_NO_ACCOUNT)
        return record

    def now(self) -> ClusterTime:
        """Raises KeyUnavailableException on a node that hasn't heard the region's time lately."""
        now = self.consensus.cluster_time()
        if now is None:
            raise KeyUnavailableException("", detail="the region's time isn't known here")
        return now

    def resolve(self, text: str, caller: Caller, *, action: str, request: Any = None) -> CachedKey:
        """Returns the key that a key id, key ARN, alias name or alias ARN names, if `caller` may do `action` with it.

        `request`: what is asked for, as a wire type. Conditions may ask what it says.
        Raises NotFoundException, InvalidArnException or AccessDeniedException.
        """
        key_id = self._resolutions.get(f"{caller.account} {text}")
        key = None if key_id is None else self.hot_key(key_id)
        if key is None:
            key = self._find(text, caller, action)
        if not is_root_by_default(caller, key.record):
            self.rights.check(caller, action, key, request)
        return key

    def key_id_of(self, text: str, caller: Caller, *, action: str) -> KeyId | None:
        """The id of the key that the text names, for comparisons: whether the caller may use it isn't asked."""
        known = self._resolutions.get(f"{caller.account} {text}")
        if known is not None:
            return known
        try:
            return resolve(self.view, text, caller, self.region_record, action=action, aliases=True).key_id
        except KmsError:
            return None

    def _find(self, text: str, caller: Caller, action: str) -> CachedKey:
        record = resolve(self.view, text, caller, self.region_record, action=action, aliases=True, own_key=self.key)
        if len(text) <= RESOLUTION_CHARS_MAX:
            if len(self._resolutions) >= self._resolutions_max:
                for old in oldest_of(self._resolutions):
                    del self._resolutions[old]
            self._resolutions[f"{caller.account} {text}"] = record.key_id
        key = self.hot_key(record.key_id)
        require(key is not None, f"key {record.key_id} was resolved and isn't there")
        return cast(CachedKey, key)

    def claimed_key(self, key_id: KeyId, caller: Caller, *, action: str, request: Any = None) -> CachedKey | None:
        """Returns the key that a blob claims, or None if there is no such key or `caller` may not do `action` with it.

        If the caller's account has nothing to do with the key, both take the same time: only index rows are looked for,
        and they aren't there. The key's own row is never read, whatever its size, and whether or not its owner has just
        used it. Where the key's policy had to be asked, the refusal is held back (`HiddenKeyDenied`).
        """
        key: CachedKey | None = self.cache.get((_KEYS, key_row(key_id)))
        if key is None or not names_account(key.record, caller.account):
            is_own, is_known = owns_key(self.view, caller.account, key_id), is_shared(self.view, caller, key_id)
            if not is_own and not is_known:
                return None
            key = self.hot_key(key_id)
            require(key is not None, f"account {caller.account} knows key {key_id}, which isn't there")
            key = cast(CachedKey, key)
        if not is_root_by_default(caller, key.record):
            try:
                self.rights.check(caller, action, key, request)
            except AccessDeniedException:
                return None
        return key

    def key(self, key_id: KeyId) -> KeyRecord | None:
        """The key's record, of any account."""
        key = self.hot_key(key_id)
        return None if key is None else key.record

    def hot_key(self, key_id: KeyId) -> CachedKey | None:
        """The key, ready for use, of any account. The caller of this method has to authorise its use."""
        row = (_KEYS, key_row(key_id))
        kept: CachedKey | None = self.cache.get(row)
        if kept is not None:
            return kept
        stored = self.view.get(*row)
        if stored is None:
            return None
        record = decode_record(stored, KeyRecord)
        arn = key_arn(self.region_record, record.account, key_id)
        key = CachedKey(record, arn, self.keyring, weakref.proxy(self.consensus))  # Which refers to this cache.
        weight = _ENTRY_BYTES + _BYTES_PER_ROW_BYTE * len(stored) + _BACKING_KEY_BYTES * len(record.backing_keys)
        weight += _BYTES_PER_PUBLIC_KEY_BYTE * len(record.public_key) + key.extra_bytes
        self.cache.keep(row, key, weight, account=record.account)
        return key

    def identity(self, row: Row) -> CachedIdentity | None:
        """The user or role of a row in its table."""
        kept: CachedIdentity | None = self.cache.get(row)
        if kept is not None:
            return kept
        stored = self.view.get(*row)
        if stored is None:
            return None
        of_user = row[0] == Table.USERS
        record = decode_record(stored, UserRecord) if of_user else decode_record(stored, RoleRecord)
        identity = CachedIdentity(record)
        weight = _ENTRY_BYTES + _BYTES_PER_ROW_BYTE * len(stored) + identity.policy_bytes
        self.cache.keep(row, identity, weight, account=record.account)
        return identity

    def key_store(self, store_id: str) -> KeyStoreRecord | None:
        """The custom key store, of any account."""
        row = (_KEY_STORES, key_store_row(store_id))
        kept: KeyStoreRecord | None = self.cache.get(row)
        if kept is not None:
            return kept
        stored = self.view.get(*row)
        if stored is None:
            return None
        record = decode_record(stored, KeyStoreRecord)
        self.cache.keep(row, record, _ENTRY_BYTES + _BYTES_PER_ROW_BYTE * len(stored), account=record.account)
        return record

    def store_refusal(self, store_id: str) -> KmsError | None:
        """Why the store's HSMs may not be asked now, and their answers may not leave. None if they may.

        Reads the clock before the state, as rule L3 wants.
        """
        if not self.consensus.may_serve():
            return KeyUnavailableException("This node can't know whether the custom key store is still connected.")
        store = self.key_store(store_id)
        if store is None or store.state is not ConnectionState.CONNECTED:
            return KMSInvalidStateException(f"Custom key store {store_id} is not connected.")
        return None

    def credential(self, access_key_id: str) -> Credential | None:
        """The access key with its secret, active or not. None if there is none, or it is a revoked session.

        Raises KeyUnavailableException if this node lacks the domain key generation that the secret is sealed under.
        """
        row = (_ACCESS_KEYS, access_key_row(access_key_id))
        kept: Credential | None = self.cache.get(row)
        if kept is not None:
            is_valid = not kept.record.expires or access_key_id in self._unrevoked or self._check_session(kept.record)
            return kept if is_valid else None
        stored = self.view.get(*row)
        if stored is None:
            return None
        record = decode_record(stored, AccessKeyRecord)
        if record.expires and not self._check_session(record):
            return None
        try:
            secret = open_secret(self.keyring, Purpose.ACCESS_KEY, record.secret_sealed, owner=row[1])
        except (GenerationUnknown, TokenInvalid) as error:
            raise_unavailable(error, f"the secret of access key {access_key_id}")
        credential = Credential(record, secret)
        weight = _ENTRY_BYTES + _BYTES_PER_ROW_BYTE * len(stored)
        self.cache.keep(row, credential, weight, account=record.account)
        return credential

    def _check_session(self, session: AccessKeyRecord) -> bool:
        """Returns False if the session is revoked. Otherwise caches that it isn't."""
        if is_revoked(self.view, session):
            return False
        if len(self._unrevoked) >= UNREVOKED_MAX:
            self._unrevoked.clear()
        self._unrevoked.add(session.access_key_id)
        return True

    def invalidate(self, touched: Iterable[Row]) -> None:
        """Forgets what was made of rows that were written or deleted. Called in the step that moves the view."""
        for row in touched:
            self.cache.drop(row)
            if row[0] == Table.ALIASES:
                self._resolutions.clear()
            elif row[0] == Table.REVOCATIONS:
                self._unrevoked.clear()

    def clear(self) -> None:
        """Forgets everything: a snapshot has replaced the whole state."""
        self.cache.clear()
        self._unrevoked.clear()
        self._resolutions.clear()
