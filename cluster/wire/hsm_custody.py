"""The requests and records for HSM backups and quorum approval (formats.md, "HSM link"). Link version 2."""

from typing import Annotated, ClassVar, Final

from msgspec import Meta

from keycluster.cluster.wire.hsm import Done, HsmMessage, HsmRequest, HsmRole, Spread
from keycluster.cluster.wire.hsm_facts import Fact

RECORD_NAME: Final = b"cluster"
"""The name of the only `RECOVERY_KEY` record, and of the only `QUORUM` record."""
OFFICERS_MAX: Final = 20
OFFICER_NAME_PATTERN: Final = r"\A[A-Za-z0-9][A-Za-z0-9_.@-]{0,39}\Z"
APPROVAL_S_MIN, APPROVAL_S_DEFAULT, APPROVAL_S_MAX = 1, 1_800, 86_400
CHALLENGES_MAX: Final = 32
"""One command has a challenge for each member that it is sent to."""
NONCE_BYTES: Final = 16

Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]

_OFFICER: Final = (HsmRole.OFFICER,)


# Backups


class RecoveryKeyFact(HsmMessage, frozen=True, gc=False):
    """The content of the `RECOVERY_KEY` record, which the officer signs."""

    public_key: bytes
    """The RSA-3072 key to which tokens wrap the masking keys (SubjectPublicKeyInfo, DER)."""
    file_public_key: bytes
    """The HPKE key to which backup files are encrypted. It is derived from the shares' secret."""
    sealed: bytes
    """The RSA private key and the CA's private key, encrypted to `file_public_key`."""
    tag: bytes
    """An HMAC under a key from the shares' secret. It binds the other fields to the cluster and its CA."""
    threshold: int
    shares: int

    def __repr__(self) -> str:
        return f"RecoveryKeyFact({self.threshold} of {self.shares})"


class SetRecoveryKey(HsmRequest, frozen=True, gc=False):
    """Stores the officer's `RECOVERY_KEY` record. The response is a `Spread`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    fact: Fact


class BeginBackup(HsmRequest, frozen=True, gc=False):
    """Takes a snapshot of the member's records, and wraps the masking keys. The response is a `BackupBegun`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


class BackupBegun(HsmMessage, frozen=True, gc=False):
    backup_id: bytes


class ReadBackup(HsmRequest, frozen=True, gc=False):
    """Reads the next part of the backup that this client has begun. The response is a `BackupPart`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    backup_id: Nonce


class BackupPart(HsmMessage, frozen=True, gc=False):
    content: bytes
    """Empty at the end of the file."""

    def __repr__(self) -> str:
        return f"BackupPart({len(self.content)} bytes)"


# Quorum approval


class Approver(HsmMessage, frozen=True, gc=False):
    """One officer of a quorum."""

    name: Annotated[str, Meta(pattern=OFFICER_NAME_PATTERN)]
    public_key: Annotated[bytes, Meta(max_length=256)]
    """EC P-256 (SubjectPublicKeyInfo, DER)."""


class Quorum(HsmMessage, frozen=True, gc=False):
    """The content of the `QUORUM` record."""

    threshold: Annotated[int, Meta(ge=0, le=OFFICERS_MAX)] = 0
    """The number of officers who must approve a command. 0 turns quorum approval off."""
    officers: Annotated[tuple[Approver, ...], Meta(max_length=OFFICERS_MAX)] = ()
    valid_s: Annotated[int, Meta(ge=APPROVAL_S_MIN, le=APPROVAL_S_MAX)] = APPROVAL_S_DEFAULT
    """The time from a challenge until it expires."""
    has_unattended_backups: bool = False
    """Whether a backup needs no approval. Replacing the recovery key always does."""


class SetQuorum(HsmRequest, frozen=True, gc=False):
    """Replaces the quorum. Both the current and the new one must approve. The response is a `Spread`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    quorum: Quorum


class ReadCustody(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


class Custody(HsmMessage, frozen=True, gc=False):
    """The response to `ReadCustody`."""

    records: tuple[Fact, ...]
    """The member's records of the recovery key, the quorum and the last backup, if it has them."""


class Challenge(HsmMessage, frozen=True, gc=False):
    """A member's demand for approval of one request. The member remembers which request the nonce stands for."""

    member: Annotated[str, Meta(max_length=64)]
    nonce: Nonce
    command: Annotated[str, Meta(max_length=8_192)]
    """The member's description of the request, which the officers read and sign."""
    expires_s: Annotated[int, Meta(ge=0, le=2**37)]
    """In seconds since 1970. This is for display: the member uses its monotonic clock."""
    quorums: Annotated[tuple[Quorum, ...], Meta(max_length=2)]
    """The quorums that must approve."""


class ApprovalRequest(HsmMessage, frozen=True, gc=False):
    """The statement that officers sign: one command's challenges."""

    cluster_id: Annotated[str, Meta(max_length=64)]
    challenges: Annotated[tuple[Challenge, ...], Meta(min_length=1, max_length=CHALLENGES_MAX)]


class Approval(HsmMessage, frozen=True, gc=False):
    """One officer's signature of an `ApprovalRequest`."""

    public_key: Annotated[bytes, Meta(max_length=256)]
    request_digest: Annotated[bytes, Meta(max_length=32)]
    signature: Annotated[bytes, Meta(max_length=80)]


class RequestChallenge(HsmRequest, frozen=True, gc=False):
    """Announces a request that this client wants to send. The response is a `Challenges`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    operation: Annotated[str, Meta(max_length=64)]
    request: bytes
    """The request, encoded as msgpack. It may contain a password."""

    def __repr__(self) -> str:
        return f"RequestChallenge({self.operation!r})"


class Challenges(HsmMessage, frozen=True, gc=False):
    challenge: Challenge | None
    """None if the request needs no approval."""


class SubmitApprovals(HsmRequest, frozen=True, gc=False):
    """Lets this client send the request that `nonce` stands for, once. The response is a `Done`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    nonce: Nonce
    request: ApprovalRequest
    approvals: Annotated[tuple[Approval, ...], Meta(max_length=2 * OFFICERS_MAX)]


CUSTODY_ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    SetRecoveryKey: Spread,
    BeginBackup: BackupBegun,
    ReadBackup: BackupPart,
    SetQuorum: Spread,
    ReadCustody: Custody,
    RequestChallenge: Challenges,
    SubmitApprovals: Done,
}
"""Maps each of these requests to its response type."""
