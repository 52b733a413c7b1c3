"""The request and response of NodeStatus: a node's view of itself and of its region."""

from typing import Final

from keycluster.cluster.wire.admin.links import RegionLink
from keycluster.cluster.wire.custody import CustodyStatus
from keycluster.cluster.wire.shape import Shape, UnixSeconds


class NodeStatusRequest(Shape, frozen=True, kw_only=True):
    """Requests a node's own view of the region. Even a node without a lease responds."""

    self_test: bool | None = None
    """Whether the node should test its seals, configuration file and audit store now. The results are in its status
    once `condition.is_testing` is false."""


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
    """Whether new keys wait for the archive. Only a leader of release 0.6.0 or earlier can turn that off."""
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
    """The keys that a restore would lose, or lose material of. Absent while the node counts."""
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
    records_backups: bool | None = None
    """Always true. Only clients of release 0.8.0 require the field."""
    last_backup: UnixSeconds | None = None
    """The time of the state in the newest verified backup for this recovery key. Absent if there is none."""
    archive: ArchiveStatus | None = None
    """Absent if the region has no archive."""
    exposure: BackupExposure | None = None
    key_stores: tuple[KeyStoreProtection, ...] | None = None
    """The custom key stores that have keys, whose material only HSM backups have."""

    @property
    def is_archived(self) -> bool:
        """Whether the region can be restored from its archive, and so needs no other backups."""
        return self.archive is not None and self.archive.archived_index is not None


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
    kind: str | None = None
    """Distinguishes warnings about one subject that need different remedies."""


class PeerDial(Shape, frozen=True, kw_only=True):
    """The result of opening a new connection to another member's peer port."""

    node_id: str
    failure: str | None = None


class NodeInspection(Shape, frozen=True, kw_only=True):
    """The result of a node's last inspection of its own files, which it repeats every 30 seconds."""

    config_error: str | None = None
    """The reason why the node wouldn't start, or wouldn't work, after a reboot."""
    start_unchecked: tuple[str, ...] = ()
    """The start-up checks that couldn't be made, each with the reason."""
    start_advice: tuple[str, ...] = ()
    installed_release: str | None = None
    """The release that the node would run after a restart."""
    key_files_on_data_disk: tuple[str, ...] = ()
    """The seals' key files that are on the same disk as the data directory."""
    trail_on_machine: bool
    """Whether the node delivers audit files to a directory that is on no network file system."""
    archive_on_machine: bool
    clear_shares: tuple[str, ...] | None = None
    """The directories in which `setup` has left unencrypted recovery shares."""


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
    """The time of the last verification that the node's log and state passed."""
    release: str | None = None
    """The release that the node runs."""
    commit: str | None = None
    """The Git commit of the node's code, followed by `-dirty` if it had uncommitted changes. Absent if unknown."""
    awaits_confirmation: bool = False
    """Whether the region was restored or rolled back, and is not ready for applications until ConfirmRestore."""
    peer_dials: tuple[PeerDial, ...] | None = None
    """From the last requested self-test, which also tried the installed program. Absent before the first one."""
    log_sync_seconds: float | None = None
    """The median duration of the latest writes to the Raft log, or 0 if none is recent."""


BUSIEST_SECONDS: Final = 300


class CallRate(Shape, frozen=True, kw_only=True):
    """The permitted uses of keys, by one owner of keys or one caller. Throttled ones are included."""

    name: str
    """An account's id, or a caller's ARN without the name of its session."""
    calls_per_second: float
    """The rate of the last 5 to 10 seconds."""
    calls: int
    """This and `throttled` count the calls of the last 5 minutes."""
    throttled: int
    """Counted only for owners."""
    account_name: str | None = None
    limit: int | None = None


class BusiestAccounts(Shape, frozen=True, kw_only=True):
    """The busiest in the whole region, in order of their present rates."""

    owners: tuple[CallRate, ...]
    callers: tuple[CallRate, ...]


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
    audit_seconds_left: float | None = None
    """The time until undelivered audit records make the node refuse calls. Absent unless they are piling up."""
    audit_signed: UnixSeconds | None = None
    """The end time of the newest digest of any account's audit trail. Absent until there is one."""
    request_servers: tuple[RequestServerStatus, ...] = ()
    answered_by: int | None = None
    """The number of the node's process (request server) that handles this connection."""
    audit_drained: tuple[str, ...] = ()
    """The nodes that delivered all their audit records before they stopped or left."""
    region_id: str | None = None
    """An id that distinguishes regions with the same name, and survives a restore."""
    backups: BackupStatus | None = None
    condition: NodeCondition | None = None
    links: tuple[RegionLink, ...] = ()
    seals: tuple[SealStatus, ...] = ()
    listeners: NodeListeners | None = None
    custody: CustodyStatus | None = None
    busiest: BusiestAccounts | None = None
