"""Edits the files that others built. The build replaces bytes in them only through this module."""

import re
import sys
from pathlib import Path


def replace_bytes(file: Path, old: bytes, new: bytes, *, is_text: bool = False) -> None:
    """Exits if `file` doesn't have `old`: its authors have changed it, and the tree would silently lack the edit.

    Nothing may move in a binary, so a C string that becomes shorter is padded with zeros, as conda does when it
    installs a package. An `old` that ends with a zero matches only at the end of a string.
    """
    content = file.read_bytes()
    if old not in content:
        sys.exit(f"error: {file.name} doesn't have {old!r}, which the build must replace")
    if is_text:
        file.write_bytes(content.replace(old, new))
        return
    if len(new) > len(old):
        sys.exit(f"error: {new!r} doesn't fit into the place of {old!r} in {file.name}")
    strings = re.compile(re.escape(old) + (b"" if old.endswith(b"\0") else rb"[^\0]*"))
    file.write_bytes(strings.sub(lambda string: string[0].replace(old, new).ljust(len(string[0]), b"\0"), content))
