"""The commands in the log, the stamp that the leader puts before each, and the outcome of applying one.

    log payload = stamp version 1 byte (1) ‖ cluster time u64 ‖ running time u64 ‖ command          (big-endian)
    command     = msgpack array [version, request id, caller, parameters' hash, running time when asked, body]

docs/formats.md, "Log command", has the layout byte by byte, with test vectors.

A command is complete: it contains all ids, random bytes and sealed secrets, and its stamp contains the time. So `apply`
computes the same at every node. A command never contains key material in the clear.

Key references (`key`) are carried as the caller wrote them. `apply` resolves them, so that refusals too follow the
order of the log.

A caller's command has a date, `asked`. `apply` refuses one that was under way for too long (requests.py).
"""

import struct
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Union

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT
from keycluster.cluster.schema import (  # `CommandBody` has these.
    audit_spools,  # noqa: F401
    grant_commands,  # noqa: F401
    identity_commands,  # noqa: F401
    import_commands,  # noqa: F401
    key_store_commands,  # noqa: F401
    replay_commands,  # noqa: F401
    rotation_commands,  # noqa: F401
    service_commands,  # noqa: F401
)
from keycluster.cluster.schema.command_parts import Body, NewBackingKey, Part
from keycluster.cluster.schema.identities import issuer_name
from keycluster.cluster.schema.key_stores import AWS_CLOUDHSM
from keycluster.cluster.schema.records import AWS_KMS, EXTERNAL, AuthorityRecord, KeyUseRecord, MemberRole, WebIdentity
from keycluster.cluster.types import FIRST_GENERATION, AccountId, ClusterTime, KeyId, LogIndex, NodeId, RunningTime
from keycluster.cluster.versions import FIRST, KNOWN, Since, encode, version_of
from keycluster.cluster.wire.errors import KmsError, UnsupportedOperationException, error_of
from keycluster.cluster.wire.shape import without_secrets

STAMP_VERSION = 1
COMMAND_VERSION = 1
REQUEST_ID_BYTES = 16
TOKEN_ID_BYTES = 16  # Of join tokens.
PARAMS_HASH_BYTES = 32
NO_REQUEST_ID = bytes(REQUEST_ID_BYTES)  # For the region's own commands: no client repeats them, none is remembered.
NO_PARAMS_HASH = bytes(PARAMS_HASH_BYTES)
UNDATED = RunningTime(0)  # For the region's own commands, whose age is not checked.
COMMAND_BYTES_MAX = 262_144  # The largest is a CreateKey: policy, description and 50 tags can take 140 KiB.
TLS_SINCE = 2  # The region's version in which commands say whether their requests came by TLS.
TIME_MAX = ClusterTime(2**62)  # In the year 2116. Any time scheduled from it still fits a u64.

_STAMP = struct.Struct(">BQQ")
STAMP_BYTES = _STAMP.size


class CommandMalformed(Exception):
    """The bytes are not a log payload of a version known here. The text says what is wrong, never what they contain."""


class Caller(Part, frozen=True):
    """On whose behalf a command is made. The server checks it, and `apply` checks it again (security.md, 7)."""

    account: AccountId
    principal: str  # An ARN, from the access key's record.
    access_key_id: str
    credential_version: int
    source: str  # Where the request came from: an address, or a node's id for the region's own commands.
    # Unique id of the user or role, from the same record. For an identity token its issuer, audience and subject, one a
    # line: each may have colons.
    identity: Annotated[str, Since(2)] = ""
    secure: Annotated[bool, Since(TLS_SINCE)] = False  # Whether the request came by TLS. Policies may ask.
    scope: Annotated[str, Since(3)] = ""  # The access key's limited scope, if it has one.

    @property
    def is_region(self) -> bool:
        """Whether the command is the region's own (maintenance, membership). No access key has an empty id."""
        return not self.access_key_id and not self.identity

    @property
    def is_web_identity(self) -> bool:
        """Whether it has an identity token instead of an access key. It may take a role and nothing else."""
        return not self.access_key_id and bool(self.identity)

    @property
    def is_root(self) -> bool:
        """Whether it is its account's root. Who isn't may do only what policies allow."""
        return not self.identity and self.principal.endswith(":root")

    def known_in(self, version: int) -> "Caller":
        """As commands of a region in this version name it: those of version 1 can't say how the request came."""
        return replace(self, secure=self.secure and version >= TLS_SINCE)

    @property
    def requester(self) -> str:
        """Under which its requests are remembered. A user made anew under an old name repeats none of the old one's."""
        return f"{self.principal} {self.identity}" if self.identity else self.principal


