"""Reads the audit state of a stopped node."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from keycluster.cluster.crypto.hierarchy import Keyring
from keycluster.cluster.raft.messages import Entry, EntryKind, Membership
from keycluster.cluster.schema.records import Table
from keycluster.cluster.store.state import StateStore
from keycluster.cluster.types import LogIndex, NodeId, Term
from keycluster.node.common.system.environment import RealDisk
from keycluster.node.kms.upkeep.data_directory import STATE_FOLDER
from keycluster.simulations.torture.records import read_journals


def test_changes_that_are_not_on_record_are_found(tmp_path: Path) -> None:
    """They are read from a state store in the real format and location."""
    disk, folder = RealDisk(), tmp_path / STATE_FOLDER
    disk.make_folder(folder)
    keys = Keyring("us-east-1", {1: bytes(32)}, 1).state_keys(1)
    store = StateStore.create(disk, folder, keys, membership=Membership(voters=(NodeId("n1"),)))
    entry = Entry(Term(1), LogIndex(1), EntryKind.COMMAND, b"")
    store.apply([entry], lambda state, _: state.put(Table.CHANGES, b"event", b"a key's ARN"))
    store.close()
    [change] = read_journals([cast(Any, SimpleNamespace(data=tmp_path))])
    assert b"a key's ARN" in change
