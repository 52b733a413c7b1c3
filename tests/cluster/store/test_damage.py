"""Damage under an open store: reads hide no row, verifications find the rest, and copies inherit none of it."""

import random
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from keycluster.cluster.raft.messages import Entry, EntryKind
from keycluster.cluster.store import snapshot
from keycluster.cluster.store.authentication import StateAuthentication
from keycluster.cluster.store.database import PAGE_BYTES
from keycluster.cluster.store.errors import DiskFull, StoreDamaged, StoreError
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.rows import RowReader
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.store.structure import is_sound, opened
from keycluster.simulations import sqlite_damage
from keycluster.simulations.disk import CrashDisk
from tests.support.cluster.store.applier import KEYS, MEMBERS, TABLE, Applier, put
from tests.support.full import FULL

FOLDER, SNAPSHOT = Path("/state"), Path("/snapshot")
FILE = FOLDER / "state.db"
# SQLite stores the table number 1 in the row's header, and a key of 10 bytes has a type that one bit turns into NULL.
ROWS = {(1, b""): b"only", (2, b""): b"only"} | {(3 + n // 30, b"row-%06d" % n): b"v" * 500 for n in range(60)}


def filled(disk):
    """Returns a store whose file has three levels of pages, and free pages."""
    store = StateStore.create(disk, FOLDER, KEYS, membership=MEMBERS)
    apply = Applier(store)
    apply(*(put(key, value, table) for (table, key), value in ROWS.items()), put(b"large", bytes(40_000)))
    apply(lambda tx: tx.delete(TABLE, b"large"))
    assert store.scrub()
    return store


@pytest.fixture
def store(disk):
    return filled(disk)


def damage(disk, kind, path=FILE, key=b"row-"):
    masks = kind(disk.read(path), random.Random(1), key)
    assert masks
    for offset, mask in masks.items():
        disk.flip(path, offset, mask)


def rows_of(store):
    store.refresh()
    return {(table, key): value for table in range(5) for key, value in store.view.scan(table, limit=1000)}


def structural_offsets(content):
    """Yields the offsets of the pages' headers and pointers, and of each row's header and key."""
    for page in range(0, len(content), PAGE_BYTES):
        if content[page] in (0x02, 0x0A):
            pointers = page + (12 if content[page] == 0x02 else 8)
            end = pointers + 2 * int.from_bytes(content[page + 3 : page + 5])
            yield from range(page, end)
            for pointer in range(pointers, end, 2):
                cell = page + int.from_bytes(content[pointer : pointer + 2])
                yield from range(cell, cell + 22)


def wrong_reads(content):
    """Yields the reads that return a wrong result instead of raising `StoreDamaged`."""
    with closing(apsw.Connection(":memory:")) as connection:
        connection.deserialize("main", bytes(content))
        connection.pragma("cell_size_check", True)
        reader = RowReader(connection, FILE, StateAuthentication(KEYS))
        reads = [(reader.get, row, {}, value) for row, value in ROWS.items()]
        for table, prefix, limit in [(1, b"", 9), (3, b"", 99), (3, b"", 12), (3, b"row-00001", 99), (4, b"", 1)]:
            rows = [(key, value) for (tab, key), value in ROWS.items() if tab == table and key.startswith(prefix)]
            reads.append((reader.scan, (table,), {"prefix": prefix, "limit": limit}, rows[:limit]))
        for read, arguments, options, expected in reads:
            try:
                if read(*arguments, **options) != expected:
                    yield arguments, options
            except StoreDamaged:
                pass


@pytest.mark.parametrize("step", [41, pytest.param(1, marks=pytest.mark.nightly)])
def test_no_flipped_bit_hides_a_row_from_a_read(disk, store, step):
    """The exception is a lower count of a page's rows, which only a verification finds."""
    content = bytearray(disk.read(FILE))
    content[18:20] = b"\1\1"  # A database in memory has no WAL.
    assert not list(wrong_reads(content))
    bits = [(offset, 1 << bit) for offset in structural_offsets(content) for bit in range(8)]
    hidden = []
    for offset, mask in bits[::step]:
        if not (sqlite_damage.changes_only_cell_count({offset: mask}) and content[offset] & mask):
            content[offset] ^= mask
            hidden += [(divmod(offset, PAGE_BYTES), mask, read) for read in wrong_reads(content)][:1]
            content[offset] ^= mask
    assert hidden == []


def test_a_write_does_not_take_a_hidden_row_for_absent(disk, store):
    damage(disk, sqlite_damage.bit_in_key, key=b"row-000059")
    store.database.writer.release_memory()
    with pytest.raises(StoreDamaged):
        Applier(store)(lambda tx: tx.delete(4, b"row-000059"))


@pytest.mark.parametrize("kind", [sqlite_damage.lower_cell_count, sqlite_damage.bit_in_free_list])
def test_a_verification_finds_the_damage_that_reads_miss(disk, store, kind):
    store.verify()
    damage(disk, kind)
    with pytest.raises(StoreDamaged, match="Damaged store"):
        store.verify()


@pytest.mark.parametrize("lost", ["the row's page", "all pages"])
def test_a_verification_finds_a_lost_write(disk, store, lost):
    old = disk.read(FILE)
    Applier(store)(put(b"", b"ONLY", 1))
    assert store.scrub()
    for offset, (before, after) in enumerate(zip(old, disk.read(FILE), strict=True)):
        if before != after and (lost == "all pages" or offset >= 2 * PAGE_BYTES):
            disk.flip(FILE, offset, before ^ after)
    with pytest.raises(StoreDamaged, match=r"missing, outdated|lost the write"):
        store.verify()


def test_writes_during_a_verification_do_not_fail_it(disk, store):
    for number, _ in enumerate(store.verification()):
        Applier(store)(put(b"new %d" % number, b""))
    assert number == len(ROWS)

    log = LogStore.create(disk, Path("/log"), KEYS)
    log.write(entries=[Entry(1, index, EntryKind.COMMAND, b"old") for index in range(1, 10)])
    for number, _ in enumerate(log.verification()):
        log.write(entries=[Entry(1, log.last_index + 1, EntryKind.COMMAND, b"new")])
        log.compact(number)
    assert number == 9


def test_a_verification_finds_a_damaged_entry_that_is_cached(disk):
    log = LogStore.create(disk, Path("/log"), KEYS)
    log.write(entries=[Entry(1, 1, EntryKind.COMMAND, b"payload")])
    assert log.scrub()
    damage(disk, sqlite_damage.bit_in_key, log.database.path, b"payload")
    with pytest.raises(StoreDamaged, match="entry 1 was altered"):
        list(log.verification())


def test_a_snapshot_does_not_inherit_a_damaged_free_list(disk, store):
    damage(disk, sqlite_damage.bit_in_free_list)
    store.check_snapshot(SNAPSHOT, store.write_snapshot(SNAPSHOT))
    with opened(disk, SNAPSHOT, apsw.SQLITE_OPEN_READONLY) as copy:
        assert copy.pragma("integrity_check") == "ok"


def test_a_copy_that_lacks_rows_blames_the_store(disk, store):
    damage(disk, sqlite_damage.lower_cell_count)
    with pytest.raises(StoreDamaged, match=r"^/state/state\.db"):
        store.check_snapshot(SNAPSHOT, store.write_snapshot(SNAPSHOT))


def test_an_older_releases_snapshot_with_a_damaged_free_list_gives_a_sound_store(disk, store):
    damage(disk, sqlite_damage.bit_in_free_list)
    pages, meta = disk.read(FILE), store.view.snapshot_meta
    disk.put(SNAPSHOT, pages[:18] + b"\1\1" + pages[20:])
    snapshot._append_trailer(disk, SNAPSHOT, meta, StateAuthentication(KEYS))
    receiver = StateStore.create(disk, Path("/receiver"), KEYS, membership=MEMBERS)
    receiver.install_snapshot(SNAPSHOT, meta)
    receiver.verify()
    assert rows_of(receiver) == ROWS


def test_opening_repairs_the_structure_only_if_all_rows_are_there(disk, store):
    store.close()
    damage(disk, sqlite_damage.bit_in_free_list)
    with closing(StateStore.open(disk, FOLDER, KEYS)) as repaired:
        assert repaired.database.was_repaired
        assert is_sound(repaired.database.writer)
        assert rows_of(repaired) == ROWS
    damage(disk, sqlite_damage.lower_cell_count)
    damaged = disk.read(FILE)
    with pytest.raises(StoreDamaged):
        StateStore.open(disk, FOLDER, KEYS)
    assert disk.read(FILE) == damaged


def test_a_rewrite_erases_the_copies_that_secure_delete_leaves(disk, store):
    rng, apply = random.Random(1), Applier(store)
    rows = {rng.randbytes(8): rng.randbytes(16) + bytes(rng.randrange(400)) for _ in range(3000)}

    def each(change, keys):
        apply(lambda tx: [(change(tx, key), tx.flush()) for key in keys])

    def remains():
        assert store.scrub()
        store.write_snapshot(SNAPSHOT)
        return [path.name for path, content in disk.files().items() if b"DELETED" in content]

    deleted = set(list(rows)[:1500])
    each(lambda tx, key: tx.put(9, key, b"DELETED" * (key in deleted) + rows[key]), rows)
    each(lambda tx, key: tx.delete(9, key), list(rows)[:1500])
    # SQLite 3.55 leaves no copy in this case, but doesn't promise that.
    assert remains() == ["state.db"] or (apsw.SQLITE_VERSION_NUMBER >= 3_055_000 and remains() == [])
    store.rewrite(1 << 40 | 7)
    assert remains() == []
    assert store.database.has_mark(1 << 40 | 7)
    store.verify()


@pytest.mark.parametrize("spare_pages", [0, 5, 20])
def test_a_rewrite_that_fills_the_disk_changes_nothing(disk, store, spare_pages):
    files = disk.files()
    disk.bytes_max = disk.bytes_used() + spare_pages * PAGE_BYTES
    assert not store.database.fits_rewrite()
    with pytest.raises(DiskFull):
        store.rewrite(1)
    assert store.scrub()
    assert disk.files() == files
    disk.bytes_max = None
    Applier(store)(put(b"later", b""))
    store.verify()


def test_a_crash_at_any_point_of_a_rewrite_loses_nothing():
    for operations in range(0, 1000, 1 if FULL else 5):
        with closing(CrashDisk(seed=operations)) as disk:
            store = filled(disk)
            disk.crash_after(operations)
            try:
                store.rewrite(1)
                store.scrub()
            except StoreError:
                disk.crash()
            else:
                disk.spare()
                break
            assert rows_of(StateStore.open(disk, FOLDER, KEYS)) == ROWS
            assert not disk.size(FOLDER / "state.db.unfinished")
    assert 40 < operations < 900
