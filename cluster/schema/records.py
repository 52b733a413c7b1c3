"""The rows of the applied key state: their tables, keys and records.

Every row is a msgpack array of its record's fields, in order. New fields are only ever added at the end, with a default
and the version that introduces them (`cluster/versions.py`). No field is removed or changes its meaning.

One row per CMK holds everything that a request on it needs: backing keys, tags, alias names and policy. Index rows
exist only where a list or a schedule needs an order (`Table`). No request scans all keys.

Times are cluster time in nanoseconds, unless their type is `RunningTime`. Secrets are stored sealed (`token.py`), and
the reprs of records leave them out.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from enum import IntEnum, StrEnum
from functools import lru_cache
from hashlib import sha256
from typing import Annotated, Any, Final, Protocol, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT
from keycluster.cluster.types import AccountId, ClusterTime, KeyId, LogIndex, NodeId, RunningTime
from keycluster.cluster.versions import FIRST, Since, encode


class Table(IntEnum):
    """The tables of the applied state, with the numbers that the store uses. Each comment gives the key of a row."""

    REGION = 1  # empty: there is only one row.
    CLOCK = 2  # empty: there is only one row.
    KEYS = 3  # key id
    ACCOUNT_KEYS = 4  # account 12 ‖ key id; the row is empty. The order of ListKeys.
    ALIASES = 5  # account 12 ‖ alias name. The order of ListAliases.
    DUE = 6  # DueKind u8 ‖ time u64 ‖ key id; the row is empty. The schedule of maintenance, soonest first.
    REQUESTS = 7  # principal hash 16 ‖ request id 16
    REQUEST_ORDER = 8  # principal hash 16 ‖ sequence u64. The order in which a principal's stored outcomes expire.
    PRINCIPALS = 9  # principal hash 16
    ACCESS_KEYS = 10  # access key id
    MEMBERS = 11  # node id
    AUTHORITIES = 12  # name
    GENERATIONS = 13  # generation u32
    WRAPS = 14  # generation u32 ‖ node id
    JOIN_TOKENS = 15  # join token id 16
    ACCOUNTS = 16  # account 12. This table and all later ones exist from version 2 on.
    CHANGES = 17  # event id 16
    AUDIT_FILES = 20  # account 12 ‖ log index u64 ‖ position u16. Audit files that no digest lists yet.
    AUDIT_CHAINS = 21  # account 12
    DIGEST_KEY = 22  # empty: there is only one row.
    KEY_USES = 23  # key id or, from version 3 on, a user's access key id
    HSM_CLUSTERS = 24  # account 12 ‖ cluster id. Tables 24 to 28 are defined in `key_stores.py`.
    KEY_STORES = 25  # custom key store id
    ACCOUNT_KEY_STORES = 26  # account 12 ‖ custom key store id; the row is empty.
    STORE_KEYS = 27  # custom key store id ‖ key id; the row is empty. The keys that block a store's deletion.
    HSM_DELETIONS = 28  # custom key store id ‖ HSM key's name 16; the row is empty. Pending deletions in HSMs.
    USERS = 30  # account 12 ‖ name in lower case. Tables 30 to 35 are defined in `identities.py`.
    ROLES = 31  # account 12 ‖ name in lower case
    IDENTITIES = 32  # unique id of a user or role
    IDENTITY_COUNTS = 33  # account 12
    SESSION_ENDS = 34  # expiry u64 ‖ access key id; the row is empty. Sessions in order of expiry.
    ISSUERS = 35  # URL
    SOURCE_SESSIONS = 36  # source hash 16 ‖ log index u64 ‖ access key id; the row is empty. See `sessions.py`.
    REVOCATIONS = 37  # source hash 16
    SESSION_COUNTS = 38  # account 12 ‖ hash 16 of a role's unique id or of a caller
    ACCOUNT_SESSIONS = 39  # account 12 ‖ unique id of the role or user, if any ‖ access key id; the row is empty.
    GRANTS = 40  # key id ‖ grant id 32. Tables 40 to 44 are defined in `grants.py`.
    KEY_GRANTS = 41  # 1 u8, or 0 if the key is deleted ‖ key id
    GRANTEES = 42  # key id ‖ principal hash 16. Tells a request whether any grant may apply to it.
    GRANTEE_GRANTS = 43  # key id ‖ principal hash 16 ‖ form 16 ‖ values 16 ‖ grant id; the row is empty.
    RETIRABLE_GRANTS = 44  # principal hash 16 ‖ grant id ‖ key id; the row is empty. Order of ListRetirableGrants.
    SHARED_KEYS = 45  # account 12 or `*` ‖ key id; the row is empty. Keys whose policy may allow that account.
    SERVICES = 46  # name. Tables 46 and 47 are defined in `services.py`.
    SERVICE_ACCOUNTS = 47  # account 12
    SESSION_MIGRATION = 48  # empty: there is at most one row. It is in `sessions.py`.
    KEY_UPDATES = 103  # region ‖ 0 ‖ key id. Tables 103 to 105 are defined in `multi_region.py`, from version 3 on.
    UPDATE_QUEUES = 104  # region ‖ 0 ‖ account 12 ‖ time u64 ‖ key id; the row is empty.
    RELATED_KEYS = 105  # region ‖ 0 ‖ key id; the row is empty. The keys that have a related key in that region.
    SESSION_TERMS = 85  # account 12 ‖ access key id. Defined in `sessions.py`, from version 3 on.
    ORGANISATION_ACCOUNTS = 88  # account 12. It is in `organisations.py`, from version 3 on.
    RECOVERY_KEY = 50  # empty: there is only one row.
    LAST_BACKUP = 51  # empty: there is only one row. It is in `backups.py`. From version 3 on.
    FORGOTTEN = 55  # node id
    ROTATION = 56  # empty: there is only one row. It is in `rotation.py`.
    AUDIT_SPOOLS = 65  # node id. Tables 65 and 66 are defined in `audit_spools.py`, from version 3 on.
    AUDIT_INCIDENTS = 66  # time u64 ‖ node id
    SURVEY = 60  # empty (`row_charges.py`); from version 4 on, "policies" or "recheck" ‖ account (`policy_review.py`)
    COSTLY_POLICIES = 61  # table u8 ‖ key of a row with policies, or 0xFF ‖ account 12 ‖ unique id (`policy_review.py`)
    MANAGED_POLICIES = 70  # account 12 ‖ name in lower case. Tables 70 to 74: `managed_policies.py`, from version 3 on.
    POLICY_DOCUMENTS = 71  # account 12 ‖ name in lower case. The default version, which is all that decisions read.
    POLICY_VERSIONS = 72  # account 12 ‖ policy's unique id ‖ version number u32
    ATTACHMENTS = 73  # account 12 ‖ policy hash 16 ‖ PolicyUse u8 ‖ holder's unique id; the row is empty.
    ATTACHMENT_COUNTS = 74  # account 12 ‖ policy hash 16
    GROUPS = 75  # account 12 ‖ unique id. Tables 75 to 77 are defined in `groups.py`, from version 3 on.
    GROUP_NAMES = 76  # account 12 ‖ name in lower case
    GROUP_MEMBERS = 77  # account 12 ‖ group's unique id ‖ user's unique id; the row is empty.
    ISSUER_DISCOVERY = 90  # URL. Tables 90 to 93 are defined in `issuers.py`, from version 3 on.
    ISSUER_FETCHES = 91  # URL
    OIDC_PROVIDERS = 92  # account 12 ‖ URL
    DELETED_PROVIDERS = 93  # account 12 ‖ URL; the row is empty. The account accepts none of this issuer's tokens.
    LINKS = 96  # the other region's name. Defined in `links.py`, from version 3 on.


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


class MemberRole(StrEnum):
    VOTER = "voter"
    LEARNER = "learner"


class MemberState(StrEnum):
    """A member's lifecycle: JOINING → ACTIVE → REMOVING → REMOVED.

    A Raft membership entry makes a member ACTIVE or REMOVED, with two exceptions. The region's first node is ACTIVE
    from the start, and a node that is in no membership entry yet is REMOVED as soon as an operator removes it.
    """

    JOINING = "joining"  # Admitted by a join token, not yet in a membership entry.
    ACTIVE = "active"
    REMOVING = "removing"  # An operator requested removal. The leader removes the member when rule L9 allows.
    REMOVED = "removed"  # Final: its keys are erased, and its id is never reused.


class GenerationState(StrEnum):
    ACTIVE = "active"  # New tokens are sealed under it. Exactly one generation is active.
    RETIRING = "retiring"  # Only used to unseal existing secrets. Its row is deleted when it is retired.


class Record(Struct, frozen=True, array_like=True, gc=False):
    """The base class of all rows and their parts. They are immutable values, and never part of a reference cycle."""


AWS_KMS: Final = "AWS_KMS"
"""The origin of keys whose material is generated in the region."""
EXTERNAL: Final = "EXTERNAL"
"""The origin of keys whose material is imported."""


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

    @property
    def is_bound(self) -> bool:
        """Whether it is a permanent part of its key. Held material is not, until a rotation to it is requested."""
        return not self.held or self.rotation is not RotationType.INITIAL

    def is_usable(self, now: ClusterTime) -> bool:
        """Whether imported material, from `KeyRecord.materials`, is present and hasn't expired."""
        return bool(self.token) and (self.valid_to is None or now < self.valid_to)

    def __repr__(self) -> str:
        return f"BackingKey(id={self.id.hex()}, created={self.created}, rotation={self.rotation.name})"


