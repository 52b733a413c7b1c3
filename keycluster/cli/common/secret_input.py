"""Reads a passphrase, password or PIN without putting it on the command line."""

import getpass
import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from keycluster.cli.common.files import open_source
from keycluster.cli.common.output import CommandFailed
from keycluster.host.text import line_feed_rest, read_text
from keycluster.node.common.seals.sealing import PASSPHRASE_BYTES_MAX


def read_secret(path: Path | None, question: str, *, confirm: bool = False) -> str:
    """Reads a secret from the first line of a file, the terminal or standard input. Raises CommandFailed."""
    return read_secret_variants(path, question, confirm=confirm)[0]


def read_secret_variants(path: Path | None, question: str, *, confirm: bool = False) -> list[str]:
    """Reads like `read_secret`, and adds the line as release 0.2.0 read it, with a BOM as part of the secret."""
    if path is not None:
        with open_source(path) as file:
            return _first_line(file, str(path))
    if sys.stdin is None:
        raise CommandFailed(f"{question}: standard input is closed")
    if not sys.stdin.isatty():
        return _first_line(sys.stdin.buffer, "standard input")
    try:
        given = getpass.getpass(f"{question}: ")
        if confirm and getpass.getpass("Once more: ") != given:
            raise CommandFailed("the two entries don't match")
    except EOFError:
        raise CommandFailed(f"{question}: nothing was entered") from None
    return [given]


def _first_line(file: BinaryIO, place: str) -> list[str]:
    line = file.readline(2 * PASSPHRASE_BYTES_MAX + 8)
    try:
        text = read_text(line + line_feed_rest(line)).partition("\n")[0] if line.strip() else ""
    except ValueError as error:
        raise CommandFailed(f"{place}: {error}") from None
    if not text:
        raise CommandFailed(f"{place} has no passphrase, password or PIN in its first line")
    with suppress(UnicodeDecodeError):
        return list(dict.fromkeys([text, line.decode().rstrip("\r\n")]))
    return [text]
