"""Decodes text files in the encodings that editors, shells and Windows produce.

Text may be UTF-8 or UTF-16, with or without a byte order mark, with any line endings. A file in a legacy code page is
rejected, because nothing in it says which code page it is.
"""

import json
import unicodedata


def read_text(content: bytes, *, lenient: bool = False) -> str:
    """Decodes a file, normalising line endings and dropping a byte order mark. Raises `ValueError` with the cause.

    `lenient` accepts any content, and replaces invalid bytes with U+FFFD. It suits text of which only the ASCII
    characters matter, such as PEM with a note in a legacy code page.
    """
    if not lenient and not content.strip():
        raise ValueError("it is empty")
    try:
        text = content.decode(json.detect_encoding(content), "replace" if lenient else "strict")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is neither UTF-8 nor UTF-16: save the file as UTF-8") from None
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def line_feed_rest(line: bytes) -> bytes:
    """Returns the bytes that a line from `readline` lacks: in little-endian UTF-16, half of its line feed."""
    return b"\0" if read_text(line + b"\0", lenient=True).endswith("\n") else b""


def name_of(character: str) -> str:
    """Formats a character for an error message. Non-ASCII ones get their code point and Unicode name."""
    if character.isascii():
        return repr(character)
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'without a name')})"