class ImportSecret(Record, frozen=True):
    """The key that one import token is encrypted under (`cluster/crypto/import_token.py`)."""

    id: bytes  # 16 random bytes, named in the import token.
    token: bytes  # Sealed as a key token.
    valid_to: ClusterTime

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


class KeyConfig(Record, frozen=True):
    """The state that related keys share. Only the primary writes it (docs/decisions/multi-region-keys.md)."""

    primary: str
    members: tuple[str, ...]  # All regions with a related key, including the primary's. Sorted.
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

    @property
    def rank(self) -> tuple[int, int, str, int]:
        """The order of configurations. A region adopts any that ranks higher than its own."""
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
    def outlives_replicas(self) -> bool:
        """Whether deletion must wait: the key is a primary with replicas, or may get that role handed back."""
        return bool(self.others if self.is_primary else self.updating_with)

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
        return not all(one.is_usable(now) or not one.is_bound for one in self.backing_keys)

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


class AliasRecord(Record, frozen=True):
    key_id: KeyId
    created: ClusterTime
    updated: ClusterTime


class RequestRecord(Record, frozen=True):
    """The stored outcome of a request that was executed or rejected, which its retries get (requests.py)."""

    params_hash: bytes  # 32 bytes: SHA-256 of operation and parameters.
    outcome: bytes  # The Outcome, encoded.
    expires: RunningTime
    sequence: int  # Its sequence number in REQUEST_ORDER.
    credential: Annotated[str, Since(4)] = ""  # `Caller.credential`. No other credential gets the outcome.


