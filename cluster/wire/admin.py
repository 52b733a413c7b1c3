"""Requests and responses of the operations on the region itself.

They exist only at the native API and need an operator's access key. None of them is AWS's. Members are named and
encoded like those in operations.py.
"""

from typing import Annotated

from keycluster.cluster.wire.constraints import Length, OneOf, Pattern, Range
from keycluster.cluster.wire.shape import Shape, UnixSeconds

NodeIdText = Annotated[str, Length(1, 64), Pattern(r"^[a-zA-Z0-9_.-]+$")]
AzText = Annotated[str, Length(1, 64), Pattern(r"^[a-zA-Z0-9_.-]+$")]
RoleText = Annotated[str, OneOf("voter", "learner")]
AccountText = Annotated[str, Pattern(r"^[0-9]{12}$")]
QuotaNumber = Annotated[int, Range(0, 2**53 - 1)]
IssuerText = Annotated[str, Length(9, 255), Pattern(r"^https://[!-~]+$")]
AccessKeyIdText = Annotated[str, Length(16, 128), Pattern(r"^[A-Za-z0-9_]+$")]


class NodeStatusRequest(Shape, frozen=True, kw_only=True):
    """Asks a node for its own view of the region. A node without a lease answers too."""


class MemberStatus(Shape, frozen=True, kw_only=True):
    """One member, according to the applied state of the node that answers."""

    node_id: str
    az: str
    role: str | None = None
    """Its role in Raft's applied membership, voter or learner. Absent while it isn't in it."""
    state: str
    native_address: str
    aws_address: str
    version: int | None = None
    """The newest version that its release knows. Absent if the node that answers isn't connected to it."""


class RequestServerStatus(Shape, frozen=True, kw_only=True):
    """One of the processes that answer a node's callers."""

    number: int
    """From 1, which is in the member's process."""
    pid: int | None = None
    state: str
    """`ready`; `late` while it hasn't followed a change in time, and so may not serve; `starting`; `down`."""
    connections: int
    """At both APIs, as of a second ago at most."""
    restarts: int


class BackupStatus(Shape, frozen=True, kw_only=True):
    """The region's recovery key and its newest verified backup."""

    recovery_key: str | None = None
    """The key's id. Absent if the region has none."""
    recovery_key_created: UnixSeconds | None = None
    records_backups: bool
    """False while the region's version is below 3: `last_backup` is unknown then."""
    last_backup: UnixSeconds | None = None
    """The time of the state in the newest verified backup for this recovery key. Absent if there is none."""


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
    """Whether the node may serve, by a clock read when it handled the request (rules L3 and L4)."""
    cluster_time: UnixSeconds | None = None
    members: tuple[MemberStatus, ...]
    lease_holders: tuple[str, ...] = ()
    """From the leader only: the other members that may hold a lease. A change waits until they have applied it."""
    warnings: tuple[str, ...] = ()
    """Problems that an operator can fix, such as memory that may be swapped or a clock that is off."""
    version: int | None = None
    """The region's version, by the node's applied state. It rises once the releases of all nodes know the next one."""
    audit_bytes: int | None = None
    """Audit records on the node's disk that aren't delivered yet."""
    audit_oldest: UnixSeconds | None = None
    """When the oldest of them was made. Absent if there are none."""
    audit_signed: UnixSeconds | None = None
    """The end of the newest digest of any account's audit trail. Absent until there is one."""
    request_servers: tuple[RequestServerStatus, ...] = ()
    answered_by: int | None = None
    """The number of the request server that has this connection."""
    audit_drained: tuple[str, ...] = ()
    """Nodes that have stopped or left, and delivered all of their audit records first."""
    region_id: str | None = None
    """Tells regions with the same name apart, and survives a restore. Absent while the region's version is below 3."""
    backups: BackupStatus | None = None
    """Absent from nodes of releases before 0.3.0."""


class IssueJoinTokenRequest(Shape, frozen=True, kw_only=True):
    az: AzText
    role: RoleText


class IssueJoinTokenResponse(Shape, frozen=True, kw_only=True):
    token: str
    """Shown only once. It allows its holder to add one node within an hour."""
    expires: UnixSeconds

    def __repr__(self) -> str:
        return f"IssueJoinTokenResponse(expires={self.expires})"


