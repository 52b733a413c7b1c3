"""Requests and responses of the operations that administer the region itself.

They exist only in the native API, have no AWS equivalent, and need an operator's access key. Fields are named and
encoded like those in operations.py.
"""

from typing import Annotated, Final

from keycluster.cluster.region_names import REGION_NAME
from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.custody import Claim, CustodyStatus, JoinTokenId
from keycluster.cluster.wire.shape import Shape, UnixSeconds

NodeIdText = Annotated[str, Length(1, 64), Pattern(r"^[a-zA-Z0-9_.-]+$")]
AzText = Annotated[str, Length(1, 64), Pattern(r"^[a-zA-Z0-9_.-]+$")]
RoleText = Annotated[str, OneOf("voter", "learner")]
AccountText = Annotated[str, Pattern(r"^[0-9]{12}$")]
QuotaNumber = Annotated[int, Range(0, 2**53 - 1)]
IssuerText = Annotated[str, Length(9, 255), Pattern(r"^https://[!-~]+$")]
AccessKeyIdText = Annotated[str, Length(16, 128), Pattern(r"^[A-Za-z0-9_]+$")]


class NodeStatusRequest(Shape, frozen=True, kw_only=True):
    """Requests a node's own view of the region. Even a node without a lease responds."""

    self_test: bool | None = None
    """Whether the node should test its seals, configuration file and audit store now. The results are in its status
    once `condition.is_testing` is false. Releases before 0.4.0 ignore it."""


class MemberStatus(Shape, frozen=True, kw_only=True):
    """One member, according to the responding node's applied state."""

    node_id: str
    az: str
    role: str | None = None
    """The member's role in Raft's applied membership, `voter` or `learner`. Absent while it isn't in it."""
    state: str
    native_address: str
    aws_address: str
    version: int | None = None
    """The newest region version that its release supports. Absent if the responding node isn't connected to it."""
    next_role: str | None = None
    """The role that the member is about to get. Absent if it keeps its role."""


class RequestServerStatus(Shape, frozen=True, kw_only=True):
    """The status of one of the processes that serve a node's clients."""

    number: int
    """The server's number, starting at 1. Server 1 runs in the member's own process."""
    pid: int | None = None
    state: str
    """`ready`, `starting`, `down`, or `late` if it hasn't applied a write in time and so may not serve."""
    connections: int
    """The number of open connections to both APIs, at most a second old."""
    restarts: int


WAITING_COUNTED_MAX: Final = 1_000


class ArchiveStatus(Shape, frozen=True, kw_only=True):
    """The region's continuous archive, as the responding node sees it."""

    place: str
    """The archive's directory or bucket."""
    timeline: str | None = None
    """The path of the region's own objects below `place`."""
    strict: bool
    archived_index: int | None = None
    """The log index up to which the region can be restored. Absent until the archive has a snapshot."""
    archived_at: UnixSeconds | None = None
    last_snapshot: UnixSeconds | None = None
    lag_seconds: float | None = None
    """The time for which the oldest write has waited for the archive. Absent if this node doesn't archive."""
    waiting_keys: int
    """The number of keys whose rotation waits for the archive, counted up to 1,000."""
    own_key: str | None = None
    """The region's own key with which the store encrypts the archive. It couldn't be read after the region's loss, so
    `archived_index` is absent."""


class BackupExposure(Shape, frozen=True, kw_only=True):
    """The keys and key materials that neither the archive nor the newest verified backup has."""

    keys: int | None = None
    """The keys that a restore would lose, or lose material of. Absent while the node counts, and below version 3."""
    materials: int | None = None
    """Absent if `keys` is. Material in HSMs isn't counted: it is in no backup of a region."""
    oldest: UnixSeconds | None = None
    """The time since which the oldest of them has been in the region. Absent if there is none."""
    approximate: bool = False
    """Whether recent writes aren't counted yet. An approximate number of keys is never 0."""


class KeyStoreProtection(Shape, frozen=True, kw_only=True):
    """The key material of a custom key store, according to its HSMs. Only the leader asks them."""

    custom_key_store_id: str
    keys_without_backup: int | None = None
    """The keys of its HSM cluster that no backup has, including other clients' keys. Absent if that is unknown."""
    has_automatic_backups: bool = False
    keys_missing: int | None = None
    """The KMS keys whose material no usable HSM has, unless they are pending deletion. Absent if that is unknown."""
    missing_key_ids: tuple[str, ...] = ()
    """The first 20 of them."""


class BackupStatus(Shape, frozen=True, kw_only=True):
    """The region's recovery key and its newest verified backup."""

    recovery_key: str | None = None
    """The recovery key's id. Absent if the region has none."""
    recovery_key_created: UnixSeconds | None = None
    records_backups: bool
    """Whether the region records its backups. False below region version 3, where `last_backup` is unknown."""
    last_backup: UnixSeconds | None = None
    """The time of the state in the newest verified backup for this recovery key. Absent if there is none."""
    archive: ArchiveStatus | None = None
    """Absent if the region has no archive."""
    exposure: BackupExposure | None = None
    """Absent if the node runs release 0.3.0 or an older one."""
    key_stores: tuple[KeyStoreProtection, ...] | None = None
    """The custom key stores that have keys, whose material only HSM backups have. Absent before release 0.5.0."""

    @property
    def is_archived(self) -> bool:
        """Whether the region can be restored from its archive, and so needs no other backups."""
        return self.archive is not None and self.archive.archived_index is not None