def region_caller(source: str) -> Caller:
    """The caller of commands that no client asked for; `source` is the id of the node that proposes them."""
    return Caller(account=AccountId(""), principal="region", access_key_id="", credential_version=0, source=source)


def web_identity_caller(account: AccountId, web_identity: WebIdentity, source: str) -> Caller:
    """Whoever showed a good identity token. `account` has the role that it asks for."""
    named = [value for claim in ("aud", "sub") for value in web_identity.values(claim)[:1]]
    who = (issuer_name(web_identity.issuer), *named)
    principal, identity = ":".join(who), "\n".join(who)
    return Caller(account, principal, access_key_id="", credential_version=0, source=source, identity=identity)


class CreateKey(Body, frozen=True, tag=1):
    grows: ClassVar[bool] = True

    key_id: KeyId
    backing: NewBackingKey
    description: str
    policy: str | None
    tags: tuple[tuple[str, str], ...]
    custom_key_store_id: Annotated[str | None, Since(2)] = None  # The backing key is in its HSMs, and has no token.
    bypasses_lockout_check: Annotated[bool, Since(2)] = False  # The policy may lock its author out.
    key_spec: Annotated[str, Since(2)] = SYMMETRIC_DEFAULT
    key_usage: Annotated[str, Since(2)] = ENCRYPT_DECRYPT
    public_key: Annotated[bytes, Since(2)] = b""
    is_imported: Annotated[bool, Since(2)] = False

    @property
    def origin(self) -> str:
        if self.custom_key_store_id is not None:
            return AWS_CLOUDHSM
        return EXTERNAL if self.is_imported else AWS_KMS


class EnableKey(Body, frozen=True, tag=2):
    key: str


class DisableKey(Body, frozen=True, tag=3):
    key: str


class ScheduleKeyDeletion(Body, frozen=True, tag=4):
    key: str
    window_days: int


class CancelKeyDeletion(Body, frozen=True, tag=5):
    key: str


class UpdateKeyDescription(Body, frozen=True, tag=6):
    grows: ClassVar[bool] = True

    key: str
    description: str


class CreateAlias(Body, frozen=True, tag=7):
    grows: ClassVar[bool] = True

    alias: str
    key: str


class UpdateAlias(Body, frozen=True, tag=8):
    alias: str
    key: str


class DeleteAlias(Body, frozen=True, tag=9):
    alias: str


class TagResource(Body, frozen=True, tag=10):
    grows: ClassVar[bool] = True

    key: str
    tags: tuple[tuple[str, str], ...]


class UntagResource(Body, frozen=True, tag=11):
    key: str
    tag_keys: tuple[str, ...]


class PutKeyPolicy(Body, frozen=True, tag=12):
    grows: ClassVar[bool] = True

    key: str
    policy: str
    bypasses_lockout_check: Annotated[bool, Since(2)] = False  # As in CreateKey.


class EnableKeyRotation(Body, frozen=True, tag=13):
    key: str
    period_days: int


class DisableKeyRotation(Body, frozen=True, tag=14):
    key: str


class RotateKeyOnDemand(Body, frozen=True, tag=15):
    grows: ClassVar[bool] = True

    key: str
    backing: NewBackingKey | None  # None if the proposer could not find the key. `apply` then gives the refusal.


class CompleteKeyDeletion(Body, frozen=True, tag=32):
    """The region's own: the waiting period is over. `deletion_at` is the deletion date that the proposer saw."""

    key_id: KeyId
    deletion_at: ClusterTime


class RotateKeyAutomatically(Body, frozen=True, tag=33):
    """The region's own. `replaces` is the id of the backing key that was current when the proposer looked."""

    key_id: KeyId
    replaces: bytes
    backing: NewBackingKey


class Tick(Body, frozen=True, tag=34):
    """The region's own, without content. Its stamp advances the time, and applying it forgets a few old requests."""


class CountKeys(Body, frozen=True, tag=35):
    """The region's own, without content: counts the next few keys that nobody has counted yet (quotas.py)."""

    since: ClassVar[int] = 2


class ForgetChanges(Body, frozen=True, tag=36):
    """The region's own: the audit records of these changes are on a node's disk."""

    since: ClassVar[int] = 2

    events: tuple[bytes, ...]


