"""The envelope of a command in the log, the stamp that the leader prepends to it, and the outcome of applying it.

    log payload = stamp version 1 byte (1) ‖ cluster time u64 ‖ running time u64 ‖ command          (big-endian)
    command     = msgpack array [version, request id, caller, parameters' hash, running time when received, body]

docs/internals/formats.md, "Log command", has the layout byte by byte, with test vectors.

A command is self-contained: it has all ids, random bytes and sealed secrets, and its stamp has the time. `apply`
therefore computes the same result at every node. A command never contains plaintext key material.

Key references (`key`) are stored as the caller wrote them. `apply` resolves them, so that errors, too, follow the order
of the log.

A caller's command has a timestamp, `asked`. `apply` rejects a command that was in flight for too long (requests.py).
*Internal* commands are those that a node proposes on the region's own behalf (`Caller.is_region`).
"""

import struct
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, Final, Union

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from keycluster.cluster import features
from keycluster.cluster.schema.command_parts import Body, Part
from keycluster.cluster.schema.iam.credentials import LoginCertificate, WebIdentity
from keycluster.cluster.schema.iam.identities import IdentityKind
from keycluster.cluster.schema.iam.issuers import issuer_name
from keycluster.cluster.schema.operations import COMMANDS
from keycluster.cluster.types import AccountId, ClusterTime, RunningTime
from keycluster.cluster.versions import KNOWN, Since, encode, version_of
from keycluster.cluster.wire.arn import account_of
from keycluster.cluster.wire.denial import Denial
from keycluster.cluster.wire.errors import KmsError, UnsupportedOperationException, error_of
from keycluster.cluster.wire.shape import without_secrets

STAMP_VERSION = 1
COMMAND_VERSION = 1
REQUEST_ID_BYTES = 16
PARAMS_HASH_BYTES = 32
NO_REQUEST_ID = bytes(REQUEST_ID_BYTES)  # For internal commands, whose outcomes are not stored for retries.
NO_PARAMS_HASH = bytes(PARAMS_HASH_BYTES)
UNDATED = RunningTime(0)  # For internal commands, whose age is not checked.
COMMAND_BYTES_MAX = 262_144  # The largest is a CreateKey: policy, description and 50 tags can take 140 KiB.
TIME_MAX = ClusterTime(2**62)  # In the year 2116. Any time scheduled from it still fits a u64.

_STAMP = struct.Struct(">BQQ")
STAMP_BYTES = _STAMP.size


if TYPE_CHECKING:
    CommandBody = Body
else:
    CommandBody = Union[tuple(COMMANDS)]  # noqa: UP007  # The only way to build a union from a tuple.
    """The union of all command bodies. A decoder tells them apart by their tags."""


_ENCODER = msgspec.msgpack.Encoder()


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
    # subject, separated by newlines because each may contain colons. For a certificate: `LoginCertificate.identity`.
    identity: Annotated[str, Since(2)] = ""
    secure: Annotated[bool, Since(features.SECURE_TRANSPORT.since)] = False
    """Whether the request arrived over TLS, for policy conditions."""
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
        """Whether the caller presented an identity token or a certificate. It can only start a session."""
        return not self.access_key_id and bool(self.identity)

    @property
    def is_root(self) -> bool:
        """Whether the caller is its account's root. Any other caller needs a policy that allows the request."""
        return not self.identity and self.principal.endswith(":root")

    def known_in(self, version: int) -> Caller:
        """Returns the caller as a region of this version encodes it: version 1 can't record the use of TLS."""
        return replace(self, secure=self.secure and version >= features.SECURE_TRANSPORT.since)

    @property
    def requester(self) -> str:
        """The principal's ARN and unique id, from which event ids are derived."""
        return f"{self.principal} {self.identity}" if self.identity else self.principal

    def request_scope(self, version: int) -> str:
        """Returns the name within which request ids are unique. All credentials of a principal share it.

        A user's leaves out the ARN, so that a retry is still recognised after a rename.
        """
        is_user = self.identity.startswith(IdentityKind.USER.value)
        return self.identity if is_user and version >= features.RETRY_CREDENTIALS.since else self.requester


