"""The commands in the log, the stamp that the leader prepends to each, and the outcome of applying one.

    log payload = stamp version 1 byte (1) ‖ cluster time u64 ‖ running time u64 ‖ command          (big-endian)
    command     = msgpack array [version, request id, caller, parameters' hash, running time when received, body]

docs/formats.md, "Log command", has the layout byte by byte, with test vectors.

A command is self-contained: it has all ids, random bytes and sealed secrets, and its stamp has the time. `apply`
therefore computes the same result at every node. A command never contains plaintext key material.

Key references (`key`) are stored as the caller wrote them. `apply` resolves them, so that errors, too, follow the order
of the log.

A caller's command has a timestamp, `asked`. `apply` rejects a command that was in flight for too long (requests.py).
*Internal* commands are those that a node proposes on the region's own behalf (`Caller.is_region`).
"""

import struct
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Union

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster.key_specs import ENCRYPT_DECRYPT, SYMMETRIC_DEFAULT
from keycluster.cluster.schema import (  # Imported so that `CommandBody` includes their commands.
    audit_spools,  # noqa: F401
    grant_commands,  # noqa: F401
    iam_commands,  # noqa: F401
    identity_commands,  # noqa: F401
    import_commands,  # noqa: F401
    issuer_commands,  # noqa: F401
    key_store_commands,  # noqa: F401
    link_commands,  # noqa: F401
    multi_region_commands,  # noqa: F401
    organisations,  # noqa: F401
    replay_commands,  # noqa: F401
    rotation_commands,  # noqa: F401
    service_commands,  # noqa: F401
)
from keycluster.cluster.schema.command_parts import Body, NewBackingKey, Part
from keycluster.cluster.schema.identities import BY_ID_SINCE, IdentityKind, issuer_name
from keycluster.cluster.schema.key_stores import AWS_CLOUDHSM
from keycluster.cluster.schema.records import AWS_KMS, EXTERNAL, AuthorityRecord, KeyUseRecord, MemberRole, WebIdentity
from keycluster.cluster.types import FIRST_GENERATION, AccountId, ClusterTime, KeyId, LogIndex, NodeId, RunningTime
from keycluster.cluster.versions import FIRST, KNOWN, Since, encode, version_of
from keycluster.cluster.wire.errors import KmsError, UnsupportedOperationException, error_of
from keycluster.cluster.wire.shape import without_secrets

STAMP_VERSION = 1
COMMAND_VERSION = 1
REQUEST_ID_BYTES = 16
TOKEN_ID_BYTES = 16  # The length of a join token's id.
PARAMS_HASH_BYTES = 32
NO_REQUEST_ID = bytes(REQUEST_ID_BYTES)  # For internal commands, whose outcomes are not stored for retries.
NO_PARAMS_HASH = bytes(PARAMS_HASH_BYTES)
UNDATED = RunningTime(0)  # For internal commands, whose age is not checked.
COMMAND_BYTES_MAX = 262_144  # The largest is a CreateKey: policy, description and 50 tags can take 140 KiB.
TLS_SINCE = 2  # From this region version on, commands record whether their request arrived over TLS.
TIME_MAX = ClusterTime(2**62)  # In the year 2116. Any time scheduled from it still fits a u64.

_STAMP = struct.Struct(">BQQ")
STAMP_BYTES = _STAMP.size


class CommandMalformed(Exception):
    """The bytes are not a log payload of a known version. The message names the fault, but never quotes the bytes."""