class RequestOrderRecord(Record, frozen=True):
    request_id: bytes
    expires: RunningTime


class PrincipalRecord(Record, frozen=True):
    """The sequence numbers, `first` to `next` - 1, of the write outcomes that are stored for a principal's retries."""

    first: int  # The sequence number of the oldest stored outcome.
    next: int  # The sequence number for the next outcome.


class ClockRecord(Record, frozen=True):
    """Cluster time and running time at the newest stamped entry, and the guard against clock jumps (timekeeping.py)."""

    time: ClusterTime
    running_ns: RunningTime
    excess_ns: int = 0  # The lead of cluster time over running time, which decays slowly.
    held_until_running_ns: int = 0  # Nothing is destroyed before running_ns reaches this.
    forgot_until: bytes = b""  # The PRINCIPALS row after which the next Tick resumes dropping old outcomes.


class RegionRecord(Record, frozen=True):
    region: str  # The region's name in ARNs, such as us-east-1.
    founded: ClusterTime
    generation: int  # The active domain key generation. `apply` accepts new backing keys only under this one.
    partition: str = "aws"
    operators: int = 0  # Active operator access keys. The last one can't be deactivated: nobody could create another.
    version: Annotated[int, Since(2)] = FIRST  # The region's version (`cluster/versions.py`). Never decreases.
    counted: Annotated[str, Since(2)] = ""  # Keys with ids up to this count towards their account's quota (quotas.py).
    uses_since: Annotated[ClusterTime, Since(2)] = ClusterTime(0)  # The time at which tracking of key usage began.
    held_before: Annotated[ClusterTime, Since(2)] = ClusterTime(0)
    """The time of a restore, until an operator confirms it. Access keys created before this time are rejected."""
    backup_time: Annotated[ClusterTime, Since(3)] = ClusterTime(0)
    """The time of the last write in the backup that the region was last restored from. 0 if it was never restored, or
    was restored in version 2."""
    region_id: Annotated[str, Since(3)] = ""  # 32 hexadecimal digits that tell regions of the same name apart.