class RegionLink(Shape, frozen=True, kw_only=True):
    """A link to another region."""

    peer_region: str
    peer_region_id: str | None = None
    state: str
    """`offered` until the other region's offer is accepted, `syncing` until this region has caught up with it, then
    `active`. After a restore or recovery it is `held` until it is confirmed."""
    accounts: tuple[str, ...]
    peer_accounts: tuple[str, ...] = ()
    """The accounts that the other region has last reported. Only those in both lists can replicate keys."""
    addresses: tuple[str, ...] = ()
    """The native ports at which this region connects to the other."""
    fixed_addresses: bool = False
    """Whether an operator has set `addresses`. If not, they follow the other region's membership."""
    fingerprint: str
    """The fingerprint of this region's offer."""
    peer_fingerprint: str | None = None
    created: UnixSeconds
    lag_seconds: float | None = None
    """The age of the oldest write that the other region hasn't acknowledged, or 0. Absent without cluster time."""
    connected: bool | None = None
    """Whether the other region responds. Only the leader reports this and the next two fields."""
    last_contact: UnixSeconds | None = None
    error: str | None = None
    """The reason why the link is down, or why replication fails."""


class SealStatus(Shape, frozen=True, kw_only=True):
    """The result of a node's last test of one of its seals."""

    name: str
    kind: str
    state: str
    """`ok`, `failed` or `untested`."""
    reason: str | None = None


class NodeListeners(Shape, frozen=True, kw_only=True):
    """The settings of a node's ports that a load balancer or a monitoring system must match."""

    proxies: tuple[str, ...] = ()
    """The addresses and networks whose connections to the AWS API begin with a PROXY header."""
    drain_seconds: int = 0
    metrics_listen: str | None = None
    """host:port of the monitoring port. Absent if the node has none."""
    metrics_tls: bool = False


class NodeWarning(Shape, frozen=True, kw_only=True):
    about: str
    """The subject, such as `clock` or `disk`. Later releases may add subjects."""
    text: str


class NodeInspection(Shape, frozen=True, kw_only=True):
    """The result of a node's last inspection of its own files, which it repeats every 30 seconds."""

    config_error: str | None = None
    """The reason why the node wouldn't start, or wouldn't work, after a reboot."""
    start_unchecked: tuple[str, ...] = ()
    """The start-up checks that couldn't be made, each with the reason."""
    start_advice: tuple[str, ...] = ()
    installed_release: str | None = None
    """The release that the node would run after a restart. Absent before release 0.5.0."""
    key_files_on_data_disk: tuple[str, ...] = ()
    """The seals' key files that are on the same disk as the data directory."""
    trail_on_machine: bool
    """Whether the node delivers audit files to a directory that is on no network file system."""
    archive_on_machine: bool


class NodeCondition(Shape, frozen=True, kw_only=True):
    """The measurements from which `keycluster doctor` derives its findings."""

    warnings: tuple[NodeWarning, ...] = ()
    """The status's warnings, with their subjects."""
    peers_connected: tuple[str, ...] = ()
    clock_offset_seconds: float | None = None
    """This machine's clock minus the voters' median. Absent while the node has no leader."""
    disk_free_bytes: int | None = None
    certificate_remaining_seconds: float | None = None
    """The time until the operator's certificate for the AWS API expires. Absent if the node has none."""
    audit_unsigned_since: UnixSeconds | None = None
    """The time since which the oldest unsigned audit file has waited for a digest."""
    inspection: NodeInspection | None = None
    """Absent if the node couldn't inspect its files."""
    is_testing: bool = False
    """Whether a requested self-test is still running."""
    stores_verified: UnixSeconds | None = None
    """The time of the last verification that the node's log and state passed. Absent before release 0.5.0."""
    release: str | None = None
    """The release that the node runs. Absent before release 0.5.0."""
    awaits_confirmation: bool = False
    """Whether the region was restored or rolled back, and is not ready for applications until ConfirmRestore."""


class NodeStatusResponse(Shape, frozen=True, kw_only=True):
    region: str
    node_id: str
    az: str
    role: str | None = None
    leader: str | None = None
    """The leader, as far as this node knows."""
    term: int
    applied_index: int
    settled_index: int
    """Every node that may serve has applied the log up to here, as far as this one knows (rule L10)."""
    serving: bool
    """Whether the node may serve, by a clock read when it handled the request (rules L3 and L4), and
    can store audit records."""
    cluster_time: UnixSeconds | None = None
    members: tuple[MemberStatus, ...]
    lease_holders: tuple[str, ...] = ()
    """The other members that may hold a lease, reported only by the leader. Each write waits for them."""
    warnings: tuple[str, ...] = ()
    """Problems that an operator can fix, such as memory that may be swapped or a clock that is off."""
    version: int | None = None
    """The region's version in the node's applied state. It rises once all nodes' releases support the next one."""
    audit_bytes: int | None = None
    """The size of the audit records on the node's disk that aren't delivered yet."""
    audit_oldest: UnixSeconds | None = None
    """The time of the oldest undelivered audit record. Absent if there are none."""
    audit_signed: UnixSeconds | None = None
    """The end time of the newest digest of any account's audit trail. Absent until there is one."""
    request_servers: tuple[RequestServerStatus, ...] = ()
    answered_by: int | None = None
    """The number of the node's process (request server) that handles this connection."""
    audit_drained: tuple[str, ...] = ()
    """The nodes that delivered all their audit records before they stopped or left."""
    region_id: str | None = None
    """An id that distinguishes regions with the same name, and survives a restore. Absent below region version 3."""
    backups: BackupStatus | None = None
    """The status of the region's backups. Absent from nodes of releases before 0.3.0."""
    condition: NodeCondition | None = None
    """Absent from nodes of releases before 0.4.0."""
    links: tuple[RegionLink, ...] = ()
    seals: tuple[SealStatus, ...] = ()
    listeners: NodeListeners | None = None
    """Absent from nodes of releases before 0.4.0."""
    custody: CustodyStatus | None = None
    """Absent below region version 5."""


