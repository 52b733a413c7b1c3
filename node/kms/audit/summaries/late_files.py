"""Marks the log files that arrive after their day was closed, because readers don't list a finished day.

A merge closes a day, then lists it, and then marks its summary as finished. A node stores its files, and then checks
whether their day is closed. So either the merge lists a file or its node marks it, whatever their clocks say and
however long the upload takes. The segment stays in the spool until then, so a crash only repeats these steps.

A node's own `objects/` directory has a late mark for each account and day, so it can be copied whole into another
store. Other copies need `audit summarise`, which finishes the earlier days once a node has closed any.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from keycluster.cluster.environment import ARCHIVED, ObjectStore, ObjectStoreFailed, ObjectTooLarge
from keycluster.node.kms.audit.summaries import layout

_BYTES_MAX: Final = 1_024


class FirstFileMarks:
    """Marks each account's first file of a day in a node's own directory, where no day is ever closed.

    Once the region has a shared store, the directory is copied there, perhaps into a day that is finished.
    """

    def __init__(self) -> None:
        self._folders: dict[str, str] = {}
        """The directory of each account's last marked file."""

    def objects_for(self, log_names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        for name in log_names:
            account, folder = name.split("/")[1], layout.folder_of(name)
            if self._folders.get(account) != folder:
                self._folders[account] = folder
                yield layout.late_mark_name(name), b""


async def late_among(store: ObjectStore, log_names: Sequence[str]) -> list[str]:
    """Returns the log files whose days are closed. Raises `ObjectStoreFailed`."""
    closures = sorted({layout.closure_name(layout.folder_of(name)) for name in log_names})
    closed = {closure for closure in closures if await _exists(store, closure)}
    return [name for name in log_names if layout.closure_name(layout.folder_of(name)) in closed]


async def _exists(store: ObjectStore, name: str) -> bool:
    try:
        return await store.read(name, bytes_max=_BYTES_MAX) is not None
    except ObjectTooLarge:
        return True
    except ObjectStoreFailed as failure:
        # S3 says so for a missing object, if the node may not list. Nodes that may not read summaries close no day.
        if failure.is_denied:
            return False
        if str(failure) == ARCHIVED:
            return True
        raise
