"""Backup files: decryption, and detection of tampering."""

import os
from pathlib import Path

import pytest

from keycluster.cluster.crypto.recovery_key_id import recovery_key_id
from keycluster.cluster.raft.messages import Membership, SnapshotMeta
from keycluster.cluster.types import ClusterTime, LogIndex, NodeId, Term
from keycluster.cluster.versions import KNOWN
from keycluster.node.common.identity.recovery_key import RecoveryKey, derive_recovery_key
from keycluster.node.common.system.environment import RealDisk, RealEntropy
from keycluster.node.kms.upkeep.backup.file import BackupFile
from keycluster.node.kms.upkeep.backup.format import PART_BYTES, BackupRefused, begin_backup
from tests.support.format_vectors import format_vectors

KEY = derive_recovery_key(b"\1" * 32)
OTHER = derive_recovery_key(b"\2" * 32)
GENERATIONS = ((1, b"\3" * 32), (2, b"\4" * 32))
SNAPSHOT = SnapshotMeta(LogIndex(7), Term(2), Membership((NodeId("a"),)), None)
CONTENT = os.urandom(PART_BYTES) + b"the rest of the state"
DISK, ENTROPY = RealDisk(), RealEntropy()


def write_backup(
    path: Path, key: RecoveryKey = KEY.for_nodes, content: bytes = CONTENT, version: int = KNOWN.newest
) -> bytes:
    """Writes a backup as a client does, and returns the file's content."""
    from hashlib import sha256

    beginning, cipher = begin_backup(
        key,
        region="us-east-1",
        version=version,
        taken=ClusterTime(5),
        snapshot=SNAPSHOT,
        snapshot_bytes=len(content),
        generations=GENERATIONS,
        entropy=ENTROPY,
    )
    parts = [content[at : at + PART_BYTES] for at in range(0, len(content), PART_BYTES)]
    whole = beginning + b"".join(cipher.seal(number, part) for number, part in enumerate(parts))
    whole += sha256(whole).digest()
    path.write_bytes(whole)
    return whole


def opened(path: Path) -> bytes:
    return b"".join(BackupFile.read(path, DISK).open(KEY, disk=DISK, entropy=ENTROPY).content())


@pytest.mark.parametrize("size", [1, PART_BYTES, PART_BYTES + 1])
def test_a_backup_opens_with_its_recovery_key(tmp_path: Path, size: int) -> None:
    """It gives the state, and the domain keys without which that is of no use."""
    write_backup(tmp_path / "b", content=CONTENT[:size])
    file = BackupFile.read(tmp_path / "b", DISK)
    backup = file.open(KEY, disk=DISK, entropy=ENTROPY)
    assert (backup.generations, backup.snapshot) == (GENERATIONS, SNAPSHOT)
    assert opened(tmp_path / "b") == CONTENT[:size]
    assert (file.head.region, file.head.recovery_key) == ("us-east-1", recovery_key_id(KEY.key_pair.public))


def test_a_backup_shows_no_secret(tmp_path: Path) -> None:
    whole = write_backup(tmp_path / "b")
    assert not any(secret in whole for secret in (GENERATIONS[0][1], GENERATIONS[1][1], CONTENT[-16:]))


def test_another_recovery_key_is_told_from_the_right_one(tmp_path: Path) -> None:
    write_backup(tmp_path / "b")
    with pytest.raises(BackupRefused, match=f"needs the shares of recovery key {recovery_key_id(KEY.key_pair.public)}"):
        BackupFile.read(tmp_path / "b", DISK).open(OTHER, disk=DISK, entropy=ENTROPY)


def test_a_backup_that_a_stranger_made_is_refused(tmp_path: Path) -> None:
    """The public key isn't secret, but a file forged without the authentication key doesn't open."""
    write_backup(tmp_path / "b", RecoveryKey(KEY.key_pair.public, b"\5" * 32))
    with pytest.raises(BackupRefused, match="wasn't created by this recovery key's region"):
        opened(tmp_path / "b")


@pytest.mark.slow
def test_every_damage_is_found_without_a_key(tmp_path: Path) -> None:
    """One changed byte anywhere, a cut anywhere, and bytes too many."""
    whole = write_backup(tmp_path / "b", content=b"small state")
    changed = tmp_path / "changed"
    for place in range(len(whole)):
        changed.write_bytes(whole[:place] + bytes((whole[place] ^ 1,)) + whole[place + 1 :])
        with pytest.raises(BackupRefused):
            BackupFile.read(changed, DISK)
    for size in (*range(0, 64), *range(64, len(whole), 97), len(whole) - 1):
        changed.write_bytes(whole[:size])
        with pytest.raises(BackupRefused):
            BackupFile.read(changed, DISK)
    changed.write_bytes(whole + b"\0")
    with pytest.raises(BackupRefused, match="is incomplete"):
        BackupFile.read(changed, DISK)


def test_a_changed_head_or_part_is_found_with_the_key(tmp_path: Path) -> None:
    """This holds even if the attacker recomputes the file's checksum."""
    from hashlib import sha256

    whole = write_backup(tmp_path / "b")
    for old, new in ((b"us-east-1", b"us-east-2"), (whole[-100:-90], bytes(10))):
        content = whole[:-32].replace(old, new)
        assert content != whole[:-32]
        (tmp_path / "b").write_bytes(content + sha256(content).digest())
        with pytest.raises(BackupRefused, match="can't be decrypted"):
            opened(tmp_path / "b")


def test_a_backup_of_a_newer_region_is_told(tmp_path: Path) -> None:
    """It is whole. To restore it takes a newer release."""
    write_backup(tmp_path / "b", content=b"x")
    BackupFile.read(tmp_path / "b", DISK).check_version()
    write_backup(tmp_path / "b", content=b"x", version=KNOWN.newest + 1)
    with pytest.raises(BackupRefused, match="install a newer one"):
        BackupFile.read(tmp_path / "b", DISK).check_version()


def test_other_files_are_no_backups(tmp_path: Path) -> None:
    for content, text in (
        (b"", "not a region backup"),
        (b"KCSEAL\0\1" + bytes(100), "not a region backup"),
        (b"KCBACK\0\2" * 9, "newer"),
    ):
        (tmp_path / "b").write_bytes(content)
        with pytest.raises(BackupRefused, match=text):
            BackupFile.read(tmp_path / "b", DISK)


def test_recovery_key_vector() -> None:
    """Checks the values that docs/internals/formats.md derives from the secret."""
    for vector in format_vectors("recovery key"):
        key = derive_recovery_key(vector["secret"])
        assert key.key_pair.private == vector["private key"]
        assert key.authentication_key == vector["authentication key"]
        assert recovery_key_id(key.key_pair.public) == vector["id"]


def test_backup_vector(tmp_path: Path) -> None:
    """docs/internals/formats.md: a whole file, which every later release must open."""
    for vector in format_vectors("backup"):
        (tmp_path / "b").write_bytes(vector["file"])
        key = derive_recovery_key(vector["secret"])
        backup = BackupFile.read(tmp_path / "b", DISK).open(key, disk=DISK, entropy=ENTROPY)
        assert dict(backup.generations) == {1: vector["generation 1"]}
        assert b"".join(backup.content()) == vector["snapshot"]