class Caller(Part, frozen=True):
    """The sender of a request. The server checks it, and `apply` checks it again (security.md, 7).

    Store anything that depends on a caller's permissions under `credential`, never under `principal`: an ARN can change
    or pass to a namesake, and sessions with one ARN can have different policies and tags.
    """

    account: AccountId
    principal: str  # The current ARN, for messages and audit records.
    access_key_id: str
    credential_version: int
    source: str  # The request's source address, or the proposing node's id for an internal command.
    # The unique id of the user or role, from the access key's record. For an identity token: its issuer, audience and
    # subject, separated by newlines because each may contain colons.
    identity: Annotated[str, Since(2)] = ""
    secure: Annotated[bool, Since(TLS_SINCE)] = False  # Whether the request arrived over TLS, for policy conditions.
    scope: Annotated[str, Since(3)] = ""  # The access key's limited scope, if it has one.
    token_digest: Annotated[str, Since(4)] = ""  # `WebIdentity.digest`, if the caller presented an identity token.

    @property
    def credential(self) -> str:
        """Identifies the access key or identity token. Its principal and its session's terms never change."""
        return self.access_key_id or self.token_digest

    @property
    def is_region(self) -> bool:
        """Whether the command is internal (maintenance, membership). No access key has an empty id."""
        return not self.access_key_id and not self.identity

    @property
    def is_web_identity(self) -> bool:
        """Whether the caller presented an identity token instead of an access key. It can only assume a role."""
        return not self.access_key_id and bool(self.identity)

    @property
    def is_root(self) -> bool:
        """Whether the caller is its account's root. Any other caller needs a policy that allows the request."""
        return not self.identity and self.principal.endswith(":root")

    def known_in(self, version: int) -> "Caller":
        """Returns the caller as a region of this version encodes it: version 1 can't record the use of TLS."""
        return replace(self, secure=self.secure and version >= TLS_SINCE)

    @property
    def requester(self) -> str:
        """The principal's ARN and unique id, from which event ids are derived."""
        return f"{self.principal} {self.identity}" if self.identity else self.principal

    def request_scope(self, version: int) -> str:
        """Returns the name within which request ids are unique. All credentials of a principal share it.

        A user's leaves out the ARN, so that a retry is still recognised after a rename.
        """
        is_user = self.identity.startswith(IdentityKind.USER.value)
        return self.identity if is_user and version >= BY_ID_SINCE else self.requester


def region_caller(source: str) -> Caller:
    """Returns the caller of internal commands. `source` is the id of the node that proposes them."""
    return Caller(account=AccountId(""), principal="region", access_key_id="", credential_version=0, source=source)


def web_identity_caller(account: AccountId, web_identity: WebIdentity, source: str) -> Caller:
    """Returns the caller for a verified identity token. `account` is the account of the requested role."""
    named = [value for claim in ("aud", "sub") for value in web_identity.values(claim)[:1]]
    who = (issuer_name(web_identity.issuer), *named)
    principal, identity = ":".join(who), "\n".join(who)
    return Caller(
        account,
        principal,
        access_key_id="",
        credential_version=0,
        source=source,
        identity=identity,
        token_digest=web_identity.digest,
    )


class CreateKey(Body, frozen=True, tag=1):
    grows: ClassVar[bool] = True

    key_id: KeyId
    backing: NewBackingKey
    description: str
    policy: str | None
    tags: tuple[tuple[str, str], ...]
    # If set, the backing key is in this store's HSMs and has no key token.
    custom_key_store_id: Annotated[str | None, Since(2)] = None
    bypasses_lockout_check: Annotated[bool, Since(2)] = False  # If true, the policy may lock the caller out.
    key_spec: Annotated[str, Since(2)] = SYMMETRIC_DEFAULT
    key_usage: Annotated[str, Since(2)] = ENCRYPT_DECRYPT
    public_key: Annotated[bytes, Since(2)] = b""
    is_imported: Annotated[bool, Since(2)] = False
    lineage: Annotated[bytes, Since(3)] = b""  # Set if and only if the key is multi-Region: `MultiRegion.lineage`.

    @property
    def multi_region(self) -> bool | None:
        """The request's field, for audit records."""
        return bool(self.lineage) or None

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
    bypasses_lockout_check: Annotated[bool, Since(2)] = False  # If true, the policy may lock the caller out.


class EnableKeyRotation(Body, frozen=True, tag=13):
    key: str
    period_days: int


class DisableKeyRotation(Body, frozen=True, tag=14):
    key: str


class RotateKeyOnDemand(Body, frozen=True, tag=15):
    grows: ClassVar[bool] = True

    key: str
    backing: NewBackingKey | None  # None if the proposer could not find the key. `apply` then returns the error.


class CompleteKeyDeletion(Body, frozen=True, tag=32):
    """Internal: destroys a key after its waiting period. `deletion_at` is the deletion date that the proposer saw."""

    key_id: KeyId
    deletion_at: ClusterTime


class RotateKeyAutomatically(Body, frozen=True, tag=33):
    """Internal: rotates a key that is due. `replaces` is the id of the current backing key, as the proposer saw it."""

    key_id: KeyId
    replaces: bytes
    backing: NewBackingKey


