"""Numbers that link to the things that they count. `counts.html` renders them.

A `Count` is made from the query that its link opens, so that a template can't pair a number with another query's link.

So the Usage page and the totals by caller end at the time up to which all nodes have delivered their records. That time
stands still while a node is down. `audit usage` counts every delivered record, so its figures can be higher.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import override

from keycluster.console.formatting import number


@dataclass(frozen=True, slots=True)
class Count:
    value: int
    url: str
    """Empty if no page lists exactly these things."""
    may_grow: bool = False
    """Whether records of its period are still being delivered, so that the link may open more."""

    @override
    def __str__(self) -> str:
        return f"at least {number(self.value)}" if self.may_grow else number(self.value)


@dataclass(frozen=True, slots=True)
class Selection[T]:
    """The rows that the page at `url` lists. That page renders `rows`, and other pages `count`."""

    rows: Sequence[T]
    url: str

    @property
    def count(self) -> Count:
        return Count(len(self.rows), self.url)
