"""Expected failures of a command or a server process, and how they are printed."""

import json
import sys
from typing import Final

INTERRUPTED: Final = 130  # As in shells: 128 plus the number of SIGINT.


class CommandFailed(Exception):
    """An expected failure, reported without a traceback.

    `code` is the error code if the service rejected a request. `status` overrides the command's usual exit status.
    """

    def __init__(
        self, message: str, *, code: str | None = None, hint: str | None = None, status: int | None = None
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.hint = hint
        self.status = status


def reason(error: OSError) -> str:
    """Formats an OSError with its file name, if it has one."""
    text = error.strerror or str(error)
    return text if error.filename is None else f"{error.filename}: {text}"


def printable(text: str) -> str:
    """Escapes control characters and line breaks: descriptions and tags could hold a terminal's control sequences."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def print_failure(failure: CommandFailed, *, as_json: bool) -> None:
    """Prints the error in one line on stderr, and its hint, if there is one, in a second line."""
    text = printable(" ".join(failure.message.split()))
    if as_json:
        print(json.dumps({"error": text, "code": failure.code}), file=sys.stderr)
        return
    print(f"keycluster: {': '.join(part for part in (failure.code, text) if part)}", file=sys.stderr)
    if failure.hint:
        print(f"  hint: {failure.hint}", file=sys.stderr)
