"""The backup file of an HSM cluster (docs/internals/formats.md, "Backup of an HSM cluster").

    magic ‖ version u8 ‖ frame(header) ‖ frame(chunk)… ‖ frame("") ‖ frame(signature)      frame(x) = length u32 ‖ x

The first chunk holds the cluster's masking keys, themselves wrapped, and the others hold signed records. A member
encrypts the chunks, so the officer who fetches a backup can't remove records from it, not even with the CA's key. The
member's signature lets anybody check the file without decrypting it.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature, InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_der_private_key, load_der_public_key
from cryptography.x509 import InvalidVersion
from msgspec import Struct

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.environment import Entropy, WrapError
from keycluster.cluster.wire.approvals import NONCE_BYTES
from keycluster.cluster.wire.hsm_custody import RecoveryKeyFact
from keycluster.cluster.wire.hsm_device_keys import DeviceKey
from keycluster.cluster.wire.hsm_facts import OFFICER, Fact, FactKind, MemberFact
from keycluster.node.common.hsm_protocol.ca_chain import CaChain
from keycluster.node.common.hsm_protocol.facts import (
    RecordRefused,
    check_record,
    content_of,
    is_kmip_object,
    needed_device_keys,
)
from keycluster.node.common.identity.pki import CertificateRefused, public_key_of
from keycluster.node.common.identity.recovery_key import OpenRecoveryKey
from keycluster.node.hsm.custody.recovery_key import RecoveredSecrets, open_recovery_key

MAGIC: Final = b"KCHSMB\x00"
VERSION: Final = 3
"""The newest version of the backup format.

Version 3 names device keys. A backup without any gets version 2, which has the layout of version 1.
"""
LABEL: Final = b"keycluster/hsm/backup/1"
FILE_KEY_BYTES: Final = 32
LENGTH_BYTES: Final = 4
CHUNK_BYTES: Final = 128 << 10
"""The size at which a chunk of records is closed, so that each chunk fits into one response of the link."""
RECORD_OVERHEAD_BYTES: Final = 256
_MALFORMED: Final = (
    msgspec.MsgspecError, ValueError, RecursionError, RecordRefused, CertificateRefused, InvalidSignature,
    UnsupportedAlgorithm, InvalidVersion,
)  # fmt: skip
_COUNTED: Final = {
    FactKind.KEY: "key store keys",
    FactKind.APPLICATION_OBJECT: "application keys and certificates",
    FactKind.USER: "user records",
    FactKind.CRYPTO_USER: "user records",
}


class BackupInvalid(Exception):
    """A file isn't an intact backup. The message is one line, to be printed after the file's name."""


class BackupHeader(Struct, frozen=True, array_like=True):
    """The part of a backup that isn't encrypted."""

    cluster_id: str
    ca: bytes
    backup_id: bytes
    created_at: int
    """The backup's creation time in nanoseconds since 1970, by the member's clock."""
    member: Fact
    """The record of the member that wrote and signed the file."""
    recovery_key: Fact
    file_key: bytes
    """The chunks' AES-256-GCM key, encrypted to the recovery key's `file_public_key`."""
    counts: dict[str, int]
    device_keys: tuple[DeviceKey, ...] = ()
    """The device keys that the records need, beginning with the current one. Absent before version 3."""


@dataclass(frozen=True, slots=True)
class BackupFile:
    """A parsed backup whose signatures have been verified against the CA certificate in the backup's own header.

    The caller must still check that this CA is the expected one.
    """

    header: BackupHeader
    header_digest: bytes
    chunks: Sequence[memoryview] = field(repr=False)

    @property
    def member(self) -> MemberFact:
        return content_of(self.header.member, MemberFact)

    @property
    def recovery_key(self) -> RecoveryKeyFact:
        return content_of(self.header.recovery_key, RecoveryKeyFact)

    @property
    def recovery_key_id(self) -> str:
        return recovery_key_id(self.recovery_key.file_public_key)


@dataclass(frozen=True, slots=True)
class OpenBackup:
    """A decrypted backup of an HSM cluster. The individual keys in the backup are still wrapped."""

    file: BackupFile
    secrets: RecoveredSecrets
    masking_keys: bytes = field(repr=False)
    records: Sequence[Fact] = field(repr=False)


def new_header(
    records: Sequence[Fact], *, member: Fact, recovery_key: Fact, cluster_id: str, ca: bytes, now: int, entropy: Entropy
) -> tuple[BackupHeader, bytes]:
    """Returns a new backup's header, and the random key with which to encrypt the file. Raises `WrapError`.

    The header contains that key, encrypted to the cluster's recovery key.
    """
    file_key = entropy.random_bytes(FILE_KEY_BYTES)
    wrapped = entropy.wrap(file_key, to=content_of(recovery_key, RecoveryKeyFact).file_public_key, info=LABEL)
    nouns = ("KMIP objects" if is_kmip_object(fact) else _COUNTED.get(fact.kind, "other records") for fact in records)
    backup_id, counts = entropy.random_bytes(NONCE_BYTES), dict(sorted(Counter(nouns).items()))
    header = BackupHeader(
        cluster_id, ca, backup_id, now, member, recovery_key, wrapped, counts, needed_device_keys(records)
    )
    return header, file_key


