"""A view of the state for another process than the one that writes it.

SQLite begins a read transaction at the newest commit, whichever that is. A process that comes late may find one that it
hasn't been told of: it doesn't know which of its cached rows are out of date there, and may lack the keys for it. So
the view has two connections. It tries the newest commit with the spare one, and goes over only if that is the expected
one.
"""

from contextlib import ExitStack
from pathlib import Path

from keycluster.cluster.environment import Disk
from keycluster.cluster.store.authentication import StateAuthentication, StateKeys
from keycluster.cluster.store.database import close_quietly, connect_read_only
from keycluster.cluster.store.errors import StoreDamaged, store_errors
from keycluster.cluster.store.rows import RowReader
from keycluster.cluster.store.state import FILE_NAME, StateView
from keycluster.cluster.types import LogIndex


class SharedView(StateView):
    """Only `move_to` moves it. The writer has verified the whole state, and each row is verified when it is read."""

    def __init__(self, disk: Disk, folder: Path, keys: StateKeys) -> None:
        """Begins at the newest commit. Raises `StoreFailed`, or `StoreDamaged` if the keys don't fit that."""
        path = folder / FILE_NAME
        with ExitStack() as opened, store_errors(path):
            first = connect_read_only(path, disk.vfs)
            opened.callback(close_quietly, first)
            self._spare = connect_read_only(path, disk.vfs)
            opened.callback(close_quietly, self._spare)
            super().__init__(first, path, StateAuthentication(keys))
            self.close = opened.pop_all().close

    def move_to(self, index: LogIndex) -> bool:
        """Moves to the newest commit, if that is at `index` and authentic. Returns whether it did."""
        rows = RowReader(self._spare, self._path, self._rows.authentication)
        with store_errors(self._path):
            self._spare.execute("BEGIN")
            try:
                meta = rows.meta()
            except StoreDamaged:  # Or of a generation whose key is still on its way. The writer's own view tells which.
                meta = None
            is_expected = meta is not None and meta.applied_index == index
            if meta is not None and is_expected:
                self._connection, self._spare = self._spare, self._connection
                self._rows, self._meta, self._digest = rows, meta, None
            if self._spare.in_transaction:
                self._spare.execute("ROLLBACK")
        return is_expected