class Tick(Body, frozen=True, tag=34):
    """Internal, without fields: advances the time by its stamp, and cleans up a batch of expired rows."""


class CountKeys(Body, frozen=True, tag=35):
    """Internal, without fields: counts the next batch of rows that predate quotas (quotas.py, row_charges.py)."""

    since: ClassVar[int] = 2


class ForgetChanges(Body, frozen=True, tag=36):
    """Internal: deletes the journal rows of the writes in `events`, whose audit records are now on a node's disk."""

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
    # Release 0.1.0 put (generation, HPKE wrap to wrap_key) here. Later releases leave it empty.
    wraps: tuple[tuple[int, bytes], ...]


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
    """Consumes the join token and pins the node's keys. The leader then adds the node to Raft's membership."""

    token_id: bytes
    member: NewMember
    reads: Annotated[int, Since(2)] = FIRST  # The newest region version that the node's release can read.


class BeginRemoveMember(Body, frozen=True, tag=67):
    node: NodeId
    stolen: Annotated[bool, Since(2)] = False


class CreateAccessKey(Body, frozen=True, tag=68):
    access_key: NewAccessKey


class DeactivateAccessKey(Body, frozen=True, tag=69):
    access_key_id: str


class ConfirmTime(Body, frozen=True, tag=70):
    """An operator confirms that the clocks are right, which lifts the hold on destruction after a clock jump."""


class SetAccountQuota(Body, frozen=True, tag=72):
    """Updates an account's quota. A field that is None leaves that limit unchanged."""

    since: ClassVar[int] = 2

    account: AccountId
    keys_max: int | None
    aliases_max: int | None
    bytes_max: int | None


class UpdateMemberAddresses(Body, frozen=True, tag=71):
    """Internal: announces the new addresses of a member that restarted with different ones."""

    node: NodeId
    peer_address: str
    native_address: str
    aws_address: str


class RegisterHybridKey(Body, frozen=True, tag=73):
    """Internal: announces the public key to which future domain keys are wrapped for a member."""

    since: ClassVar[int] = 2

    node: NodeId
    public_key: bytes
    # The member's sealed file has every generation in use, up to this one.
    generation: Annotated[int, Since(2)] = FIRST_GENERATION


class RecoverRegion(Body, frozen=True, tag=170):
    """Internal: an operator has told this member to continue alone, because most voters are permanently lost."""

    since: ClassVar[int] = 2

    node: NodeId


class RecoverAccessKey(Body, frozen=True, tag=171):
    """Internal: creates an operator's access key for someone who has a member's disk and seal."""

    since: ClassVar[int] = 2

    access_key: NewAccessKey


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

    since: ClassVar[int] = 2
    grows: ClassVar[bool] = True

    files: tuple[AnnouncedFile, ...]


class CreateDigestKey(Body, frozen=True, tag=81):
    """Internal: stores the key pair that signs audit digests. Only the first such command has any effect."""

    since: ClassVar[int] = 2

    public_key: bytes
    private_key_sealed: bytes

    def __repr__(self) -> str:
        return f"CreateDigestKey(public key of {len(self.public_key)} bytes)"


class BeginDigest(Body, frozen=True, tag=82):
    """Internal: fixes the content of an account's next audit digest, so that any leader would build the same one.

    If it replaces an unfinished digest that can't be uploaded, `instead_of` is that digest's end time, and otherwise 0.
    """

    since: ClassVar[int] = 2

    account: AccountId
    bucket: str
    prefix: str
    instead_of: ClusterTime


class EndDigest(Body, frozen=True, tag=83):
    """Internal: reports that an audit digest started by `BeginDigest`, identified by its end time, is uploaded."""

    since: ClassVar[int] = 2

    account: AccountId
    end: ClusterTime
    sha256: bytes
    signature: bytes


class NoteKeyUses(Body, frozen=True, tag=84):
    """Internal: reports when a node last used these keys."""

    since: ClassVar[int] = 2
    grows: ClassVar[bool] = True

    uses: tuple[tuple[KeyId, KeyUseRecord], ...]


