"""A key's row, and its index rows.

One row per key holds everything that a request on it needs: backing keys, tags, alias names and policy. Index rows
exist only where a list or a schedule needs an order (`Table`). No request scans all keys.
"""

from enum import IntEnum, StrEnum
from typing import Annotated, Final, override

from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT
from keycluster.cluster.schema.multi_region.roster import Roster
from keycluster.cluster.schema.records import Record, StateReader, Table, load
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex
from keycluster.cluster.versions import Since

AWS_KMS: Final = "AWS_KMS"
"""The origin of keys whose material is generated in the region."""
EXTERNAL: Final = "EXTERNAL"
"""The origin of keys whose material is imported."""

Rank = tuple[int, int, str, int]
"""A multi-Region configuration's forced promotions, handovers, primary and revision."""


class KeyState(StrEnum):
    """Key states, with AWS's names."""

    ENABLED = "Enabled"
    DISABLED = "Disabled"
    PENDING_DELETION = "PendingDeletion"
    UNAVAILABLE = "Unavailable"
    """Never stored: derived from the state of the key's custom key store (`key_stores.py`)."""
    PENDING_IMPORT = "PendingImport"
    """Never stored: derived from the key's material and the time (`KeyRecord.state_at`)."""
    PENDING_REPLICA_DELETION = "PendingReplicaDeletion"
    CREATING = "Creating"
    """Never stored: a replica that doesn't have all of its material yet."""
    UPDATING = "Updating"
    """Never stored: the old or the new primary during UpdatePrimaryRegion."""


DELETION_STATES: Final = (KeyState.PENDING_DELETION, KeyState.PENDING_REPLICA_DELETION)


class RotationType(IntEnum):
    """The reason why a backing key was created."""

    INITIAL = 0
    AUTOMATIC = 1
    ON_DEMAND = 2


class DueKind(IntEnum):
    DELETION = 1
    ROTATION = 2
    EXPIRY = 3  # Imported material expires.
    IMPORT_TOKEN = 4  # The key's oldest import token expires.
    CLOSURE = 5  # An account is erased. Its id stands in the place of the key's.


class BackingKey(Record, frozen=True):
    """The key material of one rotation. It is kept as long as its CMK exists, so that old ciphertext still decrypts."""

    id: bytes  # 16 bytes, named in every blob. Random, or an HSM key's name, or the start of an import's fingerprint.
    token: bytes  # The key itself, sealed as a key token (`token.py`). Empty if it is in HSMs, or was deleted.
    created: ClusterTime
    rotation: RotationType
    index: LogIndex  # The log entry that created it. A rotated key encrypts only once that entry is settled (L10).
    held: Annotated[bool, Since(3)] = False
    """Whether it waits to become current. It decrypts already, because a related key may be one step ahead."""
    description: Annotated[str | None, Since(3)] = None  # This and `valid_to`: see `KeyRecord.materials`.
    valid_to: Annotated[ClusterTime | None, Since(3)] = None
    awaits_archive: Annotated[bool, Since(4)] = False  # Whether the region's archive must get it before it is current.
    is_foreign: Annotated[bool, Since(4)] = False
    """Whether another region has bound this imported material, which wasn't here. The key works without it."""

    @property
    def is_bound(self) -> bool:
        """Whether it is a permanent part of its key. Held material is not, until a rotation to it is requested."""
        return not self.held or self.rotation is not RotationType.INITIAL

    @property
    def is_required(self) -> bool:
        """Whether the key, and any new replica of it, can't be used without this material."""
        return self.is_bound and not self.is_foreign

    def is_usable(self, now: ClusterTime) -> bool:
        """Whether imported material, from `KeyRecord.materials`, is present and hasn't expired."""
        return bool(self.token) and (self.valid_to is None or now < self.valid_to)

    @override
    def __repr__(self) -> str:
        return f"BackingKey(id={self.id.hex()}, created={self.created}, rotation={self.rotation.name})"


class DisabledMaterial(Record, frozen=True):
    """Material that neither decrypts nor encrypts in this region.

    It is named as callers name it, because the key's row has no backing key for an HSM's later material, nor for
    material that a restore has lost and that may come back.

    Each adds 46 bytes to its key's row, even beyond the account's quota.
    """

    id: bytes  # The 32 bytes of its `KeyMaterialId`.
    since: ClusterTime
    by_operator: bool = False  # An operator may enable only what an operator has disabled.


class ImportSecret(Record, frozen=True):
    """The key that one import token is encrypted under (`cluster/crypto/import_token.py`)."""

    id: bytes  # 16 random bytes, named in the import token.
    token: bytes  # Sealed as a key token.
    valid_to: ClusterTime

    @override
    def __repr__(self) -> str:
        return f"ImportSecret(id={self.id.hex()}, valid_to={self.valid_to})"


