"""CSV downloads in which no cell can become a spreadsheet formula."""

import csv
import io
import re
import unicodedata
from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Final

from starlette.responses import Response

FORMULA_STARTS: Final = ("=", "+", "-", "@")


def csv_cell(value: object) -> str:
    """Escapes formulas, and control characters such as the line breaks that some spreadsheets read as a new row."""
    if value is None:
        return ""
    if isinstance(value, int | float | Decimal):
        return str(value)
    text = "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in str(value))
    # Where the list separator is a semicolon, a spreadsheet starts a new cell after each one.
    return ";".join(f"'{part}" if _is_formula(part) else part for part in text.split(";"))


def _is_formula(text: str) -> bool:
    return unicodedata.normalize("NFKC", text).lstrip(' "').startswith(FORMULA_STARTS)


def csv_response(filename: str, header: Sequence[str], rows: Iterable[Sequence[object]]) -> Response:
    content = io.StringIO()
    writer = csv.writer(content)
    writer.writerow(header)
    writer.writerows([csv_cell(value) for value in row] for row in rows)
    return download(filename, content.getvalue(), "text/csv")


def download(filename: str, content: str | bytes, media_type: str = "application/octet-stream") -> Response:
    """Returns a response that the browser saves as a file."""
    name = re.sub(r"[^A-Za-z0-9._-]", "_", filename)
    return Response(content, media_type=media_type, headers={"Content-Disposition": f'attachment; filename="{name}"'})
