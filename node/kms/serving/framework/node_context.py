"""The resources that handlers use: the applied state, cached keys and credentials, and randomness.

Rows are read through `consensus.view`, which advances only between two steps of the event loop. Decoded rows and
unwrapped backing keys are cached. The step that advances the view also evicts the rows that were written
(`invalidate`), so nothing cached is ever older than the view. That is the meaning of "caches invalidated" in rule L5.

Only the event loop's thread may use this module. Nothing here waits.
"""

import weakref
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, cast

from keycluster.cluster.authorisation.authorise import is_root_by_default
from keycluster.cluster.authorisation.denials import OwnerSuspended
from keycluster.cluster.authorisation.policy import policy_for_handler
from keycluster.cluster.authorisation.principal_names import with_current_arn
from keycluster.cluster.authorisation.resolve import NO_KEY, key_arn, resolve
from keycluster.cluster.authorisation.sharing import is_shared, names_account, owns_key
from keycluster.cluster.crypto.blob import BlobKey
from keycluster.cluster.crypto.hierarchy import GenerationUnknown, Keyring, Purpose
from keycluster.cluster.crypto.token import TokenInvalid, open_secret
from keycluster.cluster.environment import Entropy
from keycluster.cluster.invariant import require
from keycluster.cluster.policies.decision import LimitKind
from keycluster.cluster.schema.commands import Caller
from keycluster.cluster.schema.iam.credentials import AccessKeyRecord, access_key_row
from keycluster.cluster.schema.iam.sessions import is_revoked, is_session_token
from keycluster.cluster.schema.key_stores.records import ConnectionState, KeyStoreRecord, key_store_row
from keycluster.cluster.schema.keys.records import KeyRecord, key_row
from keycluster.cluster.schema.records import ONLY_ROW, Table, decode_record
from keycluster.cluster.schema.region.records import RegionRecord, count_lock_outs, load_region
from keycluster.cluster.state_machine.keys.disabled_material import refusal_of_use
from keycluster.cluster.store.state import StateView
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, NodeId
from keycluster.cluster.wire.errors import (
    AccessDeniedException,
    KeyUnavailableException,
    KmsError,
    KMSInternalException,
    KMSInvalidStateException,
    OperationNotPermittedException,
)
from keycluster.cluster.wire.hsm_clusters import HsmHealth
from keycluster.node.kms.audit.call_result import CallDetails, StoreMaterial
from keycluster.node.kms.audit.key_uses import KeyUses
from keycluster.node.kms.serving.caches.cached_key import CachedKey, raise_unavailable
from keycluster.node.kms.serving.caches.credential import Credential
from keycluster.node.kms.serving.caches.row_cache import Row, RowCache, oldest_of
from keycluster.node.kms.serving.framework.authoriser import Authoriser
from keycluster.node.kms.upkeep.consensus.interface import ServerConsensus

CACHE_BYTES_MAX = 40 * 1024 * 1024  # The default, which holds about 10,000 keys.
CACHE_BYTES_A_RESOLUTION = 2_560  # Less than a key takes, so that the name of every cached key stays cached too.
UNREVOKED_MAX = 16_384  # Ids of sessions that are known not to be revoked: 2 MB.
RESOLUTION_CHARS_MAX = 400  # Longer than any valid ARN, so a longer string can't refer to a key.

# Memory estimates for a cached row, measured and rounded up: its objects, their table entry, and OpenSSL's context for
# an unwrapped backing key.
_ENTRY_BYTES = 1_500
_BYTES_PER_ROW_BYTE = 3
_BACKING_KEY_BYTES = 1_200
_BYTES_PER_PUBLIC_KEY_BYTE = 60  # Both halves of a key pair, once OpenSSL has used them.

_KEYS, _ACCESS_KEYS, _KEY_STORES = (
    Table.KEYS,
    Table.ACCESS_KEYS,
    Table.KEY_STORES,
)  # Used for every request: looking up a global name is ten times as fast as an enum member.
_REGION_ROW: Row = (Table.REGION, ONLY_ROW)
_NO_ACCOUNT = AccountId("")  # The owner of the region's own row in the cache.


async def _no_trail(question: bytes) -> bytes:
    raise OperationNotPermittedException("This node has no audit store.")


async def _no_hsms(_store: str) -> tuple[HsmHealth, ...]:
    return ()