class Imported(Record, frozen=True):
    """The import state of a key with origin EXTERNAL. The first three fields describe its first material."""

    fingerprint: bytes = b""  # Identifies the first material, even after its deletion.
    description: str | None = None
    valid_to: ClusterTime | None = None  # Set while the material is present and expires.
    secrets: tuple[ImportSecret, ...] = ()

    def secret(self, secret_id: bytes) -> ImportSecret | None:
        return next((secret for secret in self.secrets if secret.id == secret_id), None)


class ForeignCall(Record, frozen=True):
    """A call that takes effect in another region. That region audits it, and gives its caller no permission."""

    region: str  # The region that received the call.
    principal: str
    request_id: bytes


class Refusal(Record, frozen=True):
    """The error with which a region refused a replica, or the role of primary."""

    region: str
    code: str
    message: str


class ReplicaOffer(Record, frozen=True):
    """The parameters of ReplicateKey that only concern the replica."""

    call: ForeignCall
    description: str
    policy: str | None
    tags: tuple[tuple[str, str], ...]
    bypasses_lockout_check: bool


class Drop(Record, frozen=True):
    """A region's latest drop, as another region knew it at some time."""

    region: str
    id: int  # `Admission.dropped`.


class Provenance(Record, frozen=True):
    """The drops that were in force at the primary when it generated a material. Those regions never got it."""

    material: bytes
    drops: tuple[Drop, ...]


class KeyConfig(Record, frozen=True):
    """The state that related keys share. Only the primary writes it (docs/internals/decisions/multi-region-keys.md)."""

    primary: str
    members: tuple[str, ...]  # All regions with a related key, including the primary's. Sorted. See `roster`.
    promotions: int = 0
    handovers: int = 0
    revision: int = 0  # At least the cluster time of the write, so a restored primary never reuses one.
    lost: tuple[str, ...] = ()  # Members that a forced promotion replaced. Rotation doesn't wait for them.
    current: bytes = b""  # This and `pending` are ids of backing keys.
    pending: bytes = b""
    rotation_period_days: int | None = None
    rotation_next: ClusterTime | None = None
    handover: ForeignCall | None = None  # Set until the new primary has accepted or refused its role.
    refusal: Refusal | None = None  # The latest one, for the call that waits for it.
    tenure: Annotated[int, Since(4)] = 0  # The primary's `Admission.overrides` when it got its role.
    discarded: Annotated[bytes, Since(4)] = b""  # The pending material that was last deleted at the primary.
    is_alone: Annotated[bool, Since(4)] = False  # Whether the primary knew of its own drop when it was promoted.
    provenance: Annotated[tuple[Provenance, ...], Since(4)] = ()
    """The entries for the latest rotation's material and its predecessor. Material from before any drop has none."""

    @property
    def rank(self) -> Rank:
        """The order of configurations, unless the primary of one has been dropped."""
        return self.promotions, self.handovers, self.primary, self.revision


class RelatedKey(Record, frozen=True):
    """The latest report from the related key in another region."""

    region: str
    clock: int = 0  # Its `MultiRegion.clock`.
    is_complete: bool = False
    ready: bytes = b""  # The id of the pending material, if it has that material.
    members: tuple[str, ...] = ()  # The regions that it knows, and so accepts reports from.
    offer: ReplicaOffer | None = None  # Set at the primary until the region has accepted the replica.
    offered_at: int = 0  # The revision that added the region. A report of an earlier one is from a deleted replica.
    incarnation: Annotated[int, Since(4)] = 0  # The region's `LinkRecord.incarnation`, within which `clock` rises.
    region_id: Annotated[str, Since(4)] = ""  # Empty unless the region is known to have a related key.
    generation: Annotated[int, Since(4)] = 0  # The admission that the report, or the key's absence, belongs to.
    has_more: Annotated[bool, Since(4)] = False  # Whether it has materials that this key lacks.
    is_missing: Annotated[bool, Since(4)] = False  # Whether the region has no related key, although none was deleted.
    is_ahead: Annotated[bool, Since(4)] = False  # Whether it has a later configuration that wasn't adopted.
    is_pending_deletion: Annotated[bool, Since(5)] = False


