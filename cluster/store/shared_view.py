"""A read-only view of the state, for processes other than the one that writes it.

SQLite always begins a read transaction at the newest commit. A process that is late may find a commit that it hasn't
been notified of: it doesn't know which of its cached rows are stale there, and may lack the keys for it. So the view
has two connections. It tries the newest commit on the spare one, and switches only if that is the expected commit.
"""

from contextlib import ExitStack
from pathlib import Path

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.authentication import StateAuthentication, StateKeys
from keycluster.cluster.store.database import connect_read_only
from keycluster.cluster.store.errors import StoreDamaged, store_errors
from keycluster.cluster.store.rows import RowReader
from keycluster.cluster.store.state import FILE_NAME, StateView
from keycluster.cluster.store.structure import close_quietly
from keycluster.cluster.types import LogIndex


class SharedView(StateView):
    """A state view that only `move_to` advances. It verifies each row that it reads; the writer has verified all."""

    def __init__(self, disk: Disk, folder: Path, keys: StateKeys) -> None:
        """Opens the view at the newest commit. Raises `StoreFailed`, or `StoreDamaged` if `keys` can't verify it."""
        path = folder / FILE_NAME
        with ExitStack() as opened, store_errors(path):
            first = connect_read_only(path, disk.vfs)
            opened.callback(close_quietly, first)
            self._spare = connect_read_only(path, disk.vfs)
            opened.callback(close_quietly, self._spare)
            super().__init__(first, path, StateAuthentication(keys))
            self._wal = disk.hold_wal(path)
            opened.callback(self._wal.close)
            self.close = opened.pop_all().close

    def move_to(self, index: LogIndex) -> bool:
        """Moves to the newest commit, if that is at `index` and authentic. Returns whether it did."""
        rows = RowReader(self._spare, self._path, self._rows.authentication)
        with store_errors(self._path):
            if self._wal.is_lost():
                self._wal.follow()
            self._spare.execute("BEGIN")
            try:
                meta = rows.meta()
            # Damage, or a generation whose key hasn't arrived yet. The writer's own view detects which.
            except StoreDamaged:
                meta = None
            is_expected = meta is not None and meta.applied_index == index
            if meta is not None and is_expected:
                self._connection, self._spare = self._spare, self._connection
                self._rows, self._meta, self._digest = rows, meta, None
            if self._spare.in_transaction:
                self._spare.execute("ROLLBACK")
        return is_expected