class AccountRecord(Record, frozen=True):
    """An account's usage and quota. An account without this row has no keys and the default quota."""

    keys: int = 0
    bytes_used: int = 0  # The bytes charged for its rows (`quotas.py`, `row_charges.py`).
    keys_max: int | None = None  # For all three limits, None means the default.
    aliases_max: int | None = None  # Per key.
    bytes_max: int | None = None


class WebIdentity(Record, frozen=True):
    """The identity asserted by an identity token. Its claims are those that a trust policy can test."""

    issuer: str  # The issuer's URL.
    claims: tuple[tuple[str, tuple[str, ...]], ...]  # Sorted by name, with all their values.
    audience: Annotated[str, Since(3)] = ""  # The one of the token's audiences that the account must accept.
    key_fingerprint: Annotated[str, Since(3)] = ""  # The key that verified the token. `apply` checks it again.
    digest: Annotated[str, Since(4)] = ""  # SHA-256 of the token, in hex. It tells one subject's tokens apart.

    def for_session(self) -> "WebIdentity":
        """Returns the part that a session stores, which is also all that a version 2 region knows."""
        return WebIdentity(self.issuer, tuple(claim for claim in self.claims if claim[0] in ("amr", "aud", "sub")))

    def values(self, claim: str) -> tuple[str, ...]:
        """Returns the claim's values, or an empty tuple if the token doesn't have it."""
        return dict(self.claims).get(claim, ())


class SessionOrigin(Record, frozen=True):
    """The credentials that a role session came from (`sessions.py`). One from before version 3 names only its role."""

    index: LogIndex  # The log entry that started the session; 0 if it is from before version 3.
    sources: tuple[str, ...]  # Access key ids, roles' unique ids and issuers' URLs. Revoking one revokes the session.
    holder: str = ""  # The caller whose quota the session uses.
    started_by: str = ""  # For display: a user's ARN, another account's number, or a token's issuer and subject.
    access_key_id: str = ""  # For display: the long-term access key that started the chain, if it is the account's.