class RevokeJoinTokenRequest(Shape, frozen=True, kw_only=True):
    token_id: Annotated[str, Pattern(r"^[0-9a-f]{32}$")]
    """The first 16 bytes of the token's Base64url part, in hexadecimal. They are no secret."""


class RevokeJoinTokenResponse(Shape, frozen=True, kw_only=True):
    """No node can join with the token."""


class RemoveNodeRequest(Shape, frozen=True, kw_only=True):
    node_id: NodeIdText
    stolen: bool | None = None
    """Whether somebody else may have its disk and seal. Then both authorities get new keys, too."""


class RemoveNodeResponse(Shape, frozen=True, kw_only=True):
    """The removal is recorded and continues by itself. NodeStatus shows when the node is out."""


class TransferLeadershipRequest(Shape, frozen=True, kw_only=True):
    node_id: NodeIdText | None = None
    """The voter to hand over to. If absent, the leader chooses the one with the longest log."""


class TransferLeadershipResponse(Shape, frozen=True, kw_only=True):
    """The hand-over has begun. NodeStatus shows the current leader."""


class DeliverAuditRecordsRequest(Shape, frozen=True, kw_only=True):
    """Asks a node to deliver its audit spool now. It responds within five seconds, and goes on if it isn't done."""


class DeliverAuditRecordsResponse(Shape, frozen=True, kw_only=True):
    is_delivered: bool
    """Whether all records from before the request are in the object store."""
    records: int
    """The number of records that are still in the spool, newer ones included."""
    trouble: str | None = None
    """Why delivery fails. Absent if it works, or is only slow."""
    directory: str | None = None
    """The directory that the node delivers to. Absent if it delivers to a bucket."""


class CreateAccessKeyRequest(Shape, frozen=True, kw_only=True):
    account: AccountText
    operator: bool | None = None
    """Whether the key may be used for the operations of this module."""


class CreateAccessKeyResponse(Shape, frozen=True, kw_only=True):
    access_key_id: str
    secret_access_key: str
    """Shown only once."""
    account: str

    def __repr__(self) -> str:
        return f"CreateAccessKeyResponse(access_key_id={self.access_key_id!r}, account={self.account!r})"


class CreateScopedAccessKeyRequest(Shape, frozen=True, kw_only=True):
    """Not a field of CreateAccessKey: a node of an older release would ignore it, and create an unlimited key."""

    account: AccountText
    """The account whose audit trail records the key's calls. The key has no permissions in it."""
    scope: Annotated[str, OneOf("read", "backup")]


class CreateScopedAccessKeyResponse(CreateAccessKeyResponse, frozen=True, kw_only=True):
    scope: str


class DeactivateAccessKeyRequest(Shape, frozen=True, kw_only=True):
    access_key_id: AccessKeyIdText


class DeactivateAccessKeyResponse(Shape, frozen=True, kw_only=True):
    """From now on no node of the region accepts the key."""


class ListAccessKeysRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The most entries in the answer. 100 if absent."""
    marker: AccessKeyIdText | None = None
    """The previous answer's `next_marker`."""


class AccessKeyEntry(Shape, frozen=True, kw_only=True):
    access_key_id: str
    account: str
    principal: str | None = None
    """The ARN of whoever it acts for: a user, or the account's root. Nodes of release 0.1.0 don't tell it."""
    operator: bool
    active: bool
    """False once it was withdrawn: no node accepts it."""
    created: UnixSeconds
    scope: str | None = None
    """`read`, `backup` or `all` for an operator's key. Absent from nodes of releases before 0.3.0."""


class ListAccessKeysResponse(Shape, frozen=True, kw_only=True):
    access_keys: tuple[AccessKeyEntry, ...]
    next_marker: str | None = None
    """Absent on the last page."""


class DescribeAccountRequest(Shape, frozen=True, kw_only=True):
    account: AccountText


class AccountQuota(Shape, frozen=True, kw_only=True):
    """What an account's keys take, and what they may take."""

    account: str
    keys: int
    bytes_used: int
    """Of the keys' rows in the region's state, in whole blocks."""
    keys_max: int
    aliases_max: int
    """Of each key."""
    bytes_max: int


class DescribeAccountResponse(AccountQuota, frozen=True, kw_only=True):
    """Keys of a region that was upgraded are counted step by step: until then these are too few."""


