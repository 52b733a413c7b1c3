"""Reads a large log file in parts, so that only its compressed form is in memory as a whole.

Each part is itself the JSON of a log file, with consecutive records whose bytes are unchanged. Only its checksum,
at the end, shows whether a file is corrupt, so the content waits in an unnamed temporary file.
"""

import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import BytesIO
from tempfile import TemporaryFile
from typing import Final

import msgspec
from msgspec import Raw, Struct

PART_BYTES: Final = 512 << 10
PART_BYTES_MAX: Final = 64 << 20
"""Only a damaged or reformatted file has a part of much more than `PART_BYTES`."""
WHOLE_BYTES_MAX: Final = 2 << 20
TEMPORARY_BYTES_MAX: Final = 128 << 20
"""More than the file of a full spool segment. A larger file is decompressed again for each use."""

_BOUNDARY: Final = b',{"additionalEventData":'
"""Nodes sort fields, so this is between their records. A file that was reformatted may be a single part."""


class _Part(Struct, forbid_unknown_fields=True):
    records: Raw = msgspec.field(name="Records")


_PART: Final = msgspec.json.Decoder(_Part)


class _TemporaryCopy:
    """A file's uncompressed content. It is given up if there is no temporary directory, or no room in it."""

    def __init__(self) -> None:
        self.is_whole = False
        self._size = 0
        with suppress(OSError):
            self._file = TemporaryFile(buffering=0)  # noqa: SIM115  # It lives as long as this object.
            self._close = weakref.finalize(self, self._file.close)
            self.is_whole = True

    def append(self, block: bytes) -> None:
        if self.is_whole:
            self._size += len(block)
            self.is_whole = False
            with suppress(OSError):
                self.is_whole = self._size <= TEMPORARY_BYTES_MAX and self._file.write(block) == len(block)
            if not self.is_whole:
                self._close()

    def blocks(self) -> Iterator[bytes]:
        return (os.pread(self._file.fileno(), PART_BYTES, at) for at in range(0, self._size, PART_BYTES))


class FileParts:
    """A log file's parts, in order. It can be iterated repeatedly."""

    def __init__(
        self,
        blocks: Callable[[], Iterator[bytes]],
        *,
        damaged: type[Exception],
        whole_bytes_max: int = 0,
        on_block: Callable[[bytes], object] = lambda _block: None,
    ) -> None:
        """`blocks` decompresses the file. It runs to its end here, so that no part of a corrupt file is ever used.

        `damaged` is raised, here or during an iteration, if a part would exceed `PART_BYTES_MAX`.
        `on_block` receives the file's content once. `whole_bytes_max` raises the size up to which it is one part.
        """
        self.size, self._damaged = 0, damaged
        kept, copy, since_boundary = BytesIO(), None, 0
        for block in blocks():
            since_boundary = 0 if _BOUNDARY in block else since_boundary + len(block)
            self._check_part(since_boundary)
            on_block(block)
            self.size += len(block)
            if self.size <= max(whole_bytes_max, WHOLE_BYTES_MAX):
                kept.write(block)
                continue
            if copy is None:
                copy = _TemporaryCopy()
                copy.append(kept.getvalue())
                kept.close()
            copy.append(block)
        self._blocks = copy.blocks if copy is not None and copy.is_whole else blocks
        self.whole = kept.getvalue() if copy is None else None
        """The content of a file that is small enough."""

    def __iter__(self) -> Iterator[bytes]:
        if self.whole is not None:
            yield self.whole
            return
        pending, due = bytearray(), PART_BYTES
        for block in self._blocks():
            pending += block
            self._check_part(len(pending))
            if len(pending) < due:
                continue
            end = pending.rfind(_BOUNDARY)
            if end > 0 and _is_part(part := b"".join((memoryview(pending)[:end], b"]}"))):
                pending[: end + 1], due = b'{"Records":[', PART_BYTES
                yield part
            else:
                due = 2 * len(pending)  # Keeps the work linear.
        yield bytes(pending)

    def _check_part(self, size: int) -> None:
        if size > PART_BYTES_MAX:
            raise self._damaged(f"has more than {PART_BYTES_MAX:,} bytes in a row that can't be split into records")


def _is_part(content: bytes) -> bool:
    """Whether the cut was between records, and not inside one."""
    try:
        _PART.decode(content)
    except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
        return False
    return True