class AccessKeyRecord(Record, frozen=True):
    """A credential of an account's root, of a user, or of a role's session. Its secret is generated, shown once and
    stored sealed."""

    access_key_id: str
    account: AccountId
    principal: str  # An ARN. In version 1 it is always that of the account's root.
    secret_sealed: bytes  # Purpose ACCESS_KEY, owner = the access key id.
    version: int
    operator: bool  # Whether it may perform operations on the region itself.
    active: bool
    created: ClusterTime
    identity: Annotated[str, Since(2)] = ""  # Unique id of the user or role. Empty: the account's root.
    expires: Annotated[ClusterTime, Since(2)] = ClusterTime(0)  # Set only for a session.
    web_identity: Annotated[WebIdentity | None, Since(2)] = (
        None  # The token's identity, if a token assumed the role. For audit records.
    )
    scope: Annotated[str, Since(3)] = ""  # An operator's limited scope (`scopes.py`). `operator` is false with one.
    origin: Annotated[SessionOrigin | None, Since(3)] = None  # Set only for a session.

    def __repr__(self) -> str:
        return f"AccessKeyRecord({self.access_key_id}, account={self.account}, active={self.active})"


class MemberRecord(Record, frozen=True):
    """A node that is or was a member: its role, its addresses, and its pinned public keys until it is removed."""

    node: NodeId
    az: str
    wanted: MemberRole  # The role that it was admitted for. A future voter starts as a learner.
    identity_key: bytes  # SubjectPublicKeyInfo, DER; empty once removed.
    wrap_key: bytes  # Receives domain keys by HPKE; empty once removed.
    certificates: tuple[bytes, ...]  # DER: for peers and for clients, as the node last reported. Empty once removed.
    peer_address: str  # host:port at which other nodes reach it. The next two are for clients.
    native_address: str
    aws_address: str
    state: MemberState
    role: MemberRole | None  # Its role in Raft's newest applied membership; None if it isn't in it.
    admitted: ClusterTime
    # Future domain keys are wrapped to this. Empty until the node registers it.
    hybrid_key: Annotated[bytes, Since(2)] = b""
    is_stolen: Annotated[bool, Since(2)] = False  # If true, the CAs are replaced once it is removed.


class ForgottenRecord(Record, frozen=True):
    """A member dropped when the region recovered from losing its majority. It may still be running, unaware of that."""

    node: NodeId
    identity_key: bytes  # Copied from the member's row, where it is erased.
    peer_address: str
    survivor: NodeId  # The member that was told to continue alone.
    since: ClusterTime


class FormerAuthority(Record, frozen=True):
    """A CA whose key has been replaced."""

    certificate: bytes  # Both certificates are X.509, DER.
    link: bytes  # Cross-certifies the successor's key, for nodes and clients that trust only this CA.
    replaced: ClusterTime


class AuthorityRecord(Record, frozen=True):
    """One of the region's CAs: `peer` for connections between nodes, `client` for connections from clients."""

    name: str
    certificate: bytes  # DER.
    private_key_sealed: bytes  # Purpose AUTHORITY, owner = the name.
    former: Annotated[tuple[FormerAuthority, ...], Since(2)] = ()  # The CAs that it has replaced, newest first.

    def __repr__(self) -> str:
        return f"AuthorityRecord({self.name})"


class GenerationRecord(Record, frozen=True):
    number: int
    created: ClusterTime
    state: GenerationState


class ChangeRecord(Record, frozen=True):
    """A committed write in the journal. The row stays until the write's audit record is on a node's disk."""

    time: ClusterTime
    key: str
    """The ARN of the affected key, or empty if the write didn't affect a key."""
    command: bytes
    """The encoded command, as stored in the log."""
    resources: Annotated[tuple[str, ...], Since(3)] = ()
    """A copy of `Receipt.resources`."""
    response: Annotated[bytes, Since(3)] = b""
    """A copy of `Outcome.ok`."""
    unique_ids: Annotated[tuple[tuple[str, str], ...], Since(4)] = ()
    """A copy of `Receipt.unique_ids`."""


