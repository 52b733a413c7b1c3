"""Reads a large log file in parts, so that only its compressed form is in memory as a whole.

Each part is itself the JSON of a log file, with consecutive records whose bytes are unchanged.
"""

from collections.abc import Callable, Iterator
from io import BytesIO
from typing import Final

import msgspec
from msgspec import Raw, Struct

PART_BYTES: Final = 512 << 10
WHOLE_BYTES_MAX: Final = 2 << 20

_BOUNDARY: Final = b',{"additionalEventData":'
"""Nodes sort fields, so this is between their records. A file that was reformatted may be a single part."""


class _Part(Struct, forbid_unknown_fields=True):
    records: Raw = msgspec.field(name="Records")


_PART: Final = msgspec.json.Decoder(_Part)


class FileParts:
    """A log file's parts, in order. It can be iterated repeatedly."""

    def __init__(
        self,
        blocks: Callable[[], Iterator[bytes]],
        *,
        whole_bytes_max: int = 0,
        on_block: Callable[[bytes], object] = lambda _block: None,
    ) -> None:
        """`blocks` decompresses the file. It runs to its end here, so that no part of a corrupt file is ever used.

        `on_block` receives the file's content once. `whole_bytes_max` raises the size up to which it is one part.
        """
        self._blocks = blocks
        self.size = 0
        kept = BytesIO()
        for block in blocks():
            on_block(block)
            self.size += len(block)
            if self.size <= max(whole_bytes_max, WHOLE_BYTES_MAX):
                kept.write(block)
        self.whole = kept.getvalue() if kept.tell() == self.size else None
        """The content of a file that is small enough."""

    def __iter__(self) -> Iterator[bytes]:
        if self.whole is not None:
            yield self.whole
            return
        pending, due = bytearray(), PART_BYTES
        for block in self._blocks():
            pending += block
            if len(pending) < due:
                continue
            end = pending.rfind(_BOUNDARY)
            if end > 0 and _is_part(part := b"".join((memoryview(pending)[:end], b"]}"))):
                pending[: end + 1], due = b'{"Records":[', PART_BYTES
                yield part
            else:
                due = 2 * len(pending)  # Keeps the work linear.
        yield bytes(pending)


def _is_part(content: bytes) -> bool:
    """Whether the cut was between records, and not inside one."""
    try:
        _PART.decode(content)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return False
    return True