class NodeContext:
    """The state and caches that all handlers and both APIs of a request server share."""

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
        sealed_by: tuple[str, ...] = (),
        has_own_certificate: bool = False,
        read_trail: Callable[[bytes], Awaitable[bytes]] = _no_trail,
        read_hsm_health: Callable[[str], Awaitable[tuple[HsmHealth, ...]]] = _no_hsms,
        count_use: Callable[[str, str], None] = lambda _owner, _principal: None,
        count_both: Callable[[str, str, str], None] = lambda _first, _second, _principal: None,
    ) -> None:
        """`uses` tracks when this node last used each key. `read_trail` is `TrailLookup.ask`."""
        self.count_use, self.count_both = count_use, count_both  # Those of `RateLimiter`.
        self.claim_idle_loop: Callable[[], bool] = lambda: False  # `Dispatch` sets its scheduler's.
        self.read_trail = read_trail
        self.read_hsm_health = read_hsm_health
        self.region = region
        self.node = node
        self.sealed_by = sealed_by
        self.has_own_certificate = has_own_certificate
        self.keyring = keyring
        self.entropy = entropy
        self.consensus = consensus
        self.uses = uses or KeyUses()
        self.cache = RowCache(cache_bytes_max)
        self.authoriser = Authoriser(self)
        # Caches key ids by account and key reference. Only an alias can later refer to a different key.
        self._resolutions: dict[str, KeyId] = {}
        self._resolutions_max = cache_bytes_max // CACHE_BYTES_A_RESOLUTION
        self._unrevoked: set[str] = set()  # Sessions that were checked since the last revocation.
        self._lock_outs = 0
        # A decoy that does a real key's work when a blob names no usable key (`handlers/keys/encryption.py`).
        self.decoy = BlobKey(NO_KEY, bytes(16), entropy.random_bytes(32))

    @property
    def view(self) -> StateView:
        """The applied state, pinned at one log index."""
        return self.consensus.view

    @property
    def region_record(self) -> RegionRecord:
        """The region's row. Raises KMSInternalException if the node hasn't applied the region's first command yet."""
        kept: RegionRecord | None = self.cache.get(_REGION_ROW)
        if kept is not None:
            return kept
        record = load_region(self.view)
        if record is None:
            raise KMSInternalException("", detail="this node hasn't applied the region's first command yet")
        self.cache.keep(_REGION_ROW, record, _ENTRY_BYTES, account=_NO_ACCOUNT)
        return record

    def now(self) -> ClusterTime:
        """Returns cluster time. Raises KeyUnavailableException if the node hasn't received it recently."""
        now = self.consensus.cluster_time()
        if now is None:
            raise KeyUnavailableException("", detail="this node hasn't received the region's time recently")
        return now

    def resolve(self, text: str, caller: Caller, *, action: str, request: Any = None) -> CachedKey:
        """Returns the key that a key id, key ARN, alias name or alias ARN refers to, after authorising `action` on it.

        `request` is the request's wire type, which supplies condition values. Raises NotFoundException,
        InvalidArnException or AccessDeniedException.
        """
        key_id = self._resolutions.get(f"{caller.account} {text}")
        key = None if key_id is None else self.cached_key(key_id, caller=caller)
        if key is None:
            key = self._find(text, caller, action)
        if not (self.authoriser.is_unguarded and is_root_by_default(caller, key.record)):
            self.authoriser.check(caller, action, key, request)
        return key

    def key_id_of(self, text: str, caller: Caller, *, action: str) -> KeyId | None:
        """Returns the id of the key that `text` refers to, or None. Only for comparisons: nothing is authorised."""
        known = self._resolutions.get(f"{caller.account} {text}")
        if known is not None:
            return known
        try:
            return resolve(self.view, text, caller, self.region_record, action=action, aliases=True).key_id
        except KmsError:
            return None

    def _find(self, text: str, caller: Caller, action: str) -> CachedKey:
        self.authoriser.precompile(caller)
        record = resolve(
            self.view,
            text,
            caller,
            self.region_record,
            action=action,
            aliases=True,
            own_key=partial(self.key, caller=caller),
        )
        if len(text) <= RESOLUTION_CHARS_MAX:
            if len(self._resolutions) >= self._resolutions_max:
                for old in oldest_of(self._resolutions):
                    del self._resolutions[old]
            self._resolutions[f"{caller.account} {text}"] = record.key_id
        key = self.cached_key(record.key_id, caller=caller)
        require(key is not None, f"key {record.key_id} was resolved and isn't there")
        return cast(CachedKey, key)

    def claimed_key(
        self, key_id: KeyId, caller: Caller, *, action: str, request: Any = None, details: CallDetails | None = None
    ) -> CachedKey | None:
        """Returns the key named in a blob, or None if it doesn't exist or `caller` may not perform `action` on it.

        If the key is unrelated to the caller's account, both cases take the same time, because only missing index rows
        are looked up. The key's own row is never read, so neither its size nor its owner's recent use shows. If the
        key's policy had to be evaluated, the denial is delayed instead (`HiddenKeyDenied`).

        Raises `OwnerSuspended`, and the guardrail's denial for a key of the caller's own account (account rule A9).
        """
        key: CachedKey | None = self.cache.get((_KEYS, key_row(key_id)))
        if key is None or not names_account(key.record, caller.account):
            self.authoriser.precompile(caller)
            is_own, is_known = owns_key(self.view, caller.account, key_id), is_shared(self.view, caller, key_id)
            if not is_own and not is_known:
                return None
            key = self.cached_key(key_id, caller=caller)
            require(key is not None, f"account {caller.account} knows key {key_id}, which isn't there")
            key = cast(CachedKey, key)
        if not (self.authoriser.is_unguarded and is_root_by_default(caller, key.record)):
            try:
                self.authoriser.check(caller, action, key, request)
            except AccessDeniedException as error:
                if details is not None:
                    details.denial = error.denial
                is_guardrails = error.denial is not None and error.denial.policy_type == LimitKind.GUARDRAIL.value
                if isinstance(error, OwnerSuspended) or (is_guardrails and key.record.account == caller.account):
                    raise
                return None
        return key

    def key(self, key_id: KeyId, *, caller: Caller | None = None) -> KeyRecord | None:
        """Returns the record of a key in any account, without authorising anything."""
        key = self.cached_key(key_id, caller=caller)
        return None if key is None else key.record

    def cached_key(self, key_id: KeyId, *, caller: Caller | None = None) -> CachedKey | None:
        """Returns a key of any account, through the cache. The calling code must authorise its use.

        With the `caller` of a request, may raise NotCompiledYet if the key's policy is large and not cached.
        """
        row = (_KEYS, key_row(key_id))
        kept: CachedKey | None = self.cache.get(row)
        if kept is not None:
            return kept
        stored = self.view.get(*row)
        if stored is None:
            return None
        record = decode_record(stored, KeyRecord)
        arn = key_arn(self.region_record, record.account, key_id)
        policy = None
        if caller is not None and record.policy is not None:
            policy = policy_for_handler(record, self.region_record.partition, caller.account)
        # A weak reference, because the consensus object refers to this cache.
        key = CachedKey(record, arn, self.keyring, weakref.proxy(self.consensus), _policy=policy)
        weight = _ENTRY_BYTES + _BYTES_PER_ROW_BYTE * len(stored) + _BACKING_KEY_BYTES * len(record.backing_keys)
        weight += _BYTES_PER_PUBLIC_KEY_BYTE * len(record.public_key) + key.extra_bytes
        self.cache.keep(row, key, weight, account=record.account)
        return key

    def key_store(self, store_id: str) -> KeyStoreRecord | None:
        """Returns a custom key store, regardless of which account owns it."""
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
        """Returns the error that forbids using the store's HSMs, or their responses, right now. None if there is none.

        Reads the clock before the state, as rule L3 requires.
        """
        if not self.consensus.may_serve():
            return KeyUnavailableException("This node can't confirm that the custom key store is still connected.")
        store = self.key_store(store_id)
        if store is None or store.state is not ConnectionState.CONNECTED:
            return KMSInvalidStateException(f"Custom key store {store_id} is not connected.")
        return None

    def material_refusal(self, used: StoreMaterial) -> KmsError | None:
        """Returns the error that replaces an HSM's result, if the material is disabled now."""
        key = self.cached_key(used.key_id)
        if key is None or not key.record.disabled_materials:
            return None
        return refusal_of_use(key.record, key.arn, used.name, encrypts=used.encrypts)

    def credential(self, access_key_id: str) -> Credential | None:
        """Returns an access key with its secret, even if inactive. None if it doesn't exist or has been revoked.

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
        if record.lock_outs < self.region_record.lock_outs or (record.expires and not self._check_session(record)):
            return None
        try:
            secret = open_secret(self.keyring, Purpose.ACCESS_KEY, record.secret_sealed, owner=row[1])
        except (GenerationUnknown, TokenInvalid) as error:
            raise_unavailable(error, f"the secret of access key {access_key_id}")
        depends_on: tuple[Row, ...] = ()
        if is_session_token(record):
            depends_on = _REGION_ROW, (Table.IDENTITIES, record.identity.encode())
            record = with_current_arn(self.view, record)
        credential = Credential(record, secret)
        weight = _ENTRY_BYTES + _BYTES_PER_ROW_BYTE * len(stored)
        self.cache.keep(row, credential, weight, account=record.account, depends_on=depends_on)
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
        """Evicts the rows that were written or deleted. Called in the event loop step that advances the view."""
        for row in touched:
            self.cache.drop(row)
            if row[0] == Table.ALIASES:
                self._resolutions.clear()
            elif row[0] in (Table.REVOCATIONS, Table.TIME_CORRECTION):
                self._unrevoked.clear()
            elif row[0] in (Table.ORGANISATION_ACCOUNTS, Table.SUSPENSIONS, Table.GUARDRAIL):
                self.authoriser.forget_decisions()
            elif row[0] == Table.REGION and (lock_outs := count_lock_outs(self.view)) != self._lock_outs:
                self._lock_outs = lock_outs  # Theft rule T2: no cached credential is valid any more.
                self.clear()
        self.authoriser.forget_callers()

    def clear(self) -> None:
        """Empties all caches, after a snapshot has replaced the whole state."""
        self.cache.clear()
        self._unrevoked.clear()
        self._resolutions.clear()
        self.authoriser.forget_decisions()
        self.authoriser.forget_callers()
