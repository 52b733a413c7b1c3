"""The requests that an HSM node accepts from its peers and from the officer.

See docs/internals/formats.md, "HSM link".
"""

from enum import StrEnum
from typing import Annotated, ClassVar, Final, override

from msgspec import Meta, field

from keycluster.cluster.types import NodeId
from keycluster.cluster.wire.hsm import (
    ANSWERS,
    Content,
    Done,
    HsmMessage,
    HsmRequest,
    HsmRole,
    KeyName,
    Password,
    Spread,
    UserName,
)
from keycluster.cluster.wire.hsm_applications import APPLICATION_ANSWERS
from keycluster.cluster.wire.hsm_custody import CUSTODY_ANSWERS, BackupState
from keycluster.cluster.wire.hsm_device_keys import DEVICE_KEY_ANSWERS, DeviceKeyState
from keycluster.cluster.wire.hsm_facts import Fact
from keycluster.cluster.wire.hsm_rotation import ROTATION_ANSWERS, NextCa

FACTS_MAX: Final = 256
"""The maximum number of records in one message. A response with large records has fewer (`FACTS_BYTES_MAX`)."""
FACTS_BYTES_MAX: Final = 128 << 10
"""The size limit of a message's records, so that it meets the request's deadline on a link of 15 kB/s."""
CERTIFICATE_BYTES_MAX: Final = 4_096
MEMBER_RECORDS_MAX: Final = 64
MATERIALS_MAX: Final = 4_096
USERS_MAX: Final = 64

_OFFICER: Final = (HsmRole.OFFICER,)
_MEMBER: Final = (HsmRole.MEMBER,)


class Counted(StrEnum):
    """The kinds of object whose numbers an HSM node reports in its status.

    On the wire each kind is a string, so that later releases can add kinds.
    """

    KEY_STORE_KEYS = "key_store_keys"
    APPLICATION_KEYS = "application_keys"
    """The number of application keys, including the key pairs of KMIP clients."""
    CERTIFICATES = "certificates"
    PUBLIC_KEYS = "public_keys"
    """The number of public keys that are stored without a private key."""
    DATA_OBJECTS = "data_objects"
    KMIP_OBJECTS = "kmip_objects"
    SHARES = "shares"
    CRYPTO_USERS = "crypto_users"
    SERVICE_USERS = "service_users"
    CREDENTIALS = "credentials"
    """The recorded client certificates of crypto users and KMIP clients, including revoked ones."""


# Requests from the officer


