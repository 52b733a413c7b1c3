"""Decodes text files in the encodings that editors, shells and Windows produce.

Text may be UTF-8 or UTF-16, with or without a byte order mark, with any line endings. A file in a legacy code page is
rejected, because nothing in it says which code page it is.
"""

import json
import re
import unicodedata
from typing import Final

_BYTE: Final = re.compile(r" \(byte (\d+)\)$")


def read_text(content: bytes) -> str:
    """Decodes a file, normalising line endings and dropping a byte order mark. Raises `ValueError` with the cause."""
    if not content.strip():
        raise ValueError("it is empty")
    encoding = json.detect_encoding(content)  # By the byte order mark, or by the positions of zero bytes.
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is neither UTF-8 nor UTF-16: save the file as UTF-8") from None
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def place_of(error: str, text: str) -> str:
    """Rewrites a JSON decoder's error message to name the line and character instead of the byte offset."""
    found = _BYTE.search(error)
    if found is None:
        return error
    before = text.encode()[: int(found[1])].decode(errors="ignore")
    following = text[len(before) : len(before) + 1]
    character = f" at {name_of(following)}" if following.strip() else ""
    return f"{error[: found.start()]} in line {before.count(chr(10)) + 1}{character}"


def name_of(character: str) -> str:
    """Formats a character for an error message. Non-ASCII ones get their code point and Unicode name."""
    if character.isascii():
        return repr(character)
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'without a name')})"
