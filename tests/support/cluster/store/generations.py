"""Stores filled under chosen domain key generations."""

from pathlib import Path

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership
from keycluster.cluster.store.state import StateStore

FOLDER, OTHER = Path("/node/store"), Path("/other/store")
ROWS = {(table, b"%03d" % number): bytes([number]) * 1000 for table in (3, 10) for number in range(100)}


def keys_of(*numbers, newest=None):
    newest = newest or numbers[-1]
    return Keyring("r", {number: bytes([number]) * 32 for number in numbers}, newest).state_keys(newest)


def entry(index, term=1):
    return Entry(term, index, EntryKind.COMMAND, b"entry %d" % index)


def write(state, rows):
    state.apply([entry(state.view.applied_index + 1)], lambda tx, _: [tx.put(*row, rows[row]) for row in rows])
    state.refresh()


def filled(disk, folder=FOLDER, *, under=1):
    state = StateStore.create(disk, folder, keys_of(1, 2, 3, newest=under), membership=Membership(("a",)))
    write(state, ROWS)
    return state
