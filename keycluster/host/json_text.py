"""Parses the JSON of a local file."""

import re
from typing import Final

import msgspec

from keycluster.host.text import name_of, read_text

_BYTE: Final = re.compile(r" \(byte (\d+)\)$")


def parse_json[T](content: bytes, kind: type[T]) -> T:
    """Raises `ValueError` with the cause."""
    text = read_text(content)
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise ValueError(_with_line(str(error), text)) from None
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


def _with_line(error: str, text: str) -> str:
    """Rewrites the decoder's message to name the line and character instead of the byte offset."""
    found = _BYTE.search(error)
    if found is None:
        return error
    before = text.encode()[: int(found[1])].decode(errors="ignore")
    following = text[len(before) : len(before) + 1]
    character = f" at {name_of(following)}" if following.strip() else ""
    return f"{error[: found.start()]} in line {before.count(chr(10)) + 1}{character}"
