"""Applies simple entries to a state store."""

from collections.abc import Callable

from keycluster.cluster.raft.messages import Entry, EntryKind, Membership
from keycluster.cluster.store.authentication import StateKeys
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.store.transaction import StateTx
from keycluster.cluster.types import LogIndex, NodeId, Term

KEYS = StateKeys(1, b"r" * 32, b"h" * 32, b"s" * 32, b"l" * 32)
MEMBERS = Membership((NodeId("a"), NodeId("b")))
TABLE = 3

Change = Callable[[StateTx], object]


class Applier:
    """Applies Python functions as if they were commands, one entry each."""

    def __init__(self, store: StateStore) -> None:
        self.store = store

    def __call__(self, *changes: Change, refresh: bool = True) -> list[object]:
        first = self.store._meta.applied_index + 1
        entries = [Entry(Term(1), LogIndex(first + n), EntryKind.COMMAND, b"") for n in range(len(changes))]
        applied = self.store.apply(entries, lambda tx, entry: changes[entry.index - first](tx))
        if refresh:
            self.store.refresh()
        return list(applied.results)


def put(key: bytes, value: bytes, table: int = TABLE) -> Change:
    return lambda tx: tx.put(table, key, value)