def region_caller(source: str) -> Caller:
    """Returns the caller of internal commands. `source` is the id of the node that proposes them."""
    return Caller(account=AccountId(""), principal="region", access_key_id="", credential_version=0, source=source)


def web_identity_caller(account: AccountId, web_identity: WebIdentity, source: str) -> Caller:
    """Returns the caller for a verified identity token. `account` is that of the requested role or binding."""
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


def certificate_caller(certificate: LoginCertificate, source: str) -> Caller:
    """Returns the caller for a certificate. Its account is that of the trust anchor."""
    return Caller(
        AccountId(account_of(certificate.anchor_arn)),
        certificate.anchor_arn,
        access_key_id="",
        credential_version=0,
        source=source,
        identity=certificate.identity,
        token_digest=certificate.fingerprint,
    )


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


class _BodyTag(Part, frozen=True):
    tag: int


class _Tagged(Part, frozen=True):
    """A command of which `tag_of` decodes nothing but the body's tag."""

    version: msgspec.Raw
    request_id: msgspec.Raw
    caller: msgspec.Raw
    params_hash: msgspec.Raw
    asked: msgspec.Raw
    body: _BodyTag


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
    era: Annotated[int, Since(4)] = 0  # The `ClockRecord.era` of `time`.
    trails: Annotated[tuple[str, ...], Since(5)] = ()
    """The accounts that get a copy of the record even if they own none of `resources`. "" is the region's trail."""
    approved_by: Annotated[tuple[str, ...], Since(8)] = ()  # The names of the officers who approved it.


class Outcome(Part, frozen=True):
    """The result of applying a command. Exactly one of `ok` and `error_code` is set."""

    ok: bytes | None = None  # The operation's response, msgpack.
    error_code: str | None = None
    error_message: str = ""
    receipt: Annotated[Receipt | None, Since(3)] = None  # Set if the command is in the journal.
    denial: Annotated[Denial | None, Since(4)] = None  # Set if a policy denied the command.

    def error(self) -> KmsError | None:
        """Returns the rejection as an exception to raise, or None on success."""
        if self.error_code is None:
            return None
        error = error_of(self.error_code, self.error_message)
        error.denial = self.denial
        return error


_COMMAND_DECODER = msgspec.msgpack.Decoder(Command)
_BEGINNING_DECODER = msgspec.msgpack.Decoder(_Beginning)
_TAG_DECODER = msgspec.msgpack.Decoder(_Tagged)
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


NOT_YET_TEXT: Final = "The region can't do this before all of its nodes run a release that can: see `keycluster status`"


def check_version(body: CommandBody, version: int) -> None:
    """Raises UnsupportedOperationException if the command, or one of its fields, needs a later region version."""
    if version_of(body) > version:
        raise UnsupportedOperationException(NOT_YET_TEXT)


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
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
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
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def tag_of(command: bytes) -> int:
    """An encoded command's tag, without decoding the body. -1 for bytes that are not a command."""
    try:
        return _TAG_DECODER.decode(command).body.tag
    except msgspec.DecodeError, RecursionError:
        return -1


def stamp(command: bytes, time: ClusterTime, running_ns: int) -> bytes:
    """Builds the log payload of an encoded command. `running_ns` is the region's running time (`RunningTime`)."""
    return _STAMP.pack(STAMP_VERSION, time, running_ns) + command


def time_of(payload: bytes) -> int:
    """Returns the time in a log payload's stamp, without decoding the command. 0 if it has no stamp."""
    return int(_STAMP.unpack_from(payload)[1]) if len(payload) >= STAMP_BYTES else 0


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
    except msgspec.DecodeError, UnicodeDecodeError:
        raise CommandMalformed("not an outcome") from None