def write_backup(
    header: BackupHeader, records: Sequence[Fact], *, masking_keys: bytes, file_key: bytes, private_key: bytes
) -> Iterator[bytes]:
    """Yields the bytes of an HSM cluster's backup file, in parts.

    `records` and the already wrapped `masking_keys` are encrypted with `file_key`. The file is signed with
    `private_key`, the identity key of the HSM node that writes it.
    """
    encoded = msgspec.msgpack.encode(header if header.device_keys else msgspec.structs.astuple(header)[:-1])
    cipher, aad, digest = AESGCM(file_key), hashlib.sha256(encoded).digest(), hashlib.sha256()

    def signed_parts() -> Iterator[bytes]:
        version = VERSION if header.device_keys else 2
        yield MAGIC + bytes([version]) + _frame(encoded)
        yield _frame(cipher.encrypt(_nonce(0, is_last=not records), masking_keys, aad))
        start = size = number = 0
        for end, record in enumerate(records, start=1):
            size += len(record.content) + RECORD_OVERHEAD_BYTES
            if size >= CHUNK_BYTES or end == len(records):
                number += 1
                nonce = _nonce(number, is_last=end == len(records))
                yield _frame(cipher.encrypt(nonce, msgspec.msgpack.encode(records[start:end]), aad))
                start, size = end, 0
        yield _frame(b"")

    for part in signed_parts():
        digest.update(part)
        yield part
    key = load_der_private_key(private_key, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    yield _frame(key.sign(LABEL + digest.digest(), ec.ECDSA(SHA256(), deterministic_signing=True)))


def read_backup(content: bytes) -> BackupFile:
    """Parses a backup, and verifies its signatures. Raises `BackupInvalid`."""
    if not content.startswith(MAGIC) or content == MAGIC:
        raise BackupInvalid("it is not a backup of an HSM cluster")
    if not 1 <= content[len(MAGIC)] <= VERSION:
        raise BackupInvalid(f"it has format version {content[len(MAGIC)]}: upgrade keycluster to read it")
    frames = _frames(memoryview(content)[len(MAGIC) + 1 :])
    if len(frames) < 4 or frames[-2]:
        raise BackupInvalid("the backup is truncated or damaged")
    try:
        header = msgspec.msgpack.decode(frames[0], type=BackupHeader)
        backup = BackupFile(header, hashlib.sha256(frames[0]).digest(), frames[1:-2])
        _verify(backup, memoryview(content)[: -LENGTH_BYTES - len(frames[-1])], bytes(frames[-1]))
    except _MALFORMED:
        raise BackupInvalid("the backup is damaged or was modified: its signature doesn't match") from None
    return backup


def open_backup(backup: BackupFile, key: OpenRecoveryKey, *, entropy: Entropy) -> OpenBackup:
    """Decrypts a backup, and verifies every record in it. Raises `BackupInvalid`.

    `key` is the key that was reconstructed from the custodians' secret shares.
    """
    header, last = backup.header, len(backup.chunks) - 1
    try:
        secrets = open_recovery_key(
            backup.recovery_key, key, cluster_id=header.cluster_id, ca=header.ca, entropy=entropy
        )
        cipher = AESGCM(entropy.unwrap(header.file_key, key_pair=key.key_pair, info=LABEL))
        chunks = (
            cipher.decrypt(_nonce(number, is_last=number == last), chunk, backup.header_digest)
            for number, chunk in enumerate(backup.chunks)
        )
        masking_keys = next(chunks)
        records = [fact for chunk in chunks for fact in msgspec.msgpack.decode(chunk, type=list[Fact])]
        members = (fact for fact in records if fact.kind is FactKind.MEMBER)
        keys = {fact.name.decode(): content_of(fact, MemberFact).identity_key for fact in members}
        keys[OFFICER] = public_key_of(header.ca)
        chain = CaChain.ending_in(header.ca, records, cluster_id=header.cluster_id)
        for fact in records:
            if fact not in chain.records:
                check_record(fact, cluster_id=header.cluster_id, key_of=keys.get)
                chain.check_generation(fact)
        secrets = replace(secrets, tenant=replace(secrets.tenant, rotations=chain.records))
    except RecordRefused as error:
        raise BackupInvalid(f"the backup is forged: {error}") from None
    except WrapError, InvalidTag, ValueError, msgspec.MsgspecError:
        raise BackupInvalid("the backup was modified: its content doesn't decrypt") from None
    return OpenBackup(backup, secrets, masking_keys, records)


def _verify(backup: BackupFile, signed: memoryview, signature: bytes) -> None:
    header = backup.header
    officer = {OFFICER: public_key_of(header.ca)}
    for fact, kind in ((header.member, FactKind.MEMBER), (header.recovery_key, FactKind.RECOVERY_KEY)):
        if fact.kind is not kind:
            raise RecordRefused("a record of the wrong kind")
        check_record(fact, cluster_id=header.cluster_id, key_of=officer.get)
    key = load_der_public_key(backup.member.identity_key)
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise InvalidSignature
    key.verify(signature, LABEL + hashlib.sha256(signed).digest(), ec.ECDSA(SHA256()))


def _frame(content: bytes) -> bytes:
    return len(content).to_bytes(LENGTH_BYTES, "big") + content


def _frames(content: memoryview) -> list[memoryview]:
    """Splits a backup's body into its length-prefixed frames.

    Raises `BackupInvalid` if a frame is truncated, or if more than the signature follows the empty end-of-data frame.
    """
    frames: list[memoryview] = []
    while content:
        end = LENGTH_BYTES + int.from_bytes(content[:LENGTH_BYTES], "big")
        if end > len(content) or (len(frames) > 1 and not frames[-2]):
            raise BackupInvalid("the backup is truncated or damaged")
        frames.append(content[LENGTH_BYTES:end])
        content = content[end:]
    return frames


def _nonce(number: int, *, is_last: bool) -> bytes:
    return number.to_bytes(11, "big") + bytes([is_last])