class NewMember(Part, frozen=True):
    node: NodeId
    az: str
    wanted: MemberRole
    identity_key: bytes
    wrap_key: bytes
    certificates: tuple[bytes, ...]
    peer_address: str
    native_address: str
    aws_address: str
    wraps: tuple[tuple[int, bytes], ...]  # Release 0.1.0 put (generation, HPKE wrap to wrap_key) here. Now empty.


class NewAccessKey(Part, frozen=True):
    access_key_id: str
    account: AccountId
    principal: str
    secret_sealed: bytes
    operator: bool

    def __repr__(self) -> str:
        return f"NewAccessKey({self.access_key_id}, account={self.account})"


class FoundRegion(Body, frozen=True, tag=64):
    """The first command of a region's log: everything that the region starts with."""

    region: str
    generation: int
    member: NewMember
    authorities: tuple[AuthorityRecord, ...]
    access_key: NewAccessKey


class IssueJoinToken(Body, frozen=True, tag=65):
    token_id: bytes
    secret_sealed: bytes
    role: MemberRole
    az: str

    def __repr__(self) -> str:
        return f"IssueJoinToken({self.token_id.hex()}, role={self.role}, az={self.az})"


class RevokeJoinToken(Body, frozen=True, tag=74):
    """Deletes a join token that no node has used."""

    since: ClassVar[int] = 3

    token_id: bytes


class AdmitMember(Body, frozen=True, tag=66):
    """Uses up the join token and pins the node's keys. The leader then adds the node to Raft's membership."""

    token_id: bytes
    member: NewMember
    reads: Annotated[int, Since(2)] = FIRST  # The newest version that the node's release reads.


class BeginRemoveMember(Body, frozen=True, tag=67):
    node: NodeId
    stolen: Annotated[bool, Since(2)] = False


class CreateAccessKey(Body, frozen=True, tag=68):
    access_key: NewAccessKey


class DeactivateAccessKey(Body, frozen=True, tag=69):
    access_key_id: str


class ConfirmTime(Body, frozen=True, tag=70):
    """An operator confirms that the clocks are right. Destruction that was held because time had leapt goes on."""


class SetAccountQuota(Body, frozen=True, tag=72):
    """Changes an account's quota. None leaves that part as it is."""

    since: ClassVar[int] = 2

    account: AccountId
    keys_max: int | None
    aliases_max: int | None
    bytes_max: int | None


class UpdateMemberAddresses(Body, frozen=True, tag=71):
    """The region's own: a member that restarted at other addresses announces them."""

    node: NodeId
    peer_address: str
    native_address: str
    aws_address: str


class RegisterHybridKey(Body, frozen=True, tag=73):
    """The region's own: a member announces the public key that domain keys made later are wrapped to."""

    since: ClassVar[int] = 2

    node: NodeId
    public_key: bytes
    generation: Annotated[int, Since(2)] = FIRST_GENERATION  # Its sealed file has all that are in use, up to this one.


class RecoverRegion(Body, frozen=True, tag=170):
    """The region's own: an operator has told this member to go on alone, because most voters are lost for good."""

    since: ClassVar[int] = 2

    node: NodeId


class RecoverAccessKey(Body, frozen=True, tag=171):
    """The region's own: somebody with a member's disk and seal makes an operator's access key."""

    since: ClassVar[int] = 2

    access_key: NewAccessKey


class AnnouncedFile(Part, frozen=True):
    """A file of the audit trail that is in the store. The hash is from the node that made the file."""

    account: AccountId
    bucket: str
    name: str
    sha256: bytes  # Of the uncompressed file.
    oldest: ClusterTime
    newest: ClusterTime


class AnnounceFiles(Body, frozen=True, tag=80):
    """The region's own: the next digests shall name these files."""

    since: ClassVar[int] = 2
    grows: ClassVar[bool] = True

    files: tuple[AnnouncedFile, ...]


class CreateDigestKey(Body, frozen=True, tag=81):
    """The region's own. Only the first one counts."""

    since: ClassVar[int] = 2

    public_key: bytes
    private_key_sealed: bytes

    def __repr__(self) -> str:
        return f"CreateDigestKey(public key of {len(self.public_key)} bytes)"


