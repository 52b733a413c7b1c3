"""Escapes the cells of CSV files, so that none can become a spreadsheet formula."""

import unicodedata
from decimal import Decimal
from typing import Final

FORMULA_STARTS: Final = ("=", "+", "-", "@")


def csv_cell(value: object) -> str:
    """Escapes formulas, and control characters such as the line breaks that some spreadsheets read as a new row."""
    if value is None:
        return ""
    if isinstance(value, int | float | Decimal):
        return str(value)
    if not (text := str(value)).isprintable():
        text = "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
    if text[:1].isalnum() and text.isascii() and ";" not in text:  # Most cells are ids, names and times.
        return text
    # Where the list separator is a semicolon, a spreadsheet starts a new cell after each one.
    return ";".join(f"'{part}" if _is_formula(part) else part for part in text.split(";"))


def _is_formula(text: str) -> bool:
    return unicodedata.normalize("NFKC", text).lstrip(' "').startswith(FORMULA_STARTS)
