"""Reads local files up to a limit, so that a device or a huge file that is named by mistake can't use up the memory."""

import errno
from os import PathLike
from typing import BinaryIO, Final

BYTES_MAX: Final = 4 << 20


class FileTooLong(OSError):
    """The file has more bytes than its limit."""


def read_file(path: str | PathLike[str], bytes_max: int = BYTES_MAX) -> bytes:
    """Reads a whole file, pipe or device. Raises `FileTooLong` and other OSErrors."""
    with open(path, "rb") as file:
        return read_stream(file, bytes_max)


def read_stream(file: BinaryIO, bytes_max: int) -> bytes:
    """Like `read_file`, for an open file."""
    content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise FileTooLong(errno.EFBIG, f"longer than {bytes_max:,} bytes", getattr(file, "name", None))
    return content