class ReadStatus(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


CATCHING_UP: Final = "catching up with the other members: wait for it"
"""The `trouble` of a member that has reached a peer since its start, but doesn't serve yet."""


class MemberStatus(HsmMessage, frozen=True, gc=False):
    """One entry in an HSM node's status report: a member of the cluster, and whether the reporting node reaches it."""

    node: NodeId
    az: str
    address: str
    identity_key: bytes
    version: int
    """The version of the member's signed record."""
    is_removed: bool
    is_reached: bool
    """Whether the responding member has a connection to this one. True for the responding member itself."""
    unsynced_s: float = 0.0
    """The time since the responding member last fetched this one's records, or since it started."""


class ClientKind(StrEnum):
    CRYPTO_USER = "crypto_user"
    KMIP_CLIENT = "kmip_client"
    REGION = "region"


class UserStatus(HsmMessage, frozen=True, gc=False):
    name: str
    is_locked: bool
    client: str
    """The certificate name of the client that is logged in here as this user. Empty if there is none."""
    expires_s: int | None = None
    """The effective expiry of that client's certificate, in seconds since 1970."""


class HsmStatus(HsmMessage, frozen=True, gc=False):
    """An HSM node's report on its health and on the cluster's members, in response to `ReadStatus`."""

    cluster_id: str
    node: NodeId
    az: str
    trouble: str
    """The reason why the member doesn't serve, in one line. Empty if it serves."""
    token_kind: str
    token_label: str
    token_model: str
    token_serial: str
    token_trouble: str
    keys: int
    scarce: int
    """The number of keys that have used more than half of their AES-GCM encryption limit."""
    members: tuple[MemberStatus, ...]
    users: tuple[UserStatus, ...]
    log_entries: int
    log_head: bytes
    """The latest hash of the log's hash chain."""
    link_version: int
    unbudgeted: int = 0
    """The number of keys for which this member hasn't yet received a share of the encryption budget."""
    counts: dict[str, int] = field(default_factory=dict)
    """The number of objects of each kind (`Counted`)."""
    coordinators: tuple[NodeId, ...] = ()
    """The members that have begun a rotation that may still take effect."""
    store_verified: int = 0
    """The time of the last verification that its store passed, in nanoseconds since 1970."""
    store_warning: str = ""
    is_suspended: bool = False
    """Whether the member is removed, but still has its keys."""
    time: int = 0
    """The member's clock, in nanoseconds since 1970."""
    client_expiries_s: dict[str, int] = field(default_factory=dict)
    """The earliest effective expiry of an unrevoked certificate, by `ClientKind`."""
    backups: BackupState | None = None
    device_keys: DeviceKeyState = field(default_factory=DeviceKeyState)
    key_files_on_data_disk: tuple[str, ...] = ()
    """The files with which the thief of the member's data disk could unseal it. Empty before link version 6."""
    log_warning: str = ""
    """Says that a shortage of disk space has cost entries of the log."""


class SetPassword(HsmRequest, frozen=True, gc=False):
    """Creates an HSM user, or sets an existing user's password.

    Setting the password also unlocks the user and closes its sessions. The response (`Spread`) lists the members that
    haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    user: UserName
    password: Password

    @override
    def __repr__(self) -> str:
        return f"SetPassword({self.user!r})"


class DeleteUser(HsmRequest, frozen=True, gc=False):
    """Deletes an HSM user. The response (`Spread`) lists the members that haven't acknowledged the update."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    user: UserName


class RecordCertificate(HsmRequest, frozen=True, gc=False):
    """Adds a KMIP client certificate, issued by the officer, to the HSM cluster's replicated records.

    The response (`Spread`) lists the members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    certificate: Annotated[bytes, Meta(max_length=CERTIFICATE_BYTES_MAX)]
    """The certificate, in DER."""


class RevokeCertificate(HsmRequest, frozen=True, gc=False):
    """Permanently revokes the KMIP client certificate with this serial number.

    The response (`Spread`) lists the members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    serial: Annotated[str, Meta(pattern=r"\A[1-9a-f][0-9a-f]{0,39}\Z")]


class ChangeMember(HsmRequest, frozen=True, gc=False):
    """Adds, updates or removes a member of the HSM cluster, with a membership record signed by the cluster's CA.

    A member that learns of its own removal destroys its keys before it responds. The exception is a removal that is
    marked as a suspension, after which the member stops serving but keeps its keys. The response (`Spread`) lists the
    members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    fact: Fact


class WrapMaskingKey(HsmRequest, frozen=True, gc=False):
    """Exports the cluster's masking key for the joining member `node`.

    The response is a `Content` with that key, encrypted to the temporary public key in `node`'s membership record.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    node: NodeId


class ReadAccessRecords(HsmRequest, frozen=True, gc=False):
    """Reads a page of a member's records of users, credentials, key sharing, revocations and deletions.

    During a network partition, the officer forwards these records to the members on the other side with
    `RelayAccessRecords`. The response is a `Facts`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    after: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0


class RelayAccessRecords(HsmRequest, frozen=True, gc=False):
    """Delivers access-control records from one HSM node to another, across a network partition between the two.

    The officer reads the records from the first node, and sends this request to the second. The records cover users,
    credentials, key sharing, revocations and deletions. Each record must be signed by a current member, which has
    already checked any M-of-N approval. So this request needs no approval, and gives the officer no new power. The
    response is a `Taken`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    facts: Annotated[tuple[Fact, ...], Meta(max_length=FACTS_MAX)]


class DescribeKeys(HsmRequest, frozen=True, gc=False):
    """Lists keys with their metadata, one page at a time. The response is a `KeysDescribed`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    after: bytes = b""
    limit: Annotated[int, Meta(ge=1, le=FACTS_MAX)] = FACTS_MAX


class KeyDescribed(HsmMessage, frozen=True, gc=False):
    key: bytes
    made_at: int
    request_id: bytes
    encryptions: int
    """An upper bound on the responding member's encryptions with this key, which are counted in batches. 0 means none.
    """
    is_in_two_azs: bool


class KeysDescribed(HsmMessage, frozen=True, gc=False):
    keys: tuple[KeyDescribed, ...]
    """The keys in order. Fewer than requested means that there are no more."""


class ReadLog(HsmRequest, frozen=True, gc=False):
    """Reads the next part of the HSM node's audit log files. The response is a `LogPart`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    file: str = ""
    """The file to read. If empty, the oldest file that still exists."""
    offset: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0


class LogPart(HsmMessage, frozen=True, gc=False):
    file: str
    content: bytes
    """The bytes that were read. Empty at the end of the log."""
    next_file: str
    next_offset: int

    @override
    def __repr__(self) -> str:
        return f"LogPart({self.file}, {len(self.content)} bytes)"


# Requests from other members


class Introduce(HsmRequest, frozen=True, gc=False):
    """Sends the calling HSM node's membership record to a cluster member that may not know the caller yet.

    The record is signed by the officer. That signature authorises the request, so the caller needs no other permission.
    The response is empty (`Done`).
    """

    roles: ClassVar[tuple[HsmRole, ...]] = ()

    record: Fact


class ReadFacts(HsmRequest, frozen=True, gc=False):
    """Reads an HSM node's replicated, signed records, in the order in which the node received them.

    Wrapped keys are left out if the caller is the officer and not another node.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.MEMBER, HsmRole.OFFICER)

    after: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    """The position of the last record that the caller has already read."""
    without_objects: bool = False
    """Leaves out KMIP objects, which may be many."""
    link_version: int = 1
    """The caller's link version."""
    ca_id: bytes = b""
    """Identifies the CA that the calling member obeys. Empty before the first rotation."""


class Facts(HsmMessage, frozen=True, gc=False):
    members: tuple[Fact, ...]
    """All membership records, which are needed to verify `facts`. A caller that was removed gets only these."""
    facts: tuple[Fact, ...]
    last: int
    """The position of the last record in `facts`. It equals the request's `after` if there are no more."""
    ca_id: bytes = b""
    rotations: tuple[Fact, ...] = ()
    """The records of the CA rotations that the calling member lacks."""
    is_trusted: bool = False
    """Whether the calling member may keep the updates that it has accepted under a retired CA."""


class TakeFacts(HsmRequest, frozen=True, gc=False):
    """Pushes new signed records to another HSM node, which acknowledges them with a `Taken` response."""

    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    facts: Annotated[tuple[Fact, ...], Meta(max_length=FACTS_MAX)]
    ca_id: bytes = b""
    """Identifies the CA that the calling member obeys. Empty before the first rotation."""


class Taken(HsmMessage, frozen=True, gc=False):
    refused: tuple[str, ...] = ()
    """The reason for each record that this member didn't store. All others are on its disk, or are outdated."""
    link_version: int = 1


class ConfirmCopies(HsmRequest, frozen=True, gc=False):
    """Asks an HSM node to confirm that it has copies of the sender's replicated records.

    A node that was removed from the cluster sends this request before erasing its own keys. The request lists the
    records without their content. The response is `Done` if the receiver has each record in the same or a later
    version, and otherwise the error `TOO_FEW_COPIES`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    facts: Annotated[tuple[Fact, ...], Meta(max_length=FACTS_MAX)]


class ShareEncryptions(HsmRequest, frozen=True, gc=False):
    """Asks an HSM node to give the caller half of its remaining encryption budget for each of the listed keys.

    AES-GCM limits the number of encryptions per key, and the members divide that budget among themselves.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    materials: Annotated[tuple[KeyName, ...], Meta(max_length=MATERIALS_MAX)]
    """The names under which the keys are stored in tokens."""


class EncryptionsShared(HsmMessage, frozen=True, gc=False):
    counts: tuple[int, ...]
    """The number of encryptions given for each key, in request order. The responding member never uses them."""


class WhoIsLoggedIn(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    user: UserName


class LoggedIn(HsmMessage, frozen=True, gc=False):
    public_key: bytes
    """The public key of the client that is logged in here as this user. Empty if there is none."""


# Requests from a region or an application


class ReadMembers(HsmRequest, frozen=True, gc=False):
    """Lets a client discover the cluster's members, by reading their officer-signed membership records.

    The response covers all current members. It also covers any removed member that the client lists in `known`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.USER, HsmRole.APPLICATION, HsmRole.CRYPTO_USER)

    known: Annotated[tuple[NodeId, ...], Meta(max_length=MEMBER_RECORDS_MAX // 2)]
    anchor_id: bytes = b""
    """The SHA-256 digest of a region's trust anchor."""


class Members(HsmMessage, frozen=True, gc=False):
    records: Annotated[tuple[Fact, ...], Meta(max_length=MEMBER_RECORDS_MAX)]
    next_ca: NextCa | None = None
    """The CA that replaced the one which the calling region trusts, if a rotation has retired that."""


class ReadHealth(HsmRequest, frozen=True, gc=False):
    """Reads the part of a member's status that its monitoring port also shows.

    Another member may send it from link version 6 on.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.USER, HsmRole.MEMBER)


class Health(HsmMessage, frozen=True, gc=False):
    trouble: Annotated[str, Meta(max_length=512)]
    """The reason why the member doesn't serve. Empty if it serves."""
    unreached: Annotated[tuple[Annotated[str, Meta(max_length=64)], ...], Meta(max_length=MEMBER_RECORDS_MAX)]
    """The current members that it has no connection to."""
    counts: Annotated[
        dict[Annotated[str, Meta(max_length=64)], Annotated[int, Meta(ge=0, le=2**31 - 1)]], Meta(max_length=64)
    ]
    keys_without_backup: Annotated[int, Meta(ge=0, le=2**31 - 1)] | None = None
    """The number of the member's keys that no backup is known to have."""
    has_automatic_backups: bool = False
    """Whether automatic backups are turned on, and work."""
    time: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    """The member's clock, in nanoseconds since 1970."""


ALL_ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    **ANSWERS,
    **APPLICATION_ANSWERS,
    **CUSTODY_ANSWERS,
    **ROTATION_ANSWERS,
    **DEVICE_KEY_ANSWERS,
    ReadStatus: HsmStatus,
    SetPassword: Spread,
    DeleteUser: Spread,
    RecordCertificate: Spread,
    RevokeCertificate: Spread,
    ChangeMember: Spread,
    WrapMaskingKey: Content,
    ReadAccessRecords: Facts,
    RelayAccessRecords: Taken,
    DescribeKeys: KeysDescribed,
    ReadLog: LogPart,
    Introduce: Done,
    ReadFacts: Facts,
    TakeFacts: Taken,
    ConfirmCopies: Done,
    ShareEncryptions: EncryptionsShared,
    WhoIsLoggedIn: LoggedIn,
    ReadMembers: Members,
    ReadHealth: Health,
}
"""Maps every operation of the link to its response type."""