class SetPublicAddressRequest(Shape, frozen=True, kw_only=True):
    url: Annotated[str, Length(8, 280)]
    """`https://HOST` or `https://HOST:PORT`."""
    ca_certificates: Annotated[str, Length(1, 32_768)] | None = None
    """The CAs that verify the address, in PEM. By default that is the region's CA or, if the nodes have the operator's
    certificate, the CAs of each client's system."""
    uses_system_cas: bool | None = None
    """Whether clients verify the address with their system's CAs, whichever certificate the nodes have."""


class SetPublicAddressResponse(Shape, frozen=True, kw_only=True):
    """The address is set. Each node adds its host to its certificate from the region's CA."""


class DeletePublicAddressRequest(Shape, frozen=True, kw_only=True):
    """Deletes the public address, if the region has one."""


class DeletePublicAddressResponse(Shape, frozen=True, kw_only=True):
    """The region has no public address."""


class IssueJoinTokenRequest(Shape, frozen=True, kw_only=True):
    az: AzText
    role: RoleText
    claim: Claim | None = None
    """Random bytes that only the caller knows. A region with a quorum requires them, and gives the secret only to a
    call that repeats them."""


class IssueJoinTokenResponse(Shape, frozen=True, kw_only=True):
    token: str
    """The join token, which is shown only once. It allows its holder to add one node within an hour."""
    expires: UnixSeconds

    def __repr__(self) -> str:
        return f"IssueJoinTokenResponse(expires={self.expires})"


class RevokeJoinTokenRequest(Shape, frozen=True, kw_only=True):
    token_id: JoinTokenId
    """The first 16 bytes of the token's Base64url part, in hexadecimal. They are not secret."""


class RevokeJoinTokenResponse(Shape, frozen=True, kw_only=True):
    """The token is revoked: no node can join with it."""


class RemoveNodeRequest(Shape, frozen=True, kw_only=True):
    node_id: NodeIdText
    stolen: bool | None = None
    """Whether somebody else may have the node's disk and seal. If so, both CAs get new keys too."""


class RemoveNodeResponse(Shape, frozen=True, kw_only=True):
    """The removal is recorded and continues in the background. NodeStatus shows when it is complete."""


class SetVotersRequest(Shape, frozen=True, kw_only=True):
    node_ids: Annotated[tuple[NodeIdText, ...], Length(1, 64)]
    """All the members that should vote."""


class SetVotersResponse(Shape, frozen=True, kw_only=True):
    """The roles are recorded, and change in the background. NodeStatus shows when they have."""


class TransferLeadershipRequest(Shape, frozen=True, kw_only=True):
    node_id: NodeIdText | None = None
    """The voter to transfer leadership to. If absent, the leader chooses the one with the longest log."""


class TransferLeadershipResponse(Shape, frozen=True, kw_only=True):
    """The leadership transfer has begun. NodeStatus shows the current leader."""


class DeliverAuditRecordsRequest(Shape, frozen=True, kw_only=True):
    """Asks a node to deliver its audit spool now. It responds within five seconds, and continues if it isn't done."""


class DeliverAuditRecordsResponse(Shape, frozen=True, kw_only=True):
    is_delivered: bool
    """Whether all records from before the request are in the object store."""
    records: int
    """The number of records that are still in the spool, newer ones included."""
    trouble: str | None = None
    """The reason why delivery fails. Absent if it works, or is only slow."""
    directory: str | None = None
    """The directory that the node delivers to. Absent if it delivers to a bucket."""


class CreateAccessKeyRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    operator: bool | None = None
    """Whether the key is an operator's key, which may call the operations in this module."""
    claim: Claim | None = None
    """Random bytes that only the caller knows. A region with a quorum requires them, and gives the secret only to a
    call that repeats them."""


class CreateAccessKeyResponse(Shape, frozen=True, kw_only=True):
    access_key_id: str
    secret_access_key: str
    """The secret, which is shown only once."""
    account: str

    def __repr__(self) -> str:
        return f"CreateAccessKeyResponse(access_key_id={self.access_key_id!r}, account={self.account!r})"


class CreateScopedAccessKeyRequest(Shape, frozen=True, kw_only=True):
    """Creates an operator's access key with a limited scope.

    This is not a field of CreateAccessKey, because a node of an older release would ignore it and create an unlimited
    key.
    """

    account: AccountText
    """The account whose audit trail records the key's calls. The key has no permissions in it."""
    scope: Annotated[str, OneOf("read", "backup", "daily")]
    claim: Claim | None = None
    """Random bytes that only the caller knows. A region with a quorum requires them, and gives the secret only to a
    call that repeats them."""


