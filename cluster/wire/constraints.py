"""The constraints that AWS's API model puts on fields. They annotate the types, and `validate.py` checks them."""

import sys
from typing import Final

from msgspec import Struct

UNBOUNDED: Final = sys.maxsize
"""The maximum of a length that has no limit. Servers still bound the size of a whole request."""


class Length(Struct, frozen=True):
    """The minimum and maximum number of characters of a string, bytes of a blob or items of a list."""

    least: int
    most: int = UNBOUNDED


class Range(Struct, frozen=True):
    """The minimum and maximum value of an integer."""

    least: int
    most: int


class Pattern(Struct, frozen=True):
    """A regular expression that the whole string must match. The expressions are AWS's own, never a caller's."""

    expression: str


class OneOf:
    """The values of an enumeration, in the order of AWS's model, which its error messages follow."""

    __slots__ = ("values",)

    def __init__(self, *values: str) -> None:
        self.values = values
