"""Reads every text file that commands take: UTF-8 or UTF-16, with or without a BOM, with any line endings.

Binary input (plaintexts, messages, key files) is opened unchanged by `files.open_source` instead.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from keycluster.cli.common.output import CommandFailed
from keycluster.host.files import BYTES_MAX, FileTooLong, read_file, read_stream
from keycluster.host.text import line_feed_rest, read_text

STANDARD_INPUT: Final = "standard input"


class TooLong(CommandFailed):
    """The input has more bytes than its limit."""


def read_text_file(path: Path | None, what: str, *, bytes_max: int = BYTES_MAX) -> str:
    """The text of a file, or of standard input if `path` is None, with `\\n` line ends and without a BOM.

    `what` names the expected content in errors, as in "a policy". Raises CommandFailed, also for an empty file.
    """
    content = read_bytes(path, what, bytes_max=bytes_max)
    try:
        return read_text(content)
    except ValueError as error:
        raise CommandFailed(f"{path or STANDARD_INPUT}: {error}") from None


def read_bytes(path: Path | None, what: str, *, bytes_max: int = BYTES_MAX) -> bytes:
    """The bytes of a small file that may be text or binary, such as PEM or DER. Raises CommandFailed."""
    name = path or STANDARD_INPUT
    try:
        if path is not None:
            return read_file(path, bytes_max)
        if sys.stdin is None:
            raise CommandFailed(f"{name} is closed")
        return read_stream(sys.stdin.buffer, bytes_max)
    except FileTooLong:
        raise TooLong(f"{name} is too long for {what}: it has more than {bytes_max:,} bytes") from None
    except OSError as error:
        raise CommandFailed(f"{name}: {error.strerror}") from None


def input_lines(*, bytes_max: int = BYTES_MAX) -> Iterator[str]:
    """The lines of standard input, decoded like a file. Raises CommandFailed.

    Nothing is read beyond the line that was asked for, because the next one may be the passphrase of a seal. The
    encoding may change from line to line, as in `cat FILE FILE`.
    """
    if sys.stdin is None:
        raise CommandFailed(f"{STANDARD_INPUT} is closed")
    left, rest = bytes_max, b""
    while line := _read_line(left + 1):
        if len(line) > 1:  # A single byte doesn't show its encoding.
            rest = line_feed_rest(line)
        line += os.read(0, len(rest))
        left -= len(line)
        if left < 0:
            raise TooLong(f"{STANDARD_INPUT} is too long: it has more than {bytes_max:,} bytes")
        yield read_text(line, lenient=True)


def _read_line(bytes_max: int) -> bytes:
    line = bytearray()
    while len(line) < bytes_max and not line.endswith(b"\n") and (byte := os.read(0, 1)):
        line += byte
    return bytes(line)