class WrapRecord(Record, frozen=True):
    """A domain key generation, wrapped by HPKE to one node's pinned key."""

    generation: int
    node: NodeId
    wrapped: bytes

    def __repr__(self) -> str:
        return f"WrapRecord(generation={self.generation}, node={self.node})"


class JoinTokenRecord(Record, frozen=True):
    """A token that admits one node, once, within an hour."""

    token_id: bytes  # 16 bytes.
    secret_sealed: bytes  # Purpose JOIN_TOKEN, owner = the token id.
    role: MemberRole
    az: str
    expires: ClusterTime
    used_by: NodeId | None = None  # The node that was admitted with it. Once set, no other node can use the token.

    def __repr__(self) -> str:
        return f"JoinTokenRecord({self.token_id.hex()}, role={self.role}, az={self.az}, used_by={self.used_by})"


class AuditFileRecord(Record, frozen=True):
    """An audit trail file, as announced by the node that wrote it."""

    bucket: str
    name: str  # The object's key in the bucket.
    sha256: bytes  # The hash of the uncompressed file.
    oldest: ClusterTime  # `oldest` and `newest` are the time range of its records.
    newest: ClusterTime
    announced: ClusterTime


class DigestRecord(Record, frozen=True):
    """A digest of an account's audit trail. This record and the files that it lists determine every byte of it."""

    bucket: str
    prefix: str  # The prefix of all object keys in the bucket.
    start: ClusterTime  # `start` and `end` are whole seconds.
    end: ClusterTime  # Unique among an account's digests, because it is part of the digest's name.
    before: LogIndex  # The digest lists files that were announced before this log entry.
    sha256: bytes = b""  # The hash of the uncompressed digest. This and `signature` are empty until it is uploaded.
    signature: bytes = b""


class AuditChainRecord(Record, frozen=True):
    """An account's chain of digests. Each contains the hash and the signature of its predecessor."""

    newest: DigestRecord | None = None  # The head of the chain: the last digest that was uploaded.
    begun: DigestRecord | None = None  # The digest that the leader is building.


class DigestKeyRecord(Record, frozen=True):
    """The region's RSA key pair, which signs digests."""

    public_key: bytes  # PKCS #1, DER, as in CloudTrail's ListPublicKeys.
    private_key_sealed: bytes  # PKCS #8, DER. Purpose DIGEST_KEY, owner = SHA-256 of `public_key`.
    created: ClusterTime

    def __repr__(self) -> str:
        return f"DigestKeyRecord(created={self.created})"


class RecoveryKeyRecord(Record, frozen=True):
    """The key that backups are encrypted to, which also unlocks the disk of a node whose seal is lost.

    Its private half exists only as shares held by people.
    """

    public_key: bytes  # The same kind of key as a member's `hybrid_key`.
    authentication_sealed: bytes  # Purpose RECOVERY, owner = SHA-256 of `public_key`. Authenticates backups.
    created: ClusterTime
    wraps: tuple[tuple[int, bytes], ...]  # Each domain key generation, wrapped to `public_key`.

    def __repr__(self) -> str:
        return f"RecoveryKeyRecord(created={self.created})"


class KeyUseRecord(Record, frozen=True):
    """The last successful cryptographic operation with a key that any node has reported. Deleted with the key."""

    time: ClusterTime
    operation: str
    event: bytes  # 16 bytes: the id of its audit record.
    request: bytes = b""  # 16 bytes: the request id that the caller received. Empty if there was none.


class StateReader(Protocol):
    """Reads applied rows. Implemented by `StateView`, and by `StateTx`, which also sees its own uncommitted writes."""

    def get(self, table: int, key: bytes, /) -> bytes | None: ...

    def scan(
        self, table: int, *, prefix: bytes = b"", after: bytes | None = None, limit: int
    ) -> list[tuple[bytes, bytes]]: ...