class MultiRegion(Record, frozen=True):
    """The replication state of a multi-Region key."""

    region: str  # This region's name.
    lineage: bytes  # 16 random bytes that tell related keys from others with the same id.
    config: KeyConfig
    is_complete: bool = True  # False until a new replica has all of the material.
    clock: int = 0  # Orders this key's reports. It rises like `KeyConfig.revision`.
    related: tuple[RelatedKey, ...] = ()  # Sorted by region.
    predecessor: str = ""  # The previous primary, until it knows that this key has taken over.
    updating_until: ClusterTime = ClusterTime(0)
    deletion_window_days: int | None = None  # Set while the key's deletion is scheduled.
    created_index: LogIndex = LogIndex(0)  # The entry that created this key as a replica, or 0.
    roster: Annotated[Roster | None, Since(4)] = None
    """Decides the membership, from the key's first write in version 4 on. `config.members` is then derived from it."""
    region_id: Annotated[str, Since(4)] = ""  # This region's id. Set with `roster`.
    holds_deletion: Annotated[bool, Since(4)] = False
    """Whether the key was waiting for its replicas' deletion when another region demoted it, or took them away."""
    disputes: Annotated[tuple[Drop, ...], Since(4)] = ()
    """The regions that another member has listed against this key's roster, each with its latest drop at that time.
    An entry stays until its region is readmitted, because a promotion can make older material current again."""
    lost_copy: Annotated[str, Since(5)] = ""
    """The region of the last related key, if that was lost or dropped and no operator has accepted a single copy."""
    is_closing: Annotated[bool, Since(7)] = False  # Whether the closure of its account will delete the key.

    @property
    def is_primary(self) -> bool:
        return self.config.primary == self.region and self.config.handover is None

    @property
    def others(self) -> tuple[str, ...]:
        """The other regions that have a related key."""
        return tuple(member for member in self.config.members if member != self.region)

    @property
    def updating_with(self) -> str:
        """The other region of an unfinished UpdatePrimaryRegion, or empty."""
        handover = self.config.handover
        return self.config.primary if handover is not None and handover.region == self.region else self.predecessor

    @property
    def has_replicas(self) -> bool:
        """Whether the key is a primary with replicas, or may get that role handed back."""
        return bool(self.others if self.is_primary else self.updating_with)

    @property
    def outlives_replicas(self) -> bool:
        """Whether the key's scheduled deletion must wait."""
        return self.holds_deletion or self.has_replicas

    @property
    def is_member(self) -> bool:
        """Whether this region still gets the key's new material, as far as it knows."""
        if self.roster is None:
            return self.region in self.config.members
        return self.roster.entry(self.region).admits(self.region_id)

    @property
    def known_regions(self) -> tuple[str, ...]:
        """The other regions that are listed or, like a dropped one, have reported a related key."""
        return tuple(sorted({*self.others, *(one.region for one in self.related if one.region_id)}))

    def shares_with(self, region: str, region_id: str) -> bool:
        """Whether this key exchanges material with that region."""
        if self.roster is None:
            return region in self.others
        return self.is_member and self.roster.entry(region).admits(region_id)

    def reports_to(self, region: str, region_id: str) -> bool:
        """Whether that region may learn the key's lineage. One that was rebuilt under a member's name may not."""
        if self.roster is None or self.related_in(region).region_id == region_id:
            return True
        return self.roster.knows(region) and self.roster.entry(region).is_for(region_id)

    def is_stray(self, region: str) -> bool:
        """Whether the region has reported a related key, but is neither a member nor known to be dropped."""
        related = self.related_in(region)
        if self.roster is None or not related.region_id or related.offer is not None:
            return False
        entry = self.roster.entry(region)
        return not entry.admits(related.region_id) and not entry.is_dropped

    @property
    def disputed(self) -> tuple[str, ...]:
        """The regions that another member lists, and this key doesn't."""
        if self.roster is None:
            return ()
        members = (one for one in self.related if self.shares_with(one.region, one.region_id))
        return tuple(sorted({region for one in members for region in one.members} - {*self.roster.listed}))

    @property
    def outranked_by(self) -> tuple[str, ...]:
        """The members that have a later configuration, which a new revision here would undo."""
        return tuple(one.region for one in self.related if one.is_ahead and self.shares_with(one.region, one.region_id))

    @property
    def is_outranked(self) -> bool:
        return bool(self.outranked_by)

    def has_key_in(self, region: str) -> bool:
        """Whether the region is listed, and isn't known to have lost its key."""
        if self.roster is None:
            return region in self.config.members
        entry, related = self.roster.entry(region), self.related_in(region)
        return entry.is_listed and not (related.is_missing and related.generation == entry.generation)

    def related_in(self, region: str) -> RelatedKey:
        return next((one for one in self.related if one.region == region), RelatedKey(region))


