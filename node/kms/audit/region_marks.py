"""Region marks: objects that show a reader that its copy of the trail includes the region's own directory.

    AWSLogs/000000000000/Regions/REGION/mark.txt          in a directory
    AWSLogs/000000000000/Regions/REGION/YYYY-MM-DD.txt    in a bucket, whose lifecycle rule would expire a single mark

The region's own trail records restores and lost nodes. It has no file while there is nothing to record, and without a
mark that would look the same as a copy that left it out (`reading/recorded_gaps.py`).
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from keycluster.cluster.environment import ObjectStore, ObjectTaken
from keycluster.cluster.schema.audit.journal import REGION_ACCOUNT
from keycluster.node.common.object_stores.directory_store import DirectoryStore

REGION_MARKS: Final = f"AWSLogs/{REGION_ACCOUNT}/Regions/"
_CONTENT: Final = b"Keep this directory in any copy of the audit trail: it records restores and lost nodes.\n"


class RegionMarker:
    def __init__(self, store: ObjectStore, region: str) -> None:
        self._store = store
        self._folder = f"{REGION_MARKS}{region}/"
        self._is_bucket = not isinstance(store, DirectoryStore)
        self._marked_day = ""

    async def mark(self, log_files: Sequence[str]) -> None:
        """Stores the mark, once a day, before the log files with these names. Raises `ObjectStoreFailed`."""
        day = max(("-".join(name.split("/")[-4:-1]) for name in log_files), default=self._marked_day)
        if day != self._marked_day:
            with suppress(ObjectTaken):  # Only the name matters.
                await self._store.create(f"{self._folder}{day if self._is_bucket else 'mark'}.txt", _CONTENT)
            self._marked_day = day
