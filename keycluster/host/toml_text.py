"""Parses the TOML of a local file."""

import re
import tomllib
from collections.abc import Callable
from typing import Any, Final

from keycluster.host.text import name_of

KEY_PARTS_MAX: Final = 32
"""tomllib's memory grows with the square of a dotted key's parts. Within its own limit, 64 KiB can take 130 MiB."""

_KEY_PART: Final = r"""(?:[\w-]+|'[^'\n]*'|"[^"\\\n]*(?:\\.[^"\\\n]*)*")"""
_LONG_KEY: Final = re.compile(rf"(?:\.[ \t]*{_KEY_PART}[ \t]*){{{KEY_PARTS_MAX}}}", re.ASCII)


def parse_toml(text: str, *, parse_float: Callable[[str], Any] = float) -> dict[str, Any]:
    """Raises `ValueError` with the cause."""
    if found := _LONG_KEY.search(text):
        line = text.count("\n", 0, found.start()) + 1
        raise ValueError(f"line {line} has a dotted key of more than {KEY_PARTS_MAX} parts")
    try:
        return tomllib.loads(text, parse_float=parse_float)
    except tomllib.TOMLDecodeError as error:
        # The character at fault is named, since it may look like a valid quotation mark or space.
        character = error.doc[error.pos : error.pos + 1].strip(" \n")
        raise ValueError(f"not TOML: {error}{f': {name_of(character)}' if character else ''}") from None
    except RecursionError:
        raise ValueError("the TOML is nested too deeply") from None
