"""The backup file format: a snapshot of the region's state, encrypted to its recovery key.

    file = magic 8 ‖ length u32 ‖ head ‖ parts ‖ SHA-256 of all before it 32                        (big-endian)

The head (header) identifies the region and contains the *secrets*: the region's domain key generations and 32 fresh
random bytes, wrapped to the recovery key with HPKE. Each part is the next `PART_BYTES` of the snapshot, encrypted with
AES-256-GCM using the part's number as the nonce.

    wrap info = b"keycluster/backup/1" ‖ region
    part key  = HKDF-SHA-256(fresh bytes ‖ authentication key, salt = SHA-256 of the file up to the head's end,
                             info = b"keycluster/backup/1"), 32 bytes

Every backup has its own part key, so a nonce is never reused with the same key. The part key depends on the whole head,
so the head can't be modified, and on the authentication key, so only the region's nodes can have written the file
(`recovery_key.py`).

The final 32 bytes don't protect against an attacker. They let anyone check without a key that the file is intact.
"""

import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Annotated, Final, override

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta, Struct

from keycluster.cluster.crypto.hierarchy import Generations
from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.raft.messages import SnapshotMeta
from keycluster.cluster.schema.region.records import TimelineFork
from keycluster.cluster.types import ClusterTime, LogIndex
from keycluster.cluster.versions import Since, encode
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey, RecoveryKey
from keycluster.node.common.seals.sealing import GenerationKey, GenerationNumber

MAGIC: Final = b"KCBACK\x00\x01"
LABEL: Final = b"keycluster/backup/1"
PART_BYTES: Final = 786_432
"""Size of one part of a backup, chosen to fit in a native API frame."""
TAG_BYTES: Final = 16
HASH_BYTES: Final = 32
SECRET_BYTES: Final = 32
HEAD_BYTES_MAX: Final = 65_536
SNAPSHOT_BYTES_MAX: Final = 2**44
_LENGTH: Final = struct.Struct(">I")
PREFIX_BYTES: Final = len(MAGIC) + _LENGTH.size
START_BYTES_MAX: Final = PREFIX_BYTES + HEAD_BYTES_MAX


class BackupRefused(Exception):
    """The file is not a backup, is incomplete, or can't be decrypted. The message is one line for the operator."""