class BeginDigest(Body, frozen=True, tag=82):
    """The region's own: fixes the content of an account's next digest, so that every leader would make the same.

    `instead_of` is the end of the digest begun before that can't be stored, and 0 if the proposer saw none.
    """

    since: ClassVar[int] = 2

    account: AccountId
    bucket: str
    prefix: str
    instead_of: ClusterTime


class EndDigest(Body, frozen=True, tag=83):
    """The region's own: the digest that was begun with this end is stored."""

    since: ClassVar[int] = 2

    account: AccountId
    end: ClusterTime
    sha256: bytes
    signature: bytes


class NoteKeyUses(Body, frozen=True, tag=84):
    """The region's own: when a node last used these keys."""

    since: ClassVar[int] = 2
    grows: ClassVar[bool] = True

    uses: tuple[tuple[KeyId, KeyUseRecord], ...]


class SetRecoveryKey(Body, frozen=True, tag=160):
    """Backups are encrypted to this key from now on."""

    since: ClassVar[int] = 2

    public_key: bytes
    authentication_sealed: bytes
    wraps: tuple[tuple[int, bytes], ...]  # Each domain key generation, wrapped to the public key.
    replaces: bytes  # The public key that the region has. Empty: it has none.

    def __repr__(self) -> str:
        return f"SetRecoveryKey(public key of {len(self.public_key)} bytes)"


class RestoreRegion(Body, frozen=True, tag=161):
    """The region's own, and the first command after the state of a backup: a new region begins with that state."""

    since: ClassVar[int] = 2

    after: LogIndex  # The backup's.
    member: NewMember
    access_key: NewAccessKey
    backup_time: Annotated[ClusterTime, Since(3)] = ClusterTime(0)  # The stamp of the backup's last command.


class ConfirmRestore(Body, frozen=True, tag=162):
    """An operator has withdrawn what was withdrawn since the backup. Older access keys work again."""

    since: ClassVar[int] = 2


class RecordBackup(Body, frozen=True, tag=163):
    """A client has stored and verified a backup. The fields are from the backup's head."""

    since: ClassVar[int] = 3

    taken: ClusterTime
    recovery_key: str


class CreateScopedAccessKey(Body, frozen=True, tag=164):
    """Creates an operator's access key that is limited to a scope."""

    since: ClassVar[int] = 3

    access_key: NewAccessKey
    scope: str


if TYPE_CHECKING:
    CommandBody = Body
else:
    CommandBody = Union[tuple(Body.__subclasses__())]  # noqa: UP007  # There is no other way to join a tuple.
    """Any of the bodies above and in the modules imported for it: a decoder tells them apart by their tags."""


class Command(Part, frozen=True):
    """A whole command: the body and what applies to every body."""

    version: int
    request_id: bytes  # 16 bytes, unique per principal. With NO_REQUEST_ID the outcome is not remembered.
    caller: Caller
    params_hash: bytes  # 32 bytes: `hash_parameters`.
    # The date of a caller's command: the running time in the newest stamp applied by the node that took it, at that
    # moment. UNDATED for the region's own.
    asked: RunningTime
    body: CommandBody


class _Beginning(Part, frozen=True):
    """The first members of a command, for `account_of`."""

    version: int
    request_id: bytes
    caller: Caller


class Payload(Struct, frozen=True):
    """A decoded log payload."""

    time: ClusterTime
    running_ns: int
    command: Command


class Receipt(Part, frozen=True):
    """Identifies a write that was carried out, for its audit record. A repeated request gets the first one's."""

    event: bytes  # The key of its row in the journal.
    time: ClusterTime
    access_key_id: str  # Of the caller whose command was carried out. So is the next.
    source: str
    resources: tuple[str, ...] = ()  # ARNs of the keys and roles that it was authorised for or created.


class Outcome(Part, frozen=True):
    """The result of applying a command. Exactly one of `ok` and `error_code` is set."""

    ok: bytes | None = None  # The operation's response, msgpack.
    error_code: str | None = None
    error_message: str = ""
    receipt: Annotated[Receipt | None, Since(3)] = None  # Set if the command is in the journal.

    def error(self) -> KmsError | None:
        """The refusal as an exception to raise, or None on success."""
        return None if self.error_code is None else error_of(self.error_code, self.error_message)


_ENCODER = msgspec.msgpack.Encoder()
_COMMAND_DECODER = msgspec.msgpack.Decoder(Command)
_BEGINNING_DECODER = msgspec.msgpack.Decoder(_Beginning)
_OUTCOME_DECODER = msgspec.msgpack.Decoder(Outcome)