class SetAccountQuotaRequest(Shape, frozen=True, kw_only=True):
    """What is absent stays as it is."""

    account: AccountText
    keys_max: QuotaNumber | None = None
    aliases_max: QuotaNumber | None = None
    bytes_max: QuotaNumber | None = None


class SetAccountQuotaResponse(AccountQuota, frozen=True, kw_only=True):
    """The quota from now on. An account that has more keeps it, and gets nothing more."""


class ConfirmTimeRequest(Shape, frozen=True, kw_only=True):
    """Confirms that the clocks are right, so that destruction held because time had leapt goes on (security.md, 6)."""


class ConfirmTimeResponse(Shape, frozen=True, kw_only=True):
    """The hold is lifted."""


class CreateBackupRequest(Shape, frozen=True, kw_only=True):
    """Asks for a copy of the whole state, as of now. The node erases the copy a minute after it was last read."""

    with_region_id: bool | None = None
    """Whether the backup's head shall have the region's id. Release 0.2.0 can't read such a head."""


class CreateBackupResponse(Shape, frozen=True, kw_only=True):
    backup_id: str
    node_id: str
    """The node that has the copy."""
    head: bytes
    """The beginning of the backup's file. The parts follow."""
    parts: int


class ReadBackupRequest(Shape, frozen=True, kw_only=True):
    backup_id: Annotated[str, Pattern(r"^[0-9a-f]{32}$")]
    number: Annotated[int, Range(0, 2**32 - 1)]
    """From 0 on."""


class ReadBackupResponse(Shape, frozen=True, kw_only=True):
    part: bytes


class RecordBackupRequest(Shape, frozen=True, kw_only=True):
    """The fields are from the backup's head."""

    taken: Annotated[int, Range(0, 2**62)]
    """Nanoseconds since 1970."""
    recovery_key: Annotated[str, Pattern(r"^[0-9a-f]{16}$")]


class RecordBackupResponse(Shape, frozen=True, kw_only=True):
    """NodeStatus shows this backup, unless a newer one was recorded."""


class SetRecoveryKeyRequest(Shape, frozen=True, kw_only=True):
    public_key: Annotated[bytes, Length(1216, 1216)]
    authentication_key: Annotated[bytes, Length(32, 32)]
    """By it, whoever has the shares knows the region's own backups."""
    replace: bool | None = None
    """Whether the region may have a recovery key already. Its shares go on opening the backups made until now."""


class SetRecoveryKeyResponse(Shape, frozen=True, kw_only=True):
    """Backups are encrypted to this key from now on."""


class DescribeRestoreRequest(Shape, frozen=True, kw_only=True):
    """Asks whether the region waits for the confirmation of a restore."""


class DescribeRestoreResponse(Shape, frozen=True, kw_only=True):
    region: str
    restore_time: UnixSeconds | None = None
    """Absent unless the region was restored and that isn't confirmed."""
    backup_time: UnixSeconds | None = None
    """The time of the backup's last write. Also absent if the backup was in version 2."""
    public_key: bytes | None = None
    """The key that signs the audit trail's digests (PKCS #1, DER). Absent until there is one."""


class ReplayRevocationRequest(Shape, frozen=True, kw_only=True):
    """`Revocation` in cluster/schema/replay_commands.py lists the kinds, and the fields that each one uses."""

    kind: Annotated[str, Length(1, 64)]
    account: AccountText | None = None
    target: Annotated[str, Length(1, 256)] | None = None
    name: Annotated[str, Length(1, 4_096)] | None = None
    value: Annotated[str, Length(0, 32_768)] | None = None
    time: Annotated[int, Range(0, 2**32 - 1)] | None = None
    """Unix seconds."""
    event_id: Annotated[str, Length(1, 64)] | None = None
    """The audit record that is replayed. It only goes into this call's record."""
    dry_run: bool | None = None


class ReplayRevocationResponse(Shape, frozen=True, kw_only=True):
    changed: bool
    """Whether the region changed, or would in a dry run. False if it has nothing that this would revoke."""
    resource: str | None = None
    """The ARN of the key, alias, user, role or root that changed."""


class ConfirmRestoreRequest(Shape, frozen=True, kw_only=True):
    """Says that everything is withdrawn, disabled or cancelled again that was so since the backup."""


class ConfirmRestoreResponse(Shape, frozen=True, kw_only=True):
    """Access keys from before the restore work again. Keys are deleted again after 24 hours."""


