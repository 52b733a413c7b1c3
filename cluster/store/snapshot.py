"""Snapshots: a new database with the state's rows (`structure.py`), followed by one page that authenticates it.

The last page, 4,096 bytes, is magic 8 ‖ generation u32 ‖ length of the meta u32 ‖ meta (msgpack of `SnapshotMeta`) ‖
zeros ‖ HMAC-SHA-256 32 over everything before it. SQLite takes its page count from the file's header and ignores the
extra page.

The MAC is checked before SQLite reads a byte, so SQLite never parses a file that no node of the region wrote. The rows
are checked as well, as at every start: the MAC proves who wrote the file, the set hash that it has all rows of its
index.
"""

import hmac
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from struct import Struct

import apsw
import msgspec

from keycluster.cluster.environment import Disk
from keycluster.cluster.invariant import require
from keycluster.cluster.raft.messages import SnapshotMeta
from keycluster.cluster.store.authentication import MAC_BYTES, NotAuthentic, StateAuthentication
from keycluster.cluster.store.database import PAGE_BYTES, Database
from keycluster.cluster.store.errors import SnapshotRefused, StoreDamaged, store_errors
from keycluster.cluster.store.rows import StateMeta, encode_meta, read_meta
from keycluster.cluster.store.structure import opened, rebuilt_copy
from keycluster.cluster.store.verification import verify_state

_MAGIC = b"kcsnap\x00\x01"
_HEAD = Struct(">8sII")
_BODY_BYTES = PAGE_BYTES - MAC_BYTES
_READ_BYTES = 1 << 20

_decode = msgspec.msgpack.Decoder(SnapshotMeta).decode
_encode = msgspec.msgpack.Encoder().encode


def write_snapshot(disk: Disk, path: Path, database: Database, authentication: StateAuthentication) -> SnapshotMeta:
    """Copies the rows of the database's newest commit to `path`. Replaces a file there once the copy is synced."""
    unfinished = path.with_name(path.name + ".unfinished")
    with database.connection() as source, store_errors(database.path), rebuilt_copy(disk, source, unfinished) as target:
        meta, authentication = read_meta(target, database.path, authentication)
        _mark_installed(target, meta, authentication)
    with store_errors(unfinished):
        _append_trailer(disk, unfinished, meta.snapshot, authentication)
        disk.rename(unfinished, path)
    return meta.snapshot


@contextmanager
def verified_snapshot(
    disk: Disk, path: Path, announced: SnapshotMeta, authentication: StateAuthentication
) -> Iterator[tuple[apsw.Connection, StateMeta, int]]:
    """Verifies a snapshot and opens it for copying. Yields the connection, its meta and the sum of its rows.

    Raises `SnapshotRefused` if the file doesn't verify or isn't the one `announced`.
    """
    try:
        with store_errors(path):
            _check_file(disk, path, announced, authentication)
        with store_errors(path), opened(disk, path, apsw.SQLITE_OPEN_READONLY) as connection:
            try:
                meta, total = verify_state(connection, path, authentication)
            except StoreDamaged as error:
                raise SnapshotRefused(path, str(error)) from None
            if meta.snapshot != announced:
                raise SnapshotRefused(path, "its content doesn't match its trailer")
            yield connection, meta, total
    except StoreDamaged as error:
        raise SnapshotRefused(path, str(error)) from error


def snapshot_generation(disk: Disk, path: Path) -> int:
    """Returns the domain key generation in a snapshot's trailer, unverified, or 0 if the file is too short."""
    size = disk.size(path)
    return int(_HEAD.unpack(disk.read_at(path, size - PAGE_BYTES, _HEAD.size))[1]) if size >= PAGE_BYTES else 0


def _mark_installed(target: apsw.Connection, meta: StateMeta, authentication: StateAuthentication) -> None:
    """Sets the copy's `installed_index`, so that `recovery.py` can tell that the state came from a snapshot."""
    meta = msgspec.structs.replace(meta, installed_index=meta.applied_index)
    record = authentication.seal_meta(encode_meta(meta))
    target.execute("UPDATE meta SET record = ? WHERE id = 1", (record,))


def _append_trailer(disk: Disk, path: Path, meta: SnapshotMeta, authentication: StateAuthentication) -> None:
    size = disk.size(path)
    require(size % PAGE_BYTES == 0, f"a database of {size} bytes")
    body = _trailer_body(meta, authentication.generation)
    mac = _file_mac(disk, path, size, authentication)
    mac.update(body)
    disk.write_at(path, size, body + mac.digest())


def _check_file(disk: Disk, path: Path, announced: SnapshotMeta, authentication: StateAuthentication) -> None:
    size = disk.size(path)
    if size < 2 * PAGE_BYTES or size % PAGE_BYTES:
        raise SnapshotRefused(path, f"{size} bytes is not a valid snapshot size")
    trailer = disk.read_at(path, size - PAGE_BYTES, PAGE_BYTES)
    body = trailer[:_BODY_BYTES]
    try:
        authentication = authentication.under(_HEAD.unpack_from(body)[1])
    except NotAuthentic:
        raise SnapshotRefused(path, "its MAC is under a domain key that this node doesn't hold") from None
    mac = _file_mac(disk, path, size - PAGE_BYTES, authentication)
    mac.update(body)
    if not hmac.compare_digest(mac.digest(), trailer[_BODY_BYTES:]):
        raise SnapshotRefused(path, "its MAC doesn't match")
    if body != _trailer_body(announced, authentication.generation):
        raise SnapshotRefused(path, "it isn't the one that was announced")


def _trailer_body(meta: SnapshotMeta, generation: int) -> bytes:
    encoded = _encode(meta)
    require(_HEAD.size + len(encoded) <= _BODY_BYTES, f"a membership of {len(encoded)} bytes")
    return (_HEAD.pack(_MAGIC, generation, len(encoded)) + encoded).ljust(_BODY_BYTES, b"\0")


def _file_mac(disk: Disk, path: Path, size: int, authentication: StateAuthentication) -> hmac.HMAC:
    mac = authentication.snapshot_mac()
    for offset in range(0, size, _READ_BYTES):
        mac.update(disk.read_at(path, offset, min(_READ_BYTES, size - offset)))
    return mac