def hash_parameters(operation: str, request: Any) -> bytes:
    """Hashes operation and parameters. The hash is remembered with the request id, and a repeat must have the same.

    Secrets are left out: whoever has a disk could find a password by its hash.
    """
    name = operation.encode()
    return sha256(bytes((len(name),)) + name + _ENCODER.encode(without_secrets(request))).digest()


def encode_command(
    body: CommandBody,
    caller: Caller,
    *,
    request_id: bytes = NO_REQUEST_ID,
    params_hash: bytes = NO_PARAMS_HASH,
    asked: RunningTime = UNDATED,
) -> bytes:
    """Encodes a command for `Consensus.propose`. Raises ValueError if an id or hash has the wrong length.

    For a caller's command, `asked` is the node's `Consensus.running_time` when it read the request.
    """
    if len(request_id) != REQUEST_ID_BYTES or len(params_hash) != PARAMS_HASH_BYTES:
        raise ValueError(f"request id of {len(request_id)} bytes, parameters' hash of {len(params_hash)} bytes")
    return encode(Command(COMMAND_VERSION, request_id, caller, params_hash, asked, body))


def check_version(body: CommandBody, version: int) -> None:
    """Raises UnsupportedOperationException if a region in this version doesn't know the command or a part of it."""
    if version_of(body) > version:
        raise UnsupportedOperationException(
            "The region can't do this before all of its nodes run a release that can: see `keycluster status`"
        )


def decode_command(command: bytes, version: int = KNOWN.newest) -> Command:
    """Decodes a command as a region in this version knows it. Raises `CommandMalformed`.

    Each command has one valid encoding: the decoded command is encoded again and compared. Otherwise msgspec would skip
    extra members at an array's end, which a newer version may send, and nodes of different versions could apply one
    command differently. For the same reason a command of a later version than the region's is none.
    """
    if len(command) > COMMAND_BYTES_MAX:
        raise CommandMalformed(f"a command of {len(command)} bytes")
    try:
        decoded = _COMMAND_DECODER.decode(command)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise CommandMalformed("not a command") from None
    if decoded.version != COMMAND_VERSION:
        raise CommandMalformed(f"a command of version {decoded.version}")
    if len(decoded.request_id) != REQUEST_ID_BYTES or len(decoded.params_hash) != PARAMS_HASH_BYTES:
        raise CommandMalformed("a request id or parameters' hash of the wrong length")
    if not 0 <= decoded.asked <= TIME_MAX:
        raise CommandMalformed(f"a command from beyond time: {decoded.asked}")
    if encode(decoded) != command:
        raise CommandMalformed("not the one encoding of its command")
    if version < KNOWN.newest and version_of(decoded) > version:
        raise CommandMalformed("not a command")
    return decoded


def caller_of(command: bytes) -> Caller | None:
    """An encoded command's caller, without decoding the body. None for bytes that are not a command."""
    try:
        return _BEGINNING_DECODER.decode(command).caller
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def stamp(command: bytes, time: ClusterTime, running_ns: int) -> bytes:
    """Builds the log payload of an encoded command. `running_ns` is the region's running time (`RunningTime`)."""
    return _STAMP.pack(STAMP_VERSION, time, running_ns) + command


def decode_payload(payload: bytes, version: int = KNOWN.newest) -> Payload:
    """Decodes a log payload as a region in this version knows it. Raises `CommandMalformed`."""
    if len(payload) < STAMP_BYTES:
        raise CommandMalformed(f"a payload of {len(payload)} bytes")
    stamp_version, time, running_ns = _STAMP.unpack_from(payload)
    if stamp_version != STAMP_VERSION:
        raise CommandMalformed(f"a stamp of version {stamp_version}")
    if time > TIME_MAX or running_ns > TIME_MAX:
        raise CommandMalformed(f"a stamp from beyond time: {time}, {running_ns}")
    return Payload(ClusterTime(time), running_ns, decode_command(payload[STAMP_BYTES:], version))


def encode_outcome(outcome: Outcome) -> bytes:
    return encode(outcome)


def decode_outcome(encoded: bytes) -> Outcome:
    """Decodes an outcome. Raises `CommandMalformed`."""
    try:
        return _OUTCOME_DECODER.decode(encoded)
    except (msgspec.DecodeError, UnicodeDecodeError):
        raise CommandMalformed("not an outcome") from None