class CreateScopedAccessKeyResponse(CreateAccessKeyResponse, frozen=True, kw_only=True):
    scope: str


class DeactivateAccessKeyRequest(Shape, frozen=True, kw_only=True):
    access_key_id: AccessKeyIdText


class DeactivateAccessKeyResponse(Shape, frozen=True, kw_only=True):
    """The access key is deactivated: no node of the region accepts it any more."""


class ListAccessKeysRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccessKeyIdText | None = None
    """The previous response's `next_marker`."""


class AccessKeyEntry(Shape, frozen=True, kw_only=True):
    access_key_id: str
    account: str
    principal: str | None = None
    """The ARN of the key's owner: a user, or the account's root. Absent from nodes of release 0.1.0."""
    operator: bool
    active: bool
    """False once the key was deactivated, after which no node accepts it."""
    created: UnixSeconds
    scope: str | None = None
    """`read`, `backup`, `daily` or `all` for an operator's key. Absent from nodes of releases before 0.3.0."""


class ListAccessKeysResponse(Shape, frozen=True, kw_only=True):
    access_keys: tuple[AccessKeyEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class DescribeAccountRequest(Shape, frozen=True, kw_only=True):
    account: AccountText


class AccountQuota(Shape, frozen=True, kw_only=True):
    """An account's current usage of keys and storage, and its quota."""

    account: str
    keys: int
    bytes_used: int
    """The size of the keys' rows in the region's state, rounded up to whole blocks."""
    keys_max: int
    aliases_max: int
    """The maximum number of aliases per key."""
    bytes_max: int


class DescribeAccountResponse(AccountQuota, frozen=True, kw_only=True):
    """An account's usage and quota. After an upgrade, usage is too low until existing keys have been counted."""


class SetAccountQuotaRequest(Shape, frozen=True, kw_only=True):
    """Changes an account's quota. Limits that are absent stay unchanged."""

    account: AccountText
    keys_max: QuotaNumber | None = None
    aliases_max: QuotaNumber | None = None
    bytes_max: QuotaNumber | None = None


class SetAccountQuotaResponse(AccountQuota, frozen=True, kw_only=True):
    """The new quota. An account that already exceeds it keeps its resources, but can't add more."""


class DescribeTimeRequest(Shape, frozen=True, kw_only=True):
    marker: Annotated[bytes, Length(1, 64)] | None = None
    """The previous response's `next_marker`."""


class DueDestruction(Shape, frozen=True, kw_only=True):
    key_arn: str
    kind: str
    """`key`, or `material` for expired imported material."""
    date: UnixSeconds
    wait_seconds: float
    """The running time that is still needed to destroy it without a confirmation."""
    period_seconds: float | None = None
    """The length of its waiting period. Absent if the period's start is unknown."""
    elapsed_seconds: float | None = None
    """The part of that period that has passed in running time."""


class DescribeTimeResponse(Shape, frozen=True, kw_only=True):
    clock_time: UnixSeconds
    """The median of the voters' clocks."""
    cluster_time: UnixSeconds
    proven_time: UnixSeconds | None = None
    """The last confirmed time plus running time since. Absent before region version 4."""
    due: tuple[DueDestruction, ...] = ()
    """Up to 100 of the keys and materials that confirming `clock_time` would destroy."""
    next_marker: bytes | None = None


class ConfirmTimeRequest(Shape, frozen=True, kw_only=True):
    """Confirms that the clocks are right, so that destruction suspended after a clock jump resumes (security.md, 6)."""


class ConfirmTimeResponse(Shape, frozen=True, kw_only=True):
    """Destruction that was suspended after a clock jump resumes."""


class CreateBackupRequest(Shape, frozen=True, kw_only=True):
    """Requests a copy of the whole current state. The node erases the copy a minute after it was last read."""

    with_region_id: bool | None = None
    """Whether the backup's header should include the region's id. Release 0.2.0 can't read such a header."""
    with_era: bool | None = None
    """Whether the header should include the era, which RecordBackup needs. Release 0.3.0 can't read such a header."""


class CreateBackupResponse(Shape, frozen=True, kw_only=True):
    backup_id: str
    node_id: str
    """The node that has the copy."""
    head: bytes
    """The header of the backup file. The parts follow it."""
    parts: int


class ReadBackupRequest(Shape, frozen=True, kw_only=True):
    backup_id: Annotated[str, Pattern(r"^[0-9a-f]{32}$")]
    number: Annotated[int, Range(0, 2**32 - 1)]
    """The part's number, starting at 0."""


class ReadBackupResponse(Shape, frozen=True, kw_only=True):
    part: bytes


class RecordBackupRequest(Shape, frozen=True, kw_only=True):
    """Records a verified backup, so that NodeStatus can report it. The fields come from the backup's header."""

    taken: Annotated[int, Range(0, 2**62)]
    """The backup's time, in nanoseconds since the Unix epoch."""
    recovery_key: Annotated[str, Pattern(r"^[0-9a-f]{16}$")]
    index: Annotated[int, Range(0, 2**62)] | None = None
    """The backup's log index. It needs region version 4. Without it, the time decides which keys the backup has."""
    era: Annotated[int, Range(0, 2**62)] | None = None
    """The backup's era. Give it with `index`, which has a meaning only in that era."""


class RecordBackupResponse(Shape, frozen=True, kw_only=True):
    """The backup is recorded. NodeStatus shows it, unless a newer one was recorded."""


class ReleaseKeyMaterialRequest(Shape, frozen=True, kw_only=True):
    """Releases the key material that exists now. Later material waits for the archive again."""


class ReleaseKeyMaterialResponse(Shape, frozen=True, kw_only=True):
    """New keys can be used immediately, and rotations finish within seconds."""


class AcknowledgeForkRequest(Shape, frozen=True, kw_only=True):
    """Says that the operator has dealt with the writes in the archive that the region lacks."""


class AcknowledgeForkResponse(Shape, frozen=True, kw_only=True):
    """The warning has ended."""


class StopArchiveRequest(Shape, frozen=True, kw_only=True):
    """Ends the archive. A node that still has the `[archive]` setting starts it again."""


class StopArchiveResponse(Shape, frozen=True, kw_only=True):
    """The region has no archive any more. The archived objects stay."""


class SetRecoveryKeyRequest(Shape, frozen=True, kw_only=True):
    public_key: Annotated[bytes, Length(1216, 1216)]
    authentication_key: Annotated[bytes, Length(32, 32)]
    """The key with which the holders of the shares verify that a backup is the region's own."""
    replace: bool | None = None
    """Whether to replace an existing recovery key. Its shares can still open the backups created until now."""


class SetRecoveryKeyResponse(Shape, frozen=True, kw_only=True):
    """The recovery key is set. Future backups are encrypted to it."""


KEYS_FOUND_MAX: Final = 100
LOST_MATERIALS_MAX: Final = 500
"""More than a key gets in a century of quarterly rotations, and few enough for one command."""
MaterialId = Annotated[bytes, Length(16, 16)]
Nanoseconds = Annotated[int, Range(0, 2**63 - 1)]


class FindKeysRequest(Shape, frozen=True, kw_only=True):
    references: Annotated[tuple[Annotated[str, Length(1, 2_048)], ...], Length(0, KEYS_FOUND_MAX)]
    """Key ids, aliases, or the ARNs of either."""


class FoundKey(Shape, frozen=True, kw_only=True):
    key_id: str
    backing_key_ids: tuple[bytes, ...]
    """The ids of its materials, as ciphertexts name them. Deleted imported material isn't listed."""


class FindKeysResponse(Shape, frozen=True, kw_only=True):
    keys: tuple[FoundKey, ...]
    founded: int
    """The region's founding time in nanoseconds. It identifies the region in a backup that has no region id."""


class LostMaterial(Shape, frozen=True, kw_only=True):
    backing_key_id: MaterialId
    plaintext: Annotated[bytes, Length(1, 16_384)]
    created: Nanoseconds
    rotation: Annotated[str, OneOf("INITIAL", "AUTOMATIC", "ON_DEMAND")]


class LostKeyUse(Shape, frozen=True, kw_only=True):
    time: Nanoseconds
    operation: Annotated[str, Length(1, 64)]
    event_id: Annotated[bytes, Length(16, 16)]


class TakeBackKeyRequest(Shape, frozen=True, kw_only=True):
    """A key from a backup. If the region has that key, it takes only the materials that it lacks."""

    key_id: Annotated[str, Pattern(r"^[0-9a-f-]{36}$")]
    account: AccountText
    key_spec: Annotated[str, Length(1, 64)]
    key_usage: Annotated[str, Length(1, 64)]
    created: Nanoseconds
    materials: Annotated[tuple[LostMaterial, ...], Length(1, LOST_MATERIALS_MAX)]
    current: MaterialId
    """The `backing_key_id` of the material that encrypts."""
    only_materials: bool | None = None
    """Whether to fail if the key doesn't exist, because the operator hasn't reviewed its policy."""
    public_key: Annotated[bytes, Length(1, 8_192)] | None = None
    description: Annotated[str, Length(0, 8_192)] | None = None
    policy: Annotated[str, Length(1, 131_072)] | None = None
    """Absent for the default policy."""
    principal_ids: dict[str, str] | None = None
    """The unique id for each user's and role's ARN in the policy. A later one of the same name gets no access."""
    tags: dict[str, str] | None = None
    rotation_period_in_days: Annotated[int, Range(90, 2_560)] | None = None
    last_use: LostKeyUse | None = None


class TakeBackKeyResponse(Shape, frozen=True, kw_only=True):
    arn: str
    is_new: bool
    """Whether the region lacked the whole key."""
    key_material_ids: tuple[str, ...]
    """The materials that it lacked."""
    key_state: str


class DescribeRestoreRequest(Shape, frozen=True, kw_only=True):
    """Asks whether the region is waiting for a restore to be confirmed."""


class DescribeRestoreResponse(Shape, frozen=True, kw_only=True):
    region: str
    restore_time: UnixSeconds | None = None
    """The time of the restore. Absent unless the region was restored and the restore isn't confirmed."""
    backup_time: UnixSeconds | None = None
    """The time of the backup's last write. Absent if `restore_time` is, or if the backup is of region version 2."""
    public_key: bytes | None = None
    """The key that signs the audit trail's digests (PKCS #1, DER). Absent until there is one."""
    era: int = 0
    """The backup's era. Writes of a later era followed a restore or a time correction, and may have earlier dates."""
    restored_era: int = 0
    """The era of the restored region's own writes. It equals `era` before region version 4."""
    from_archive: bool = False
    """Whether the region was restored from its archive. Unlike a backup, that leaves no record in the old trail."""
    is_rollback: bool = False
    """Whether the region's nodes started from old disks, and nobody has restored it."""


class ReplayRevocationRequest(Shape, frozen=True, kw_only=True):
    """Repeats one revocation after a restore.

    `Revocation` in cluster/schema/replay/revocations.py lists the kinds, and the fields that each one uses.
    """

    kind: Annotated[str, Length(1, 64)]
    account: AccountText | None = None
    target: Annotated[str, Length(1, 2_048)] | None = None
    name: Annotated[str, Length(1, 4_096)] | None = None
    value: Annotated[str, Length(0, 65_536)] | None = None
    """Holds the largest policy, with a unique id after each principal."""
    time: Annotated[int, Range(0, 2**32 - 1)] | None = None
    """Unix seconds."""
    event_id: Annotated[str, Length(1, 64)] | None = None
    """The id of the audit record that is replayed. It is only copied into this call's audit record."""
    dry_run: bool | None = None


class ReplayRevocationResponse(Shape, frozen=True, kw_only=True):
    changed: bool
    """Whether the request revoked anything or, in a dry run, would have."""
    resource: str | None = None
    """The ARN of the key, alias, user, role or root that changed."""


class ConfirmRestoreRequest(Shape, frozen=True, kw_only=True):
    """Confirms that everything that was revoked, disabled or cancelled since the backup has been repeated."""


class ConfirmRestoreResponse(Shape, frozen=True, kw_only=True):
    """Access keys from before the restore work again. Scheduled key deletions resume after 24 hours."""


class RotateDomainKeyRequest(Shape, frozen=True, kw_only=True):
    """Requests a new domain key generation ahead of schedule."""


class RotateDomainKeyResponse(Shape, frozen=True, kw_only=True):
    """The rotation continues in the background. DescribeRotation shows its progress."""


class RenewAuthoritiesRequest(Shape, frozen=True, kw_only=True):
    new_keys: bool | None = None
    """Whether to replace the CAs' keys too, and not only their certificates."""


class RenewAuthoritiesResponse(Shape, frozen=True, kw_only=True):
    """The renewal continues in the background. DescribeRotation shows its progress."""


class DescribeRotationRequest(Shape, frozen=True, kw_only=True):
    """Requests the status of the region's domain keys and CAs."""


class DomainKey(Shape, frozen=True, kw_only=True):
    generation: int
    created: UnixSeconds
    state: str
    """`active` or `retiring`."""


class Authority(Shape, frozen=True, kw_only=True):
    name: str
    """`peer` or `client`."""
    fingerprint: str
    """The SHA-256 of the CA's certificate, in hexadecimal."""
    expires: UnixSeconds
    nodes_behind: tuple[str, ...]
    """The members whose certificate was issued under a CA key that has since been replaced."""


class DescribeRotationResponse(Shape, frozen=True, kw_only=True):
    domain_keys: tuple[DomainKey, ...]
    """The domain key generations, ascending. The last is the active one."""
    domain_key_due: bool
    waits_for: tuple[str, ...]
    """The voters that have to run once before a new domain key can be generated."""
    resealed_percent: int
    """The approximate percentage of secrets that are sealed under the active domain key. 100 only once all are."""
    authorities: tuple[Authority, ...]
    authorities_due: bool


class ListAuditHeadsRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccountText | None = None
    """The previous response's `next_marker`."""


class AuditHead(Shape, frozen=True, kw_only=True):
    """The newest signed digest of one account's audit trail."""

    account: str
    bucket: str
    name: str
    """The digest's object name in the bucket."""
    ended: UnixSeconds
    """The digest's end time. It covers files that were delivered until then."""
    sha256: bytes
    """The SHA-256 of the uncompressed digest."""
    signature: bytes


class ListAuditHeadsResponse(Shape, frozen=True, kw_only=True):
    heads: tuple[AuditHead, ...]
    public_key: bytes | None = None
    """The key that signs all digests (PKCS #1, DER). Absent until there is one."""
    next_marker: str | None = None
    """Absent on the last page."""


class RegisterIssuerRequest(Shape, frozen=True, kw_only=True):
    """Registers an issuer of identity tokens, or replaces the audiences and keys of one that is registered."""

    url: IssuerText
    """The issuer's URL, exactly as in its tokens' `iss` claim."""
    audiences: Annotated[tuple[Annotated[str, Length(1, 255)], ...], Length(1, 100)] | None = None
    """The accepted audiences, in a token's `aud` or `azp`. Default: the registered ones, or `sts.amazonaws.com`."""
    keys: Annotated[bytes, Length(1, 131_072)] | None = None
    """The issuer's public keys: a JSON Web Key Set, or PEM. If absent, the region fetches them by OIDC discovery."""
    replace: bool | None = None
    """If false, the request fails with ConflictException unless one of the registered keys remains. Default: true."""
    discovery_url: Annotated[str, Length(9, 512), Pattern(r"^https://[!-~]+$")] | None = None
    """The URL of the discovery document. Default: the issuer's URL and `/.well-known/openid-configuration`."""
    allowed_hosts: Annotated[tuple[Annotated[str, Length(1, 260)], ...], Length(0, 10)] | None = None
    """Each HOST or HOST:PORT that the document's `jwks_uri` may name, besides the document's own."""
    ca_certificates: Annotated[bytes, Length(1, 131_072)] | None = None
    """The CAs of the issuer's TLS certificates, in PEM. Default: those of the node's operating system."""
    bearer_token: str | None = None
    """A token to send with both requests. A Kubernetes API server needs one unless its discovery is public."""


class IssuerDiscovery(Shape, frozen=True, kw_only=True):
    document_url: str
    allowed_hosts: tuple[str, ...]
    ca_fingerprints: tuple[str, ...]
    """The SHA-256 of each trusted CA certificate, in hex. Empty if the operating system's CAs are trusted."""
    has_bearer_token: bool
    fetched: UnixSeconds | None = None
    """The time of the last successful fetch. Only ListIssuers reports it."""
    error: str | None = None
    """The reason why the latest fetch failed, if it did."""


class Issuer(Shape, frozen=True, kw_only=True):
    url: str
    audiences: tuple[str, ...]
    key_ids: tuple[str, ...]
    """The ids of the issuer's keys, with an empty string for each key that has none."""
    registered: UnixSeconds
    key_fingerprints: tuple[str, ...] = ()
    """The SHA-256 of each key's SubjectPublicKeyInfo, in hex and in the order of `key_ids`."""
    discovery: IssuerDiscovery | None = None
    """Absent if the keys are static."""


class RegisterIssuerResponse(Issuer, frozen=True, kw_only=True):
    """The issuer as it is now registered."""

    skipped_keys: tuple[str, ...] = ()
    """The reasons why some of the issuer's keys are unusable, and were not registered."""


class DeregisterIssuerRequest(Shape, frozen=True, kw_only=True):
    url: IssuerText


class DeregisterIssuerResponse(Shape, frozen=True, kw_only=True):
    """The issuer is deregistered: its tokens can no longer assume roles."""


class ListIssuersRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: IssuerText | None = None
    """The previous response's `next_marker`."""


class ListIssuersResponse(Shape, frozen=True, kw_only=True):
    issuers: tuple[Issuer, ...]
    next_marker: str | None = None
    """Absent on the last page."""


ServiceNameText = Annotated[str, Length(2, 32), Pattern(r"^[a-z][a-z0-9]+$")]


class RegisterServiceRequest(Shape, frozen=True, kw_only=True):
    """Registers a service, to which accounts may then grant access."""

    name: ServiceNameText
    account: AccountText | None = None
    """The service's own account. If absent, a new one is created."""


class Service(Shape, frozen=True, kw_only=True):
    name: str
    principal: str
    """The service principal, as named in policies and in CreateServiceLinkedRole."""
    account: str
    registered: UnixSeconds


class RegisterServiceResponse(Service, frozen=True, kw_only=True):
    """The service as it is now registered."""


class ListServicesRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: ServiceNameText | None = None
    """The previous response's `next_marker`."""


class ListServicesResponse(Shape, frozen=True, kw_only=True):
    services: tuple[Service, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class AddAccountToOrganisationRequest(Shape, frozen=True, kw_only=True):
    """Adds an account to an organisation, or moves it within its own. An organisation exists while it has accounts."""

    account: AccountText
    organisation_id: Annotated[str, Length(1, 34)]
    """The value of `aws:PrincipalOrgID`, such as `o-a1b2c3d4e5`."""
    path: Annotated[str, Length(1, 400)] | None = None
    """The root and the units above the account, such as `r-ab12/ou-ab12-11111111`, for `aws:PrincipalOrgPaths`."""


class AddAccountToOrganisationResponse(Shape, frozen=True, kw_only=True):
    """Every node decides requests with the new membership."""


class RemoveAccountFromOrganisationRequest(Shape, frozen=True, kw_only=True):
    account: AccountText


class RemoveAccountFromOrganisationResponse(Shape, frozen=True, kw_only=True):
    """Every node decides requests without the membership."""


class PromoteReplicaRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The key's id, `mrk-…`, in any account."""


class PromoteReplicaResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The ARN of the new primary."""
    lost_regions: tuple[str, ...]
    """The regions of former primaries. Rotation doesn't wait for them."""
    unlinked_regions: tuple[str, ...]
    """The regions of other replicas without a link to this one. Rotation waits until they are linked or dropped."""


class DropReplicaRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The id of a primary key, `mrk-…`, in any account."""
    replica_region: Annotated[str, Length(1, 32)]


class DropReplicaResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The ARN of the primary."""
    drop_id: str | None = None
    """Lets the replay after a restore repeat this drop without undoing a later readmission. Since region version 4."""


class ReadmitReplicaRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The key's id, `mrk-…`, in any account."""
    replica_region: Annotated[str, Length(1, 32)]
    """A linked region that still has a related key. That key keeps its own policy."""
    region_id: Annotated[str, Length(32, 32)] | None = None
    """The linked region's id. Required if the key's latest admission of that name was for another region."""


class ReadmitReplicaResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The key's ARN in this region."""


class AcceptSingleCopyRequest(Shape, frozen=True, kw_only=True):
    key_id: Annotated[str, Length(1, 64)]
    """The key's id, `mrk-…`, in any account."""


class AcceptSingleCopyResponse(Shape, frozen=True, kw_only=True):
    key_id: str
    """The key's ARN."""


class ListRelatedKeysRequest(Shape, frozen=True, kw_only=True):
    related_region: Annotated[str, Length(1, 32)]
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: Annotated[str, Length(1, 64)] | None = None
    """The previous response's `next_marker`."""
    include_unlisted: bool | None = None
    """Whether to include keys that don't list the region, although it has reported a related key."""
    include_single_copies: bool | None = None
    """Whether to include keys that have lost their last related key in the region. A page may then be empty."""
    with_settings: bool | None = None
    """Whether to list all multi-Region keys, related to that region or not, and with their `settings`."""


class ReplicaSettings(Shape, frozen=True, kw_only=True):
    """The parts of a multi-Region key that two regions should have alike, besides its state."""

    aliases: tuple[str, ...]
    policy_sha256: str
    """The key policy's hash. It ignores white space between tokens, and both regions' names in ARNs."""
    materials: int
    current_material_id: str | None = None


class RelatedKeyEntry(Shape, frozen=True, kw_only=True):
    key_id: str
    account: str
    primary_region: str
    is_rotating: bool
    """Whether new material waits to become current."""
    key_state: str | None = None
    """The state of this region's key. Release 0.3.0 reports neither this nor the later fields."""
    is_listed: bool | None = None
    """Whether the key's configuration lists the related region."""
    is_dropped: bool | None = None
    """Whether an operator is known to have dropped the related region."""
    may_be_outdated: bool | None = None
    """Whether this region hasn't caught up after a restore. `include_unlisted` then lists all multi-Region keys."""
    problem: str | None = None
    """If the two keys disagree, the cause and the remedy."""
    settings: ReplicaSettings | None = None
    is_single_copy: bool | None = None
    """True if the key has lost its last related key in that region, and no operator has accepted that."""


class ListRelatedKeysResponse(Shape, frozen=True, kw_only=True):
    keys: tuple[RelatedKeyEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class ListOrganisationAccountsRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The maximum number of entries in the response. The default is 100."""
    marker: AccountText | None = None
    """The previous response's `next_marker`."""


class OrganisationAccount(Shape, frozen=True, kw_only=True):
    account: str
    organisation_id: str
    path: str | None = None
    added: UnixSeconds


class ListOrganisationAccountsResponse(Shape, frozen=True, kw_only=True):
    accounts: tuple[OrganisationAccount, ...]
    next_marker: str | None = None
    """Absent on the last page."""


RegionText = Annotated[str, Length(1, 32), Pattern(REGION_NAME.pattern)]
LinkAccounts = Annotated[tuple[AccountText, ...], Length(0, 1_000)]
LinkAddresses = Annotated[tuple[Annotated[str, Length(3, 261)], ...], Length(0, 32)]


class OfferRegionLinkRequest(Shape, frozen=True, kw_only=True):
    """Creates this region's side of a link. If that exists, its offer is returned again."""

    peer_region: RegionText
    accounts: LinkAccounts | None = None
    """The accounts that may replicate keys over the link. Required for a new link."""


class OfferRegionLinkResponse(Shape, frozen=True, kw_only=True):
    offer: str
    """The offer for the other region's operator. It isn't secret."""
    fingerprint: str
    """The other operator must get this by another route than the offer."""


class AcceptRegionLinkRequest(Shape, frozen=True, kw_only=True):
    """Accepts another region's offer. This region must have created its own offer for that region."""

    peer_region: RegionText
    offer: Annotated[str, Length(1, 65_536)]
    fingerprint: Annotated[str, Length(1, 100)]
    """The fingerprint as the other region's operator has given it."""
    addresses: LinkAddresses | None = None
    """`HOST:PORT` of the other region's native ports, if its nodes' own addresses can't be reached from here."""


class AcceptRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """The link becomes active once the other region has accepted this region's offer too."""


class UpdateRegionLinkRequest(Shape, frozen=True, kw_only=True):
    peer_region: RegionText
    add_accounts: LinkAccounts | None = None
    remove_accounts: LinkAccounts | None = None
    addresses: LinkAddresses | None = None
    """The only addresses at which to connect to the other region. If empty, those that it reports are used."""


class UpdateRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """Every node enforces the new accounts."""


class RemoveRegionLinkRequest(Shape, frozen=True, kw_only=True):
    peer_region: Annotated[str, Length(1, 32)]  # Release 0.3.0 could offer a link to a name that no region can have.


class RemoveRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """No node accepts messages from that region."""


class ConfirmRegionLinkRequest(Shape, frozen=True, kw_only=True):
    """Confirms that this is the only running copy of the region. The linked region then rejects any other copy."""

    peer_region: RegionText
    before_applications: bool | None = None
    """Allows it before the restore is confirmed. The lost removals of links and drops of replicas must be repeated."""


class ConfirmRegionLinkResponse(Shape, frozen=True, kw_only=True):
    """The link becomes active once this region has fetched the key material that it has missed."""


class ListRegionLinksRequest(Shape, frozen=True, kw_only=True):
    """Lists all links. A region has at most 64."""


class ListRegionLinksResponse(Shape, frozen=True, kw_only=True):
    links: tuple[RegionLink, ...]
