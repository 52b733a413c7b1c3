"""The rows, commands and operation for audit digests."""

from typing import ClassVar, Final, override

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.declaration import read, size_only, unaudited_internal
from keycluster.cluster.schema.operation import Scope, operator_operation
from keycluster.cluster.schema.records import ONLY_ROW, Record, StateReader, Table, account_row, load
from keycluster.cluster.types import AccountId, ClusterTime, LogIndex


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

    @override
    def __repr__(self) -> str:
        return f"DigestKeyRecord(created={self.created})"


def audit_file_row(account: AccountId, index: LogIndex, place: int) -> bytes:
    return account.encode() + index.to_bytes(8, "big") + place.to_bytes(2, "big")


def parse_audit_file_row(row: bytes) -> tuple[AccountId, LogIndex]:
    return AccountId(row[:12].decode()), LogIndex(int.from_bytes(row[12:20], "big"))


def load_audit_chain(state: StateReader, account: AccountId) -> AuditChainRecord:
    return load(state, Table.AUDIT_CHAINS, account_row(account), AuditChainRecord) or AuditChainRecord()


def load_digest_key(state: StateReader) -> DigestKeyRecord | None:
    return load(state, Table.DIGEST_KEY, ONLY_ROW, DigestKeyRecord)


class AnnouncedFile(Part, frozen=True):
    """An audit trail file that has been delivered. The node that wrote the file computed its hash."""

    account: AccountId
    bucket: str
    name: str
    sha256: bytes  # The hash of the uncompressed file.
    oldest: ClusterTime
    newest: ClusterTime


class AnnounceFiles(Body, frozen=True, tag=80):
    """Internal: queues delivered audit files for inclusion in the next digests."""

    since: ClassVar[int] = features.AUDIT_DIGESTS.since

    files: tuple[AnnouncedFile, ...]


class CreateDigestKey(Body, frozen=True, tag=81):
    """Internal: stores the key pair that signs audit digests. Only the first such command has any effect."""

    since: ClassVar[int] = features.AUDIT_DIGESTS.since

    public_key: bytes
    private_key_sealed: bytes

    @override
    def __repr__(self) -> str:
        return f"CreateDigestKey(public key of {len(self.public_key)} bytes)"


class BeginDigest(Body, frozen=True, tag=82):
    """Internal: fixes the content of an account's next audit digest, so that any leader would build the same one.

    If it replaces an unfinished digest that can't be uploaded, `instead_of` is that digest's end time, and otherwise 0.
    """

    since: ClassVar[int] = features.AUDIT_DIGESTS.since

    account: AccountId
    bucket: str
    prefix: str
    instead_of: ClusterTime


class EndDigest(Body, frozen=True, tag=83):
    """Internal: reports that an audit digest started by `BeginDigest`, identified by its end time, is uploaded."""

    since: ClassVar[int] = features.AUDIT_DIGESTS.since

    account: AccountId
    end: ClusterTime
    sha256: bytes
    signature: bytes


DECLARATIONS: Final = (
    read(
        operator_operation(
            "ListAuditHeads",
            "Lists each account's newest audit digest, for an external witness (paginated).",
            custody=False,
            scopes=(Scope.READ,),
            shown=(),
        ),
        recorded=("limit", "marker"),
        resources=(),
    ),
    unaudited_internal(AnnounceFiles, grows=True, cost=size_only),
    unaudited_internal(CreateDigestKey, grows=False, cost=size_only),
    unaudited_internal(BeginDigest, grows=False, cost=size_only),
    unaudited_internal(EndDigest, grows=False, cost=size_only),
)
