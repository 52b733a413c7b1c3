"""Prints commands' results: tables and lines for people, JSON for machines, errors in one line on stderr."""

import json
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple
from unicodedata import east_asian_width
lazy import csv

lazy import msgspec

from keycluster.cluster.command_failure import CommandFailed, print_failure, printable, reason
lazy from keycluster.reports.csv_cells import csv_cell

__all__ = [
    "CommandFailed",
    "DetailedFailure",
    "Output",
    "Section",
    "failing_on",
    "iso_time",
    "print_csv",
    "printable",
    "reason",
    "when",
]


@contextmanager
def failing_on(*expected: type[Exception]) -> Iterator[None]:
    """Turns the `expected` exceptions into CommandFailed, with the same message."""
    try:
        yield
    except expected as error:
        raise CommandFailed(str(error)) from None


class DetailedFailure(CommandFailed):
    """A failure with named lists, which are members of its JSON object, or else lines before its message."""

    def __init__(self, message: str, details: Mapping[str, Sequence[str]], **fields: Any) -> None:
        super().__init__(message, **fields)
        self.details = details

    def lines(self) -> Iterator[str]:
        yield from (f"{name}: {item}" for name, items in self.details.items() for item in items)
        counts = ", ".join(f"{len(items):,} {name}" for name, items in self.details.items())
        yield f"keycluster: {': '.join(filter(None, (self.code, self.message)))} ({counts})"
        if self.hint:
            yield f"  hint: {self.hint}"


class Section(NamedTuple):
    """One of a command's several tables."""

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    if_empty: str
    """The line that replaces a table without rows, and its footer."""
    footer: str = ""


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

    def sections(self, *sections: Section) -> None:
        """Prints tables for people, with an empty line between them."""
        for place, (columns, rows, if_empty, footer) in enumerate(sections):
            lines = [*_aligned(columns, rows, bold=sys.stdout.isatty()), printable(footer)] if rows else [if_empty]
            print(*[""] * bool(place), *filter(None, lines), sep="\n")

    def error(self, failure: CommandFailed) -> None:
        if not isinstance(failure, DetailedFailure):
            print_failure(failure, as_json=self.json)
            return
        with suppress(AttributeError, OSError):  # The result comes first, unless standard output is closed.
            sys.stdout.flush()
        if self.json:
            print(json.dumps({"error": failure.message, "code": failure.code, **failure.details}), file=sys.stderr)
        else:
            print(*map(printable, failure.lines()), sep="\n", file=sys.stderr)


def print_csv(rows: Iterable[Iterable[object]]) -> None:
    """No cell can become a spreadsheet's formula."""
    if sys.stdout is not None:  # Standard output may be closed.
        csv.writer(sys.stdout, lineterminator="\n").writerows(map(csv_cell, row) for row in rows)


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
    if isinstance(value, Mapping):
        return {name: _plain(member) for name, member in value.items()}
    if isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value)
    if isinstance(value, (list, tuple)):
        return [_plain(member) for member in value]
    return value


def iso_time(unix_seconds: float) -> str:
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def when(unix_seconds: float | None) -> str:
    """Formats a time in UTC for display."""
    if unix_seconds is None:
        return "-"
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
