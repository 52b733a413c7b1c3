"""Both stores move to a new domain key generation, and open after a crash at any point of that."""

from contextlib import suppress

import pytest

from keycluster.cluster.leases.messages import digests_differ
from keycluster.cluster.raft.messages import Membership
from keycluster.cluster.store.errors import SnapshotRefused, StoreDamaged, StoreError
from keycluster.cluster.store.log import LogStore
from keycluster.cluster.store.state import StateStore
from keycluster.simulations.disk import CrashDisk
from tests.support.cluster.store.generations import FOLDER, OTHER, ROWS, entry, filled, keys_of, write


def move(state, generation):
    while state.view.generation != generation:
        state.move_to(generation)


def test_moved_state_is_as_one_that_was_written_under_the_new_generation(disk) -> None:
    """Though rows on both sides of the move change, and a third generation overtakes the second."""
    moved, born = filled(disk), filled(disk, OTHER, under=3)
    assert not digests_differ(moved.view.digest, born.view.digest)
    moved.move_to(2)
    for state in (moved, born):
        write(state, {(3, b"000"): b"behind", (10, b"099"): b"ahead"})
    assert (moved.view.generation, moved.view.digest) == (0, b"")
    move(moved, 3)
    assert moved.view.digest == born.view.digest
    write(moved, {(3, b"x"): b"one"})
    write(born, {(3, b"x"): b"other"})
    assert digests_differ(moved.view.digest, born.view.digest)
    moved.close()
    StateStore.open(disk, FOLDER, keys_of(3)).close()
    with pytest.raises(StoreDamaged):
        StateStore.open(disk, FOLDER, keys_of(1, 2))


@pytest.mark.parametrize("operations", range(1, 120, 17))
def test_move_goes_on_after_a_power_cut(operations) -> None:
    disk = CrashDisk(operations)
    state = filled(disk)
    disk.crash_after(operations)
    with pytest.raises(StoreError):
        move(state, 2)
    disk.crash()
    with suppress(StoreError):
        state.close()
    state = StateStore.open(disk, FOLDER, keys_of(1, 2))
    move(state, 2)
    assert {row: state.view.get(*row) for row in ROWS} == ROWS
    state.verify()
    state.close()
    disk.close()


@pytest.mark.parametrize("is_lost", [False, True])
def test_move_ends_without_a_digest_if_a_row_was_put_back_or_lost(disk, is_lost) -> None:
    """A leader that showed the digest of such a state would make all sound members stop."""
    state = filled(disk)
    sql, where = state.database.writer.execute, "WHERE tab = 3 AND key = x'303030'"
    (old,) = sql(f"SELECT record FROM rows {where}").fetchall()
    write(state, {(3, b"000"): b"disabled"})
    if is_lost:
        sql(f"DELETE FROM rows {where}")
    else:
        sql(f"UPDATE rows SET record = ? {where}", old)
    with pytest.raises(StoreDamaged, match="missing, outdated or extra"):
        move(state, 2)
    assert state.view.digest == b""


@pytest.mark.parametrize("held", [(1,), (2,), (1, 2)])
def test_snapshot_amid_a_move_needs_both_generations(disk, held) -> None:
    state, path = filled(disk), FOLDER / "snapshot"
    state.move_to(2)
    meta = state.write_snapshot(path)
    other = StateStore.create(disk, OTHER, keys_of(*held), membership=Membership(("a",)))
    if len(held) == 1:
        with pytest.raises(SnapshotRefused):
            other.install_snapshot(path, meta)
        return
    other.install_snapshot(path, meta)
    other.refresh()
    move(other, 2)
    move(state, 2)
    assert other.view.digest == state.view.digest


def test_log_needs_an_old_generation_until_its_entries_are_gone(disk) -> None:
    log = LogStore.create(disk, FOLDER, keys_of(1, 2, newest=1))
    log.write(entries=[entry(1), entry(2), entry(3)])
    log.move_to(2)
    log.write(truncate_from=3, entries=[entry(3, term=2), entry(4, term=2)])
    log.compact(2)
    log.close()
    with pytest.raises(StoreDamaged):
        LogStore.open(disk, FOLDER, keys_of(2))
    log = LogStore.open(disk, FOLDER, keys_of(1, 2))
    assert log.generations == (1, 2)
    log.compact(log.moved_at)
    assert log.generations == (2,)
    log.close()
    assert LogStore.open(disk, FOLDER, keys_of(2)).entries(4, 5, 1000) == [entry(4, term=2)]
