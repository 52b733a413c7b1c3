"""Another process's view of the state moves only to the commit that it was told of."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from keycluster.cluster.store.errors import StoreDamaged
from keycluster.cluster.store.shared_view import SharedView
from keycluster.cluster.store.state import StateStore
from keycluster.node.common.system.environment import RealDisk
from tests.support.cluster.store.applier import KEYS, MEMBERS, TABLE, Applier, put


@pytest.fixture
def apply(tmp_path: Path) -> Iterator[Applier]:
    with closing(StateStore.create(RealDisk(), tmp_path, KEYS, membership=MEMBERS)) as store:
        yield Applier(store)


def test_it_stays_where_it_is_if_it_finds_another_commit(tmp_path: Path, apply: Applier) -> None:
    apply(put(b"k", b"1"))
    with closing(SharedView(RealDisk(), tmp_path, KEYS)) as view:
        apply(put(b"k", b"2"))
        apply(put(b"k", b"3"))
        for index in (2, 4):
            assert not view.move_to(index)
            assert (view.applied_index, view.get(TABLE, b"k")) == (1, b"1")
        assert view.move_to(3)
        assert (view.applied_index, view.get(TABLE, b"k"), view.digest) == (3, b"3", apply.store.view.digest)


def test_it_verifies_what_it_reads(tmp_path: Path, apply: Applier) -> None:
    with pytest.raises(StoreDamaged):
        SharedView(RealDisk(), tmp_path, replace(KEYS, row_mac=b"x" * 32))
