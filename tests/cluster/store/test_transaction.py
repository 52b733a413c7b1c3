"""Rows that a batch holds in memory come to the same state as a plain dictionary, whenever SQLite gets them."""

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from keycluster.cluster.store import transaction
from keycluster.cluster.store.state import StateStore
from keycluster.simulations.disk import CrashDisk
from tests.support.cluster.store.generations import FOLDER, OTHER, ROWS, entry, filled, keys_of, write

PLACES = [(3, b"000"), (3, b"new"), (10, b"098"), (10, b"099"), (10, b"new")]
places = st.sampled_from(PLACES)
simple = st.one_of(
    st.tuples(st.just("put"), places, st.sampled_from([b"", b"one", b"two"])),
    st.tuples(st.sampled_from(["delete", "get", "scan"]), places),
)
steps = st.lists(
    st.recursive(simple, lambda inner: st.tuples(st.sampled_from(["keep", "undo"]), st.lists(inner, max_size=5))),
    max_size=8,
)


class Undone(Exception):
    pass


def take(tx, rows, all_steps) -> None:
    """Performs the steps both in the transaction and in `rows`."""
    for step in all_steps:
        match step:
            case "put", place, value:
                tx.put(*place, value)
                rows[place] = value
            case "delete", place:
                tx.delete(*place)
                rows.pop(place, None)
            case "get", place:
                assert tx.get(*place) == rows.get(place)
            case "scan", (table, key):
                wanted = sorted((k, value) for (t, k), value in rows.items() if t == table and k.startswith(key))
                assert tx.scan(table, prefix=key, limit=9) == wanted
            case ending, inner:
                changed = dict(rows)
                with suppress(Undone), tx.savepoint():
                    take(tx, changed, inner)
                    if ending == "undo":
                        raise Undone
                    rows.clear()
                    rows.update(changed)


@pytest.mark.slow
@settings(max_examples=120)
@given(steps, st.sampled_from([0, transaction.HELD_BYTES_MAX]))
def test_a_batch_leaves_what_a_dictionary_does_and_a_sum_that_verifies(all_steps, held_bytes_max) -> None:
    """Amid a move, so that a row which is put back must also get its old generation again."""
    disk, rows = CrashDisk(1), dict(ROWS)
    state = filled(disk)
    state.move_to(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transaction, "HELD_BYTES_MAX", held_bytes_max)
        touched = state.apply([entry(2)], lambda tx, _: take(tx, rows, all_steps)).touched
    state.close()
    state = StateStore.open(disk, FOLDER, keys_of(1, 2))
    assert [state.view.get(*place) for place in PLACES] == [rows.get(place) for place in PLACES]
    assert touched >= {place for place in PLACES if rows.get(place) != ROWS.get(place)}
    state.close()
    disk.close()


@pytest.mark.parametrize("undone", [("get", PLACES[0]), ("delete", PLACES[0]), ("put", PLACES[1], b"one")])
def test_a_bulk_batch_rolls_back_a_failed_savepoint(disk, undone) -> None:
    all_steps = [("keep", [("delete", PLACES[2]), ("undo", [undone, ("scan", undone[1])])]), ("put", PLACES[4], b"two")]
    usual, bulk = filled(disk), filled(disk, OTHER)
    for apply in (usual.apply, bulk.apply_bulk):
        apply([entry(2)], lambda tx, _: take(tx, dict(ROWS), all_steps))
    assert bulk.digest_at(2) == usual.digest_at(2) is not None
    bulk.verify()


def test_a_row_that_every_entry_changes_is_read_and_written_once(disk) -> None:
    state, statements = filled(disk), []
    state.database.writer.exec_trace = lambda _cursor, statement, _values: statements.append(statement) or True
    state.apply([entry(index) for index in range(2, 50)], lambda tx, one: tx.put(3, b"000", one.payload))
    assert [statement.split()[0] for statement in statements if " rows " in statement] == ["SELECT", "INSERT"]


def test_more_rows_than_one_statement_takes_are_put_and_deleted(disk) -> None:
    state = filled(disk)
    write(state, dict.fromkeys(ROWS, b"other"))
    state.apply([entry(3)], lambda tx, _: [tx.delete(*place) for place in list(ROWS)[1:]])
    state.refresh()
    assert [*state.view.scan(3, limit=9), *state.view.scan(10, limit=9)] == [(b"000", b"other")]
    state.verify()


def test_a_batch_holds_only_so_much_in_memory(disk) -> None:
    large = bytes(transaction.HELD_BYTES_MAX // 4)

    def put(tx, one) -> int:
        tx.put(4, one.payload, large)
        return sum(len(row.value or b"") for row in tx._held.values())

    held = filled(disk).apply([entry(index) for index in range(2, 14)], put).results
    assert max(held) <= transaction.HELD_BYTES_MAX + len(large)
