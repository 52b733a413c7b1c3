"""Prints commands' results: tables and lines for people, JSON for machines, errors in one line on stderr."""

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any
from unicodedata import east_asian_width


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


class Output:
    """Prints a command's results, as JSON if that was asked for."""

    def __init__(self, *, json: bool) -> None:
        self.json = json

    def result(self, value: Any, *, lines: Sequence[str] = ()) -> None:
        """Prints `value` as JSON, or the lines."""
        if self.json:
            print(json.dumps(_plain(value), indent=2))
        else:
            for line in lines:
                print(line)

    def table(self, columns: Sequence[str], rows: Sequence[Sequence[str]], *, value: Any) -> None:
        """Prints `value` as JSON, or the rows as a table."""
        if self.json:
            print(json.dumps(_plain(value), indent=2))
            return
        for line in _aligned(columns, rows, bold=sys.stdout.isatty()):
            print(line)

    def error(self, failure: CommandFailed) -> None:
        """Prints the error in one line on stderr, and its hint, if there is one, in a second line."""
        text = printable(" ".join(failure.message.split()))
        if self.json:
            print(json.dumps({"error": text, "code": failure.code}), file=sys.stderr)
            return
        print(f"keycluster: {': '.join(part for part in (failure.code, text) if part)}", file=sys.stderr)
        if failure.hint:
            print(f"  hint: {failure.hint}", file=sys.stderr)


def reason(error: OSError) -> str:
    """Formats an OSError with its file name, if it has one."""
    text = error.strerror or str(error)
    return text if error.filename is None else f"{error.filename}: {text}"


def printable(text: str) -> str:
    """Escapes control characters and line breaks: descriptions and tags could hold a terminal's control sequences."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def _aligned(columns: Sequence[str], rows: Sequence[Sequence[str]], *, bold: bool) -> Iterator[str]:
    """Lines with columns as wide as their longest cell. No cell is wrapped, so that an ARN can be copied or cut out."""
    shown = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(_width, cells)) for cells in zip(columns, *shown, strict=True)]

    def line(cells: Sequence[str]) -> str:
        padded = (cell + " " * (width - _width(cell)) for cell, width in zip(cells, widths, strict=True))
        return "  ".join(padded).rstrip()

    if any(columns):
        yield f"\x1b[1m{line(columns)}\x1b[0m" if bold else line(columns)
    yield from map(line, shown)


def _width(text: str) -> int:
    """The width in a terminal's columns. East Asian wide characters take two (Unicode Standard Annex 11)."""
    return sum(2 if east_asian_width(c) in "WF" else 1 for c in text)


def _plain(value: Any) -> Any:
    """Converts to JSON types. Responses get AWS's field names, bytes become Base64 and times Unix seconds."""
    import msgspec  # Slow to import, and `--help` needs none.

    if isinstance(value, Mapping):
        return {name: _plain(member) for name, member in value.items()}
    if isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value)
    if isinstance(value, (list, tuple)):
        return [_plain(member) for member in value]
    return value


def when(unix_seconds: float | None) -> str:
    """Formats a time in UTC for display."""
    if unix_seconds is None:
        return "-"
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