class BackupHead(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A backup's header, which is readable without a key."""

    region: str
    version: int  # The region's version. Only a release that supports it can restore the backup.
    taken: ClusterTime
    index: LogIndex
    snapshot_bytes: Annotated[int, Meta(ge=1, le=SNAPSHOT_BYTES_MAX)]
    recovery_key: str  # The recovery key's id.
    wrapped: bytes  # `BackupSecrets`, wrapped to the recovery key.
    region_id: Annotated[str, Since(3)] = ""  # Empty before version 3, or if a 0.2.0 client requested the backup.
    era: Annotated[int | None, Since(4)] = None  # Tells this history's log indexes from a restored copy's.
    fork: Annotated[TimelineFork | None, Since(5)] = None  # In an archive, the origin of the snapshot's timeline.

    @property
    def parts(self) -> int:
        return -(-self.snapshot_bytes // PART_BYTES)

    @property
    def origin(self) -> BackupOrigin:
        return BackupOrigin(self.region, self.region_id, self.recovery_key)


@dataclass(frozen=True, slots=True)
class BackupOrigin:
    """Identifies a region by the fields that appear in its backups' headers."""

    region: str
    region_id: str
    recovery_key: str

    def made(self, head: BackupHead) -> bool:
        """Whether the backup provably belongs to this region.

        If the backup or the region has no region id, their recovery keys are compared instead: each is generated for
        one region.
        """
        if head.region != self.region:
            return False
        if head.region_id and self.region_id:
            return head.region_id == self.region_id
        return head.recovery_key == self.recovery_key

    @override
    def __str__(self) -> str:
        known_by = f"id {self.region_id}" if self.region_id else f"recovery key {self.recovery_key}"
        return f"the region {self.region} with {known_by}"


class BackupSecrets(Struct, frozen=True, array_like=True):
    fresh: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    # In ascending order.
    generations: Annotated[tuple[tuple[GenerationNumber, GenerationKey], ...], Meta(min_length=1)]
    snapshot: SnapshotMeta

    @override
    def __repr__(self) -> str:
        return f"BackupSecrets(generations={[number for number, _ in self.generations]})"


_heads: Final = msgspec.msgpack.Decoder(BackupHead)
_secrets: Final = msgspec.msgpack.Decoder(BackupSecrets)


@dataclass(frozen=True, slots=True)
class PartCipher:
    """Encrypts and decrypts the parts of one backup."""

    key: AESGCM

    def seal(self, number: int, plain: bytes) -> bytes:
        return self.key.encrypt(_nonce(number), plain, None)

    def open(self, number: int, part: bytes) -> bytes:
        """Decrypts one part. Raises `BackupRefused` if it isn't authentic."""
        try:
            return self.key.decrypt(_nonce(number), part, None)
        except InvalidTag:
            raise BackupRefused(
                "it can't be decrypted: it was modified, or wasn't created by this recovery key's region"
            ) from None


def begin_backup(
    key: RecoveryKey,
    *,
    region: str,
    version: int,
    taken: ClusterTime,
    snapshot: SnapshotMeta,
    snapshot_bytes: int,
    generations: Generations,
    entropy: Entropy,
    region_id: str = "",
    era: int | None = None,
    fork: TimelineFork | None = None,
) -> tuple[bytes, PartCipher]:
    """Returns the start of a backup file, up to the end of its header, and the cipher for its parts."""
    secrets = BackupSecrets(entropy.random_bytes(SECRET_BYTES), generations, snapshot)
    head = BackupHead(
        region=region,
        version=version,
        taken=taken,
        index=snapshot.index,
        snapshot_bytes=snapshot_bytes,
        recovery_key=recovery_key_id(key.public_key),
        wrapped=entropy.wrap(encode(secrets), to=key.public_key, info=_wrap_info(region)),
        region_id=region_id,
        era=era,
        fork=fork,
    )
    encoded = encode(head)
    beginning = MAGIC + _LENGTH.pack(len(encoded)) + encoded
    return beginning, part_cipher(secrets.fresh, key.authentication_key, beginning, LABEL)


def head_length(prefix: bytes) -> int:
    """Returns the header's length, given the file's first `PREFIX_BYTES` bytes. Raises `BackupRefused`."""
    if len(prefix) != PREFIX_BYTES or not prefix.startswith(MAGIC[:-1]):
        raise BackupRefused("it is not a region backup")
    if not prefix.startswith(MAGIC):
        raise BackupRefused("it has a format that this release doesn't support: install a newer one")
    (length,) = _LENGTH.unpack_from(prefix, len(MAGIC))
    if not 0 < length <= HEAD_BYTES_MAX:
        raise BackupRefused("its header is damaged")
    return int(length)


def read_head(beginning: bytes) -> BackupHead:
    """Decodes the header from the bytes that `begin_backup` returned. Raises `BackupRefused`."""
    try:
        head = _heads.decode(beginning[PREFIX_BYTES:])
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise BackupRefused("its header is damaged") from None
    if encode(head) != beginning[PREFIX_BYTES:]:
        raise BackupRefused("its header is damaged")
    return head


def head_at_start(start: bytes) -> BackupHead:
    """Decodes the header from a file's first `START_BYTES_MAX` bytes. Raises `BackupRefused`."""
    return read_head(start[: PREFIX_BYTES + head_length(start[:PREFIX_BYTES])])


def open_backup(beginning: bytes, key: OpenRecoveryKey, *, entropy: Entropy) -> tuple[BackupSecrets, PartCipher]:
    """Unwraps a backup's secrets and derives the cipher for its parts. Raises `BackupRefused`.

    The file is proven to come from the region only once a part has been decrypted.
    """
    head = read_head(beginning)
    given = recovery_key_id(key.key_pair.public)
    if head.recovery_key != given:
        raise BackupRefused(f"it needs the shares of recovery key {head.recovery_key}, but these belong to {given}")
    try:
        secrets = _secrets.decode(entropy.unwrap(head.wrapped, key_pair=key.key_pair, info=_wrap_info(head.region)))
    except WrapError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        raise BackupRefused("it can't be decrypted: its header was modified") from None
    return secrets, part_cipher(secrets.fresh, key.authentication_key, beginning, LABEL)


def _wrap_info(region: str) -> bytes:
    return LABEL + region.encode()


def part_cipher(fresh: bytes, authentication_key: bytes, beginning: bytes, label: bytes) -> PartCipher:
    """Derives the cipher for a file that begins with these bytes. Each format has its own `label`."""
    derivation = HKDF(algorithm=SHA256(), length=32, salt=sha256(beginning).digest(), info=label)
    return PartCipher(AESGCM(derivation.derive(fresh + authentication_key)))


def _nonce(number: int) -> bytes:
    return number.to_bytes(12, "big")


@dataclass(frozen=True, slots=True)
class OpenedBackup:
    """A region's state, opened with its recovery key."""

    region: str
    snapshot: SnapshotMeta
    snapshot_bytes: int
    generations: Generations = field(repr=False)
    content: Callable[[], Iterable[bytes]] = field(repr=False)
    """Yields the snapshot file in parts. Raises `BackupRefused` for a part that isn't authentic."""
    from_archive: bool = False
