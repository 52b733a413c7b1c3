"""The one reader for the text files that commands take: UTF-8 or UTF-16, with or without a BOM, with any line ends.

Binary input (plaintexts, messages, key files) doesn't come here: `files.open_source` opens it unchanged.
"""

import sys
from pathlib import Path
from typing import Final

from keycluster.cli.output import CommandFailed
from keycluster.cluster.text import read_text

BYTES_MAX: Final = 1 << 20
STANDARD_INPUT: Final = "standard input"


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
            with path.open("rb") as file:
                content = file.read(bytes_max + 1)
        elif sys.stdin is None:
            raise CommandFailed(f"{name} is closed")
        else:
            content = sys.stdin.buffer.read(bytes_max + 1)
    except OSError as error:
        raise CommandFailed(f"{name}: {error.strerror}") from None
    if len(content) > bytes_max:
        raise CommandFailed(f"{name} is too long for {what}: it has more than {bytes_max:,} bytes")
    return content
