"""Batches: the closed spool segments of a node's processes that are packed together, into one file for each account.

    audit/<name of its first segment>.batch    the segments of a batch whose files may have been stored

Packing is deterministic only for the same segments, and after a crash other ones are closed too. So a batch is saved
before its first upload, and repeated as it was. Otherwise no digest would list the files of the first attempt.
A segment of an ended process that is in no saved batch is packed alone, because release 0.6.0 may have begun with it.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from keycluster.cluster.environment import Disk
from keycluster.node.kms.audit.frames import parse_segment_name, segment_name
from keycluster.node.kms.audit.spool import SEGMENT_BYTES_MAX

SUFFIX: Final = ".batch"
BYTES_MAX: Final = 2 * SEGMENT_BYTES_MAX
"""Each further batch of a delivery costs another file for each account."""

Segment = tuple[str, int]
"""Identifies a spool segment by the process run (incarnation) that wrote it, and its number."""
Batch = tuple[Segment, ...]
"""Has at most one segment of each incarnation."""


class BatchFiles:
    """The saved batches in the spool's directory. Every method blocks, and may raise OSError."""

    def __init__(self, folder: Path, disk: Disk) -> None:
        self._folder = folder
        self._disk = disk

    def load(self) -> list[Batch]:
        """Returns the saved batches without their delivered segments, and removes those that have no other."""
        names, batches = self._disk.list(self._folder), []
        for name in (name for name in names if SUFFIX in name):
            # Any other name is that of a temporary file, which a crash in `save` has left.
            content = self._disk.read(self._folder / name) if name.endswith(SUFFIX) else None
            lines = (content or b"").decode(errors="replace").split()
            if batch := tuple(one for line in lines if line in names and (one := parse_segment_name(line))):
                batches.append(batch)
            else:
                self._disk.remove(self._folder / name)
        return batches

    def save(self, batch: Batch) -> None:
        self._disk.replace(self._path(batch), "".join(f"{segment_name(*one)}\n" for one in batch).encode())

    def remove(self, batch: Batch) -> None:
        self._disk.remove(self._path(batch))

    def _path(self, batch: Batch) -> Path:
        return self._folder / f"{segment_name(*batch[0])}{SUFFIX}"


def new_batches(sizes: Mapping[Segment, int]) -> Iterator[Batch]:
    """Groups segments up to `BYTES_MAX`. A full one stays by itself, so that a busy node packs on several cores."""
    batch, total = list[Segment](), 0
    for segment, size in sizes.items():
        if size >= SEGMENT_BYTES_MAX:
            yield (segment,)
            continue
        if total + size > BYTES_MAX:
            yield tuple(batch)
            batch, total = [], 0
        batch.append(segment)
        total += size
    if batch:
        yield tuple(batch)


def due_batches(saved: Sequence[Batch], due: Collection[Segment]) -> tuple[list[Batch], list[Segment]]:
    """Returns the saved batches whose segments are all due, and the due segments that are in no saved batch."""
    left, batches = set(due), []
    for batch in saved:
        if left.issuperset(batch):
            batches.append(batch)
        left.difference_update(batch)
    return batches, sorted(left)
