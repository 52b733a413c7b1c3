"""Text files as people save them."""

from io import BytesIO

import pytest

from keycluster.host.json_text import parse_json
from keycluster.host.text import line_feed_rest, read_text

TEXT = 'region = "Zürich"\nrole = "voter"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_text_is_read_in_every_unicode_form(encoding: str, end: str) -> None:
    """Notepad's byte order mark, PowerShell's UTF-16, Windows' and old line ends."""
    assert read_text(TEXT.replace("\n", end).encode(encoding)) == TEXT


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"", "it is empty"),
        (b" \r\n", "it is empty"),
        (TEXT.encode("cp1252"), "line 1 is neither UTF-8 nor UTF-16: save the file as UTF-8"),
        (b"a = 1\nb = 2\nc = '\xe9'\n", "line 3 is neither"),
    ],
)
def test_other_content_is_refused_with_its_cause(content: bytes, cause: str) -> None:
    """Nothing in a file says which legacy code page it is in."""
    with pytest.raises(ValueError, match=cause):
        read_text(content)


def test_an_error_in_json_is_shown_by_its_line() -> None:
    """People look for lines, not for bytes. A character that looks like another one is named."""
    with pytest.raises(ValueError, match=r"invalid character in line 2 at U\+201C \(LEFT DOUBLE QUOTATION MARK\)$"):
        parse_json('{"é":\n “x”}'.encode(), dict)


def test_lenient_reading_accepts_anything() -> None:
    assert read_text(b"J\xfcrgen\r\n", lenient=True) == "J\ufffdrgen\n"
    assert read_text(b"\n", lenient=True) == "\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ["a", "a\n", "\r\n", "a line\r\n"])
def test_a_line_is_completed_in_every_encoding(text: str, encoding: str) -> None:
    whole = text.encode(encoding)
    line = BytesIO(whole).readline()
    assert line + line_feed_rest(line) == whole