class StateWriter(StateReader, Protocol):
    """Reads and writes rows in `apply`. Implemented by `StateTx`.

    If an exception leaves a `savepoint` block, all writes made inside the block are rolled back.
    """

    def put(self, table: int, key: bytes, value: bytes, /) -> None: ...

    def delete(self, table: int, key: bytes, /) -> None: ...

    def savepoint(self) -> AbstractContextManager[None]: ...


RecordType = TypeVar("RecordType", bound=Record)

_DECODERS: dict[type[Record], msgspec.msgpack.Decoder[Any]] = {}


def encode_record(record: Record) -> bytes:
    return encode(record)


def decode_record(row: bytes, of: type[RecordType]) -> RecordType:
    """Decodes a row. msgspec's errors propagate: the store has authenticated the row, so they can only be a bug."""
    decoder = _DECODERS.get(of)
    if decoder is None:
        decoder = _DECODERS[of] = msgspec.msgpack.Decoder(of)
    return decoder.decode(row)  # type: ignore[no-any-return]  # The table of decoders isn't generic.


def load(state: StateReader, table: Table, key: bytes, of: type[RecordType]) -> RecordType | None:
    row = state.get(table, key)
    return None if row is None else decode_record(row, of)


def store(state: StateWriter, table: Table, key: bytes, record: Record) -> None:
    state.put(table, key, encode_record(record))


ONLY_ROW = b""
EMPTY_ROW = b""
SCAN_ROWS = 256  # Rows that a scan of a small table reads at a time.


def delete_rows(state: StateWriter, table: Table, *, prefix: bytes = b"") -> None:
    while rows := state.scan(table, prefix=prefix, limit=SCAN_ROWS):
        for row, _ in rows:
            state.delete(table, row)


def key_row(key_id: KeyId) -> bytes:
    return key_id.encode()


def account_of_row(key: bytes) -> AccountId:
    """Returns the account with which a row's key begins."""
    return AccountId(key[:12].decode())


def account_key_row(account: AccountId, key_id: KeyId) -> bytes:
    return account.encode() + key_id.encode()


def shared_key_row(account: str, key_id: KeyId) -> bytes:
    return account.encode() + key_id.encode()


def alias_row(account: AccountId, name: str) -> bytes:
    return account.encode() + name.encode()


def due_row(kind: DueKind, at: ClusterTime, key_id: KeyId) -> bytes:
    return due_prefix(kind) + at.to_bytes(8, "big") + key_id.encode()


def due_prefix(kind: DueKind) -> bytes:
    return bytes((kind,))


def parse_due_row(row: bytes) -> tuple[ClusterTime, KeyId]:
    return ClusterTime(int.from_bytes(row[1:9], "big")), KeyId(row[9:].decode())


@lru_cache(maxsize=256)
def principal_row(principal: str) -> bytes:
    """Hashes a principal to 16 bytes: its ARN may be long, and it is part of the row keys of three tables."""
    return sha256(principal.encode()).digest()[:16]


def request_row(principal: bytes, request_id: bytes) -> bytes:
    return principal + request_id


def request_order_row(principal: bytes, sequence: int) -> bytes:
    return principal + sequence.to_bytes(8, "big")


def access_key_row(access_key_id: str) -> bytes:
    return access_key_id.encode()


def account_row(account: AccountId) -> bytes:
    return account.encode()


def member_row(node: NodeId) -> bytes:
    return node.encode()


def authority_row(name: str) -> bytes:
    return name.encode()


def generation_row(generation: int) -> bytes:
    return generation.to_bytes(4, "big")


def wrap_row(generation: int, node: NodeId) -> bytes:
    return generation.to_bytes(4, "big") + node.encode()


def audit_file_row(account: AccountId, index: LogIndex, place: int) -> bytes:
    return account.encode() + index.to_bytes(8, "big") + place.to_bytes(2, "big")