class SetRecoveryKey(Body, frozen=True, tag=160):
    """Sets the recovery key, to which all later backups are encrypted."""

    since: ClassVar[int] = 2

    public_key: bytes
    authentication_sealed: bytes
    wraps: tuple[tuple[int, bytes], ...]  # Each domain key generation, wrapped to the public key.
    replaces: bytes  # The current recovery public key, or empty if there is none.

    def __repr__(self) -> str:
        return f"SetRecoveryKey(public key of {len(self.public_key)} bytes)"


class RestoreRegion(Body, frozen=True, tag=161):
    """Internal: starts a new region from a backup's state. It must be the first command after that state."""

    since: ClassVar[int] = 2

    after: LogIndex  # The last log index in the backup.
    member: NewMember
    access_key: NewAccessKey
    backup_time: Annotated[ClusterTime, Since(3)] = ClusterTime(0)  # The stamp of the backup's last command.


class ConfirmRestore(Body, frozen=True, tag=162):
    """An operator confirms that revocations made since the backup have been repeated. Older access keys work again."""

    since: ClassVar[int] = 2


class RecordBackup(Body, frozen=True, tag=163):
    """A client has stored and verified a backup. The fields are from the backup's header."""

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
    CommandBody = Union[tuple(Body.__subclasses__())]  # noqa: UP007  # The only way to build a union from a tuple.
    """The union of all command bodies, here and in the imported modules. A decoder tells them apart by their tags."""


class Command(Part, frozen=True):
    """A complete command: its body, and the fields that all commands share."""

    version: int
    request_id: bytes  # 16 bytes, unique per principal. With NO_REQUEST_ID the outcome is not stored for retries.
    caller: Caller
    params_hash: bytes  # 32 bytes: `hash_parameters`.
    # The running time of the newest entry that the node had applied when it received the request. UNDATED for internal
    # commands.
    asked: RunningTime
    body: CommandBody


class _Beginning(Part, frozen=True):
    """The leading fields of a command, which `caller_of` decodes without the body."""

    version: int
    request_id: bytes
    caller: Caller


class Payload(Struct, frozen=True):
    """A decoded log payload."""

    time: ClusterTime
    running_ns: int
    command: Command


class Receipt(Part, frozen=True):
    """Identifies an executed write, for its audit record. A retry gets the receipt of the first attempt."""

    event: bytes  # The key of its row in the journal.
    time: ClusterTime
    access_key_id: str  # This and `source` are from the attempt that was executed.
    source: str
    resources: tuple[str, ...] = ()  # ARNs of the keys and roles that it was authorised for or created.
    unique_ids: Annotated[tuple[tuple[str, str], ...], Since(4)] = ()  # Of the users, roles and groups named, by ARN.


class Outcome(Part, frozen=True):
    """The result of applying a command. Exactly one of `ok` and `error_code` is set."""

    ok: bytes | None = None  # The operation's response, msgpack.
    error_code: str | None = None
    error_message: str = ""
    receipt: Annotated[Receipt | None, Since(3)] = None  # Set if the command is in the journal.

    def error(self) -> KmsError | None:
        """Returns the rejection as an exception to raise, or None on success."""
        return None if self.error_code is None else error_of(self.error_code, self.error_message)


_ENCODER = msgspec.msgpack.Encoder()
_COMMAND_DECODER = msgspec.msgpack.Decoder(Command)
_BEGINNING_DECODER = msgspec.msgpack.Decoder(_Beginning)
_OUTCOME_DECODER = msgspec.msgpack.Decoder(Outcome)


def hash_parameters(operation: str, request: Any) -> bytes:
    """Hashes an operation and its parameters. The hash is stored with the request id, and a retry must match it.

    Secrets are left out, because anyone with a copy of the disk could otherwise guess a password from its hash.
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
    """Raises UnsupportedOperationException if the command, or one of its fields, needs a later region version."""
    if version_of(body) > version:
        raise UnsupportedOperationException(
            "The region can't do this before all of its nodes run a release that can: see `keycluster status`"
        )


def decode_command(command: bytes, version: int = KNOWN.newest) -> Command:
    """Decodes a command by the rules of the given region version. Raises `CommandMalformed`.

    Each command has exactly one valid encoding, which is checked by encoding it again. Otherwise msgspec would skip
    extra fields that a newer version appended to an array, and nodes of different versions could apply the same command
    differently. For the same reason, a command of a later version than the region's counts as malformed.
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
    """Decodes a log payload by the rules of the given region version. Raises `CommandMalformed`."""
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
