"""What the officer and other members ask an HSM node (docs/formats.md, "HSM link")."""

from typing import Annotated, ClassVar, Final

from msgspec import Meta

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
from keycluster.cluster.wire.hsm_facts import Fact

FACTS_MAX: Final = 256
"""In one message. With the longest ones an answer has fewer (`FACTS_BYTES_MAX`)."""
FACTS_BYTES_MAX: Final = 128 << 10
"""Small enough to arrive before the request's deadline on a link of 15 kB/s."""
CERTIFICATE_BYTES_MAX: Final = 4_096
MEMBER_RECORDS_MAX: Final = 64
MATERIALS_MAX: Final = 4_096
USERS_MAX: Final = 64

_OFFICER: Final = (HsmRole.OFFICER,)
_MEMBER: Final = (HsmRole.MEMBER,)


# The officer's.


class ReadStatus(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


class MemberStatus(HsmMessage, frozen=True, gc=False):
    """A member, as another one sees it."""

    node: NodeId
    az: str
    address: str
    identity_key: bytes
    version: int
    """Of its fact."""
    is_removed: bool
    is_reached: bool
    """Whether the member that was asked has a connection to it. True for itself."""


class UserStatus(HsmMessage, frozen=True, gc=False):
    name: str
    is_locked: bool
    client: str
    """The certificate's name by which somebody is logged in as this user here. Empty if nobody is."""


class HsmStatus(HsmMessage, frozen=True, gc=False):
    """The answer to `ReadStatus`."""

    cluster_id: str
    node: NodeId
    az: str
    trouble: str
    """Why it doesn't serve, in one line. Empty if it does."""
    token_kind: str
    token_label: str
    token_model: str
    token_serial: str
    token_trouble: str
    keys: int
    scarce: int
    """Keys that have encrypted more than half of what AES-GCM allows them."""
    members: tuple[MemberStatus, ...]
    users: tuple[UserStatus, ...]
    log_entries: int
    log_head: bytes
    """The hash that the log's chain has come to."""
    link_version: int
    unbudgeted: int = 0
    """Keys for which no other member has shared its encryptions with this one yet."""


class SetPassword(HsmRequest, frozen=True, gc=False):
    """Makes a user, or gives one another password. That unlocks it and ends its sessions. The answer is a `Spread`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    user: UserName
    password: Password

    def __repr__(self) -> str:
        return f"SetPassword({self.user!r})"


class DeleteUser(HsmRequest, frozen=True, gc=False):
    """The answer is a `Spread`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    user: UserName


class RecordCertificate(HsmRequest, frozen=True, gc=False):
    """Records a KMIP client certificate that the officer has issued. The response is a `Spread`. Link version 2."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    certificate: Annotated[bytes, Meta(max_length=CERTIFICATE_BYTES_MAX)]
    """DER."""


class RevokeCertificate(HsmRequest, frozen=True, gc=False):
    """Revokes one KMIP client certificate permanently. The response is a `Spread`. Link version 2."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    serial: Annotated[str, Meta(pattern=r"\A[1-9a-f][0-9a-f]{0,39}\Z")]


class ChangeMember(HsmRequest, frozen=True, gc=False):
    """Admits, changes or removes a member, by a fact that the tenant's CA has signed. The answer is a `Spread`.

    A member that learns of its own removal destroys its keys before it answers.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    fact: Fact


class WrapMaskingKey(HsmRequest, frozen=True, gc=False):
    """Wraps the masking key for a new member, to the transport key in its fact. The answer is a `Content`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    node: NodeId


class DescribeKeys(HsmRequest, frozen=True, gc=False):
    """The answer is a `KeysDescribed`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    after: bytes = b""
    limit: Annotated[int, Meta(ge=1, le=FACTS_MAX)] = FACTS_MAX


class KeyDescribed(HsmMessage, frozen=True, gc=False):
    key: bytes
    made_at: int
    request_id: bytes
    encryptions: int
    """By the member that was asked, counted in blocks: an upper bound. 0: never."""
    is_in_two_azs: bool


class KeysDescribed(HsmMessage, frozen=True, gc=False):
    keys: tuple[KeyDescribed, ...]
    """In order. Fewer than asked for: there are no more."""


class ReadLog(HsmRequest, frozen=True, gc=False):
    """Reads the log's files, one after the other. The answer is a `LogPart`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    file: str = ""
    """Empty: the oldest one that is there."""
    offset: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0


class LogPart(HsmMessage, frozen=True, gc=False):
    file: str
    content: bytes
    """Empty: the log ends here."""
    next_file: str
    next_offset: int

    def __repr__(self) -> str:
        return f"LogPart({self.file}, {len(self.content)} bytes)"


# Other members'.


class Introduce(HsmRequest, frozen=True, gc=False):
    """Presents the officer's record of the caller, which the other member may have missed. Link version 2.

    The signature authorises it, so the caller needs no role. The response is a `Done`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = ()

    record: Fact


class ReadFacts(HsmRequest, frozen=True, gc=False):
    """Reads what a member has learnt, in the order in which it has."""

    roles: ClassVar[tuple[HsmRole, ...]] = (HsmRole.MEMBER, HsmRole.OFFICER)

    after: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    """The last place that was read before."""
    without_objects: bool = False
    """Leaves out KMIP objects, which may be many. Link version 1 ignores this."""
    link_version: int = 1
    """The caller's."""


class Facts(HsmMessage, frozen=True, gc=False):
    members: tuple[Fact, ...]
    """All facts about members, because the others are checked by them. A removed member gets nothing else."""
    facts: tuple[Fact, ...]
    last: int
    """The place of the last of them. It is what was asked for if there are no more."""


class TakeFacts(HsmRequest, frozen=True, gc=False):
    """News. The answer is a `Taken`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    facts: Annotated[tuple[Fact, ...], Meta(max_length=FACTS_MAX)]


class Taken(HsmMessage, frozen=True, gc=False):
    refused: tuple[str, ...] = ()
    """Why a fact isn't on this member's disk, for each that isn't. The others are, or are outdated."""
    link_version: int = 1


class ShareEncryptions(HsmRequest, frozen=True, gc=False):
    """Asks for half of the encryptions that a member has left for each of some keys."""

    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    materials: Annotated[tuple[KeyName, ...], Meta(max_length=MATERIALS_MAX)]
    """The keys' names in tokens."""


class EncryptionsShared(HsmMessage, frozen=True, gc=False):
    counts: tuple[int, ...]
    """In the order of the keys. The asked member will never use these itself."""


class WhoIsLoggedIn(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _MEMBER

    user: UserName


class LoggedIn(HsmMessage, frozen=True, gc=False):
    public_key: bytes
    """Of the client that uses this name here. Empty if there is none."""


# A region's.


class ReadMembers(HsmRequest, frozen=True, gc=False):
    """Reads the officer's records of all living members, and of the removed ones among `known`. Link version 2."""

    known: Annotated[tuple[NodeId, ...], Meta(max_length=MEMBER_RECORDS_MAX // 2)]


class Members(HsmMessage, frozen=True, gc=False):
    records: Annotated[tuple[Fact, ...], Meta(max_length=MEMBER_RECORDS_MAX)]


ALL_ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    **ANSWERS,
    ReadStatus: HsmStatus,
    SetPassword: Spread,
    DeleteUser: Spread,
    RecordCertificate: Spread,
    RevokeCertificate: Spread,
    ChangeMember: Spread,
    WrapMaskingKey: Content,
    DescribeKeys: KeysDescribed,
    ReadLog: LogPart,
    Introduce: Done,
    ReadFacts: Facts,
    TakeFacts: Taken,
    ShareEncryptions: EncryptionsShared,
    WhoIsLoggedIn: LoggedIn,
    ReadMembers: Members,
}
"""Every operation of the link, with its answer."""