class RotateDomainKeyRequest(Shape, frozen=True, kw_only=True):
    """Asks for a new generation before its time."""


class RotateDomainKeyResponse(Shape, frozen=True, kw_only=True):
    """The region goes on with it by itself. DescribeRotation shows how far it is."""


class RenewAuthoritiesRequest(Shape, frozen=True, kw_only=True):
    new_keys: bool | None = None
    """Whether their keys are replaced too."""


class RenewAuthoritiesResponse(Shape, frozen=True, kw_only=True):
    """The region goes on with it by itself. DescribeRotation shows how far it is."""


class DescribeRotationRequest(Shape, frozen=True, kw_only=True):
    """Asks about the region's own keys."""


class DomainKey(Shape, frozen=True, kw_only=True):
    generation: int
    created: UnixSeconds
    state: str
    """`active` or `retiring`."""


class Authority(Shape, frozen=True, kw_only=True):
    name: str
    """`peer` or `client`."""
    fingerprint: str
    """SHA-256 of its certificate, hexadecimal."""
    expires: UnixSeconds
    nodes_behind: tuple[str, ...]
    """Members that still have a certificate of a key that was replaced."""


class DescribeRotationResponse(Shape, frozen=True, kw_only=True):
    domain_keys: tuple[DomainKey, ...]
    """Ascending. The last is the active one."""
    domain_key_due: bool
    waits_for: tuple[str, ...]
    """Voters that have to run once before there can be a new domain key."""
    resealed_percent: int
    """About how many of the secrets are under the active domain key. 100 only once all are."""
    authorities: tuple[Authority, ...]
    authorities_due: bool


class ListAuditHeadsRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The most entries in the answer. 100 if absent."""
    marker: AccountText | None = None
    """The previous answer's `next_marker`."""


class AuditHead(Shape, frozen=True, kw_only=True):
    """The newest signed digest of one account's audit trail."""

    account: str
    bucket: str
    name: str
    """In the bucket."""
    ended: UnixSeconds
    """It names files that were delivered until then."""
    sha256: bytes
    """Of the uncompressed digest."""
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
    """As its tokens name it."""
    audiences: Annotated[tuple[Annotated[str, Length(1, 255)], ...], Length(1, 100)]
    """A token must be meant for one of them."""
    keys: Annotated[bytes, Length(1, 131_072)]
    """Its public keys: the content of a file with a JSON Web Key Set, or with keys in PEM."""


class Issuer(Shape, frozen=True, kw_only=True):
    url: str
    audiences: tuple[str, ...]
    key_ids: tuple[str, ...]
    """Empty for a key without one."""
    registered: UnixSeconds


class RegisterIssuerResponse(Issuer, frozen=True, kw_only=True):
    """The issuer from now on."""


class DeregisterIssuerRequest(Shape, frozen=True, kw_only=True):
    url: IssuerText


class DeregisterIssuerResponse(Shape, frozen=True, kw_only=True):
    """From now on none of its tokens takes a role."""


class ListIssuersRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The most entries in the answer. 100 if absent."""
    marker: IssuerText | None = None
    """The previous answer's `next_marker`."""


class ListIssuersResponse(Shape, frozen=True, kw_only=True):
    issuers: tuple[Issuer, ...]
    next_marker: str | None = None
    """Absent on the last page."""


ServiceNameText = Annotated[str, Length(2, 32), Pattern(r"^[a-z][a-z0-9]+$")]


class RegisterServiceRequest(Shape, frozen=True, kw_only=True):
    """Registers a service, which accounts may then let in."""

    name: ServiceNameText
    account: AccountText | None = None
    """The service's own. A new one if absent."""


class Service(Shape, frozen=True, kw_only=True):
    name: str
    principal: str
    """As policies and CreateServiceLinkedRole name it."""
    account: str
    registered: UnixSeconds


class RegisterServiceResponse(Service, frozen=True, kw_only=True):
    """The service from now on."""


class ListServicesRequest(Shape, frozen=True, kw_only=True):
    limit: Annotated[int, Range(1, 1000)] | None = None
    """The most entries in the answer. 100 if absent."""
    marker: ServiceNameText | None = None
    """The previous answer's `next_marker`."""


class ListServicesResponse(Shape, frozen=True, kw_only=True):
    services: tuple[Service, ...]
    next_marker: str | None = None
    """Absent on the last page."""
