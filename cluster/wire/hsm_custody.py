"""The requests and records for HSM backups, and for M-of-N approval of commands (formats.md, "HSM link")."""

from typing import Annotated, ClassVar, Final, override

from msgspec import Meta

from keycluster.cluster.wire.approvals import OFFICERS_MAX, Approval, ApprovalRequest, Challenge, Nonce, Quorum
from keycluster.cluster.wire.hsm import Done, HsmMessage, HsmRequest, HsmRole, Spread
from keycluster.cluster.wire.hsm_facts import Fact

RECORD_NAME: Final = b"cluster"
"""The name of the only `RECOVERY_KEY` record, and of the only `QUORUM` record."""
KEEP_DAYS_MAX: Final = 3_650
PLACE_CHARS_MAX: Final = 512

_OFFICER: Final = (HsmRole.OFFICER,)


# Backups


class RecoveryKeyFact(HsmMessage, frozen=True, gc=False):
    """The key to which the cluster's backups are encrypted, from the officer-signed `RECOVERY_KEY` record."""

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

    @override
    def __repr__(self) -> str:
        return f"RecoveryKeyFact({self.threshold} of {self.shares})"


class SetRecoveryKey(HsmRequest, frozen=True, gc=False):
    """Sets the recovery key, to which the HSM cluster's backups are encrypted.

    The request carries a `RECOVERY_KEY` record, signed by the officer. The response (`Spread`) lists the members that
    haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    fact: Fact


class BeginBackup(HsmRequest, frozen=True, gc=False):
    """Starts a backup of the HSM cluster at the member that receives this request.

    The member snapshots its records, and encrypts its masking keys under the cluster's public recovery key. The
    response is a `BackupBegun`. The client then fetches the backup file with `ReadBackup`.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


class BackupBegun(HsmMessage, frozen=True, gc=False):
    backup_id: bytes


class ReadBackup(HsmRequest, frozen=True, gc=False):
    """Reads the next part of the backup that this client has begun. The response is a `BackupPart`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    backup_id: Nonce


class BackupPart(HsmMessage, frozen=True, gc=False):
    content: bytes
    """The next bytes of the backup file. Empty at the end of the file."""

    @override
    def __repr__(self) -> str:
        return f"BackupPart({len(self.content)} bytes)"


class ConfirmBackup(HsmRequest, frozen=True, gc=False):
    """Tells an HSM node that the client has verified and saved a backup, so that the keys in it count as backed up.

    The response is empty (`Done`).
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    backup_id: Nonce


class SetBackupStore(HsmRequest, frozen=True, gc=False):
    """Sets the directory or bucket for automatic backups and their retention, or turns them off.

    The response (`Spread`) lists the members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    place: Annotated[str, Meta(max_length=PLACE_CHARS_MAX)]
    """The place for automatic backups: an absolute path or `s3://BUCKET[/PREFIX]`. Empty turns them off."""
    keep_days: Annotated[int, Meta(ge=1, le=KEEP_DAYS_MAX)] = KEEP_DAYS_MAX


class BackupState(HsmMessage, frozen=True, gc=False):
    """One member's report on whether its keys are backed up, and whether automatic backups work."""

    keys_without_backup: int
    exposed_keys: int
    """The number of custom key stores' keys that still encrypt with material from before the last rotation."""
    place: str
    keep_days: int
    trouble: str
    """The reason why automatic backups fail. Empty if they work, or are off."""
    warning: str
    last_s: int
    """The time of the last backup, manual or automatic, in seconds since 1970, or 0."""
    decrypt_only_keys: int = 0
    """The number of custom key stores' keys that can't encrypt until a backup has new material. Link version 6."""

    @property
    def is_automatic(self) -> bool:
        return bool(self.place) and not self.trouble


# Quorum approval


class SetQuorum(HsmRequest, frozen=True, gc=False):
    """Replaces the quorum setting, which says which M of N officers must approve administrative commands.

    This request needs approval under both the current setting and the new one. The response (`Spread`) lists the
    members that haven't acknowledged the update.
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    quorum: Quorum


class ReadCustody(HsmRequest, frozen=True, gc=False):
    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER


class Custody(HsmMessage, frozen=True, gc=False):
    """The response to `ReadCustody`: an HSM node's signed records about backups and M-of-N approval."""

    records: tuple[Fact, ...]
    """The member's records of the recovery key, the quorum and the last backup, if it has them."""


class RequestChallenge(HsmRequest, frozen=True, gc=False):
    """Asks for the challenge that the officers must sign to approve a request. The response is a `Challenges`."""

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    operation: Annotated[str, Meta(max_length=64)]
    request: bytes
    """The request, encoded as msgpack. It may contain a password."""

    @override
    def __repr__(self) -> str:
        return f"RequestChallenge({self.operation!r})"


class Challenges(HsmMessage, frozen=True, gc=False):
    challenge: Challenge | None
    """The challenge that the officers must sign, or None if the request needs no approval."""


class SubmitApprovals(HsmRequest, frozen=True, gc=False):
    """Submits the officers' signatures that approve one request, which this client may then send once.

    `nonce` identifies the challenge that the member issued for that request. The response is empty (`Done`).
    """

    roles: ClassVar[tuple[HsmRole, ...]] = _OFFICER

    nonce: Nonce
    request: ApprovalRequest
    approvals: Annotated[tuple[Approval, ...], Meta(max_length=2 * OFFICERS_MAX)]


CUSTODY_ANSWERS: Final[dict[type[HsmRequest], type[HsmMessage]]] = {
    SetRecoveryKey: Spread,
    BeginBackup: BackupBegun,
    ReadBackup: BackupPart,
    ConfirmBackup: Done,
    SetBackupStore: Spread,
    SetQuorum: Spread,
    ReadCustody: Custody,
    RequestChallenge: Challenges,
    SubmitApprovals: Done,
}
"""Maps each of these requests to its response type."""