class KeyRecord(Record, frozen=True):
    """A CMK with everything that belongs to it."""

    key_id: KeyId
    account: AccountId
    created: ClusterTime
    state: KeyState
    backing_keys: tuple[BackingKey, ...]  # In the order of their arrival. Empty until a first import.
    spec: str = SYMMETRIC_DEFAULT
    usage: str = ENCRYPT_DECRYPT
    origin: str = AWS_KMS
    description: str = ""
    policy: str | None = None  # As given by PutKeyPolicy; None is the default policy.
    tags: tuple[tuple[str, str], ...] = ()  # Sorted by tag key, each tag key once.
    aliases: tuple[str, ...] = ()  # Sorted alias names, each with its row in ALIASES.
    rotation_period_days: int | None = None  # None: automatic rotation is off.
    rotation_next: ClusterTime | None = None  # Set if and only if automatic rotation is on.
    deletion_at: ClusterTime | None = None  # Set if and only if the state is PENDING_DELETION.
    custom_key_store_id: Annotated[str, Since(2)] = ""  # Set if and only if the origin is AWS_CLOUDHSM.
    policy_names: Annotated[tuple[tuple[str, str], ...], Since(2)] = ()
    """ARN and unique id of each user and role that the policy names as a principal."""
    shared_with: Annotated[tuple[str, ...], Since(2)] = ()
    """The other accounts that the policy may give access, or `*`. Sorted; each has a row in SHARED_KEYS."""
    public_key: Annotated[bytes, Since(2)] = b""  # For a key pair: SubjectPublicKeyInfo, DER.
    imported: Annotated[Imported | None, Since(2)] = None  # Set if and only if the origin is EXTERNAL.
    current_id: Annotated[bytes, Since(3)] = b""  # The backing key that encrypts. Empty if that is the last one.
    multi_region: Annotated[MultiRegion | None, Since(3)] = None  # Set if and only if the id begins with `mrk-`.
    disabled_materials: Annotated[tuple[DisabledMaterial, ...], Since(features.DISABLED_MATERIAL.since)] = ()

    @property
    def materials(self) -> tuple[BackingKey, ...]:
        """The backing keys, each with the description and expiry of its import.

        Those of the first one are stored in `imported`, where version 2 has them.
        """
        imported, backing_keys = self.imported, self.backing_keys
        if imported is None or not backing_keys:
            return backing_keys
        first = replace(backing_keys[0], description=imported.description, valid_to=imported.valid_to)
        return (first, *backing_keys[1:])

    @property
    def held(self) -> tuple[BackingKey, ...]:
        return tuple(backing_key for backing_key in self.backing_keys if backing_key.held)

    def lacks_material(self, now: ClusterTime) -> bool:
        """Whether any bound imported material is missing, deleted or expired. Expired material is erased only later."""
        if self.imported is None:
            return False
        valid_to = self.imported.valid_to
        if not self.backing_keys or (valid_to is not None and valid_to <= now):
            return True
        return not all(one.is_usable(now) or not one.is_required for one in self.backing_keys)

    def state_at(self, now: ClusterTime) -> KeyState:
        """Returns the key state that callers see, for a key outside custom key stores."""
        state, shared = self.state, self.multi_region
        if state in DELETION_STATES:
            return state
        if shared is not None and not shared.is_complete:
            return KeyState.CREATING
        if self.lacks_material(now):
            return KeyState.PENDING_IMPORT
        is_updating = shared is not None and now < shared.updating_until and shared.updating_with
        return KeyState.UPDATING if is_updating and state is KeyState.ENABLED else state

    @property
    def current(self) -> BackingKey:
        """The backing key that encrypts."""
        return (self.backing_key(self.current_id) if self.current_id else None) or self.backing_keys[-1]

    def backing_key(self, backing_key_id: bytes) -> BackingKey | None:
        """The backing key that a blob names, or None. The search begins with the newest, which most blobs name."""
        for backing_key in reversed(self.backing_keys):
            if backing_key.id == backing_key_id:
                return backing_key
        return None

    @property
    def on_demand_rotations(self) -> int:
        return sum(1 for backing_key in self.backing_keys if backing_key.rotation is RotationType.ON_DEMAND)


def key_row(key_id: KeyId) -> bytes:
    return key_id.encode()


def account_key_row(account: AccountId, key_id: KeyId) -> bytes:
    return account.encode() + key_id.encode()


def shared_key_row(account: str, key_id: KeyId) -> bytes:
    return account.encode() + key_id.encode()


def due_row(kind: DueKind, at: ClusterTime, key_id: KeyId) -> bytes:
    return due_prefix(kind) + at.to_bytes(8, "big") + key_id.encode()


def due_prefix(kind: DueKind) -> bytes:
    return bytes((kind,))


def parse_due_row(row: bytes) -> tuple[ClusterTime, KeyId]:
    return ClusterTime(int.from_bytes(row[1:9], "big")), KeyId(row[9:].decode())


def load_key(state: StateReader, key_id: KeyId) -> KeyRecord | None:
    return load(state, Table.KEYS, key_row(key_id), KeyRecord)