def parse_audit_file_row(row: bytes) -> tuple[AccountId, LogIndex]:
    return AccountId(row[:12].decode()), LogIndex(int.from_bytes(row[12:20], "big"))


def load_key(state: StateReader, key_id: KeyId) -> KeyRecord | None:
    return load(state, Table.KEYS, key_row(key_id), KeyRecord)


def load_region(state: StateReader) -> RegionRecord | None:
    return load(state, Table.REGION, ONLY_ROW, RegionRecord)


def region_version(state: StateReader) -> int:
    """Returns the region's version, which determines the formats that `apply` writes."""
    region = load_region(state)
    return FIRST if region is None else region.version


def load_clock(state: StateReader) -> ClockRecord | None:
    return load(state, Table.CLOCK, ONLY_ROW, ClockRecord)


def applied_time(state: StateReader) -> ClusterTime:
    """Cluster time as of the newest command: in `apply`, that of the command itself."""
    clock = load_clock(state)
    return ClusterTime(0) if clock is None else clock.time


def is_confirmed(region: RegionRecord, access_key: AccessKeyRecord) -> bool:
    """Whether the access key is usable. Until a restore is confirmed, older keys aren't: they may have been revoked."""
    return access_key.created >= region.held_before


def load_access_key(state: StateReader, access_key_id: str) -> AccessKeyRecord | None:
    return load(state, Table.ACCESS_KEYS, access_key_row(access_key_id), AccessKeyRecord)


def load_account(state: StateReader, account: AccountId) -> AccountRecord:
    return load(state, Table.ACCOUNTS, account_row(account), AccountRecord) or AccountRecord()


def load_change(state: StateReader, event_id: bytes) -> ChangeRecord | None:
    return load(state, Table.CHANGES, event_id, ChangeRecord)


def load_member(state: StateReader, node: NodeId) -> MemberRecord | None:
    return load(state, Table.MEMBERS, member_row(node), MemberRecord)


def load_forgotten(state: StateReader) -> list[ForgottenRecord]:
    """Returns the members dropped by a recovery from majority loss, in order of node id."""
    return [decode_record(row, ForgottenRecord) for _, row in state.scan(Table.FORGOTTEN, limit=SCAN_ROWS)]


def load_authority(state: StateReader, name: str) -> AuthorityRecord | None:
    return load(state, Table.AUTHORITIES, authority_row(name), AuthorityRecord)


def load_wrap(state: StateReader, generation: int, node: NodeId) -> WrapRecord | None:
    return load(state, Table.WRAPS, wrap_row(generation, node), WrapRecord)


def load_join_token(state: StateReader, token_id: bytes) -> JoinTokenRecord | None:
    return load(state, Table.JOIN_TOKENS, token_id, JoinTokenRecord)


def load_audit_chain(state: StateReader, account: AccountId) -> AuditChainRecord:
    return load(state, Table.AUDIT_CHAINS, account_row(account), AuditChainRecord) or AuditChainRecord()


def load_digest_key(state: StateReader) -> DigestKeyRecord | None:
    return load(state, Table.DIGEST_KEY, ONLY_ROW, DigestKeyRecord)


def load_recovery_key(state: StateReader) -> RecoveryKeyRecord | None:
    return load(state, Table.RECOVERY_KEY, ONLY_ROW, RecoveryKeyRecord)


def load_key_use(state: StateReader, key_id: KeyId) -> KeyUseRecord | None:
    return load(state, Table.KEY_USES, key_row(key_id), KeyUseRecord)


def load_members(state: StateReader) -> Iterator[MemberRecord]:
    """All members, removed ones included, in order of node id. This reads the whole table: a region has only dozens."""
    after: bytes | None = None
    while True:
        rows = state.scan(Table.MEMBERS, after=after, limit=SCAN_ROWS)
        for _, row in rows:
            yield decode_record(row, MemberRecord)
        if len(rows) < SCAN_ROWS:
            return
        after = rows[-1][0]
