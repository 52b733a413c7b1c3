"""The limits of a page, and the state that a search carries from one page to the next.

A cursor holds all of that state, so any node with the same store can continue.
"""

import time
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from keycluster.node.kms.audit.summaries.positions import ChainRange
from keycluster.trail.reading.query import NEVER
from keycluster.trail.reading.time_order import Position

PAGE_BYTES_MAX: Final = 400_000
"""The size of a page's records, unless one alone is larger. It keeps a response within a native frame."""
INTERVALS_MAX: Final = 2_000
"""A page of counts ends with the file in which it reaches this many intervals."""
WORK_MIN: Final = 4 << 20
"""The bytes that a page reads even if its time is up, so that a busy machine doesn't split up a small search."""


class SplitStep(Struct, frozen=True, array_like=True):
    """A step whose callers didn't all fit into a page."""

    step: list[str]
    """The tails of its files, or a hash of the names that its day summary covers."""
    after: str
    """The name of the last group that was returned."""


class TotalsCursor(Struct, frozen=True, array_like=True):
    """The position of a search that adds up summaries."""

    listed: str = ""
    """Only files whose tails sort before this are new to the search."""
    pending: list[str] = []
    """The tails of the other files that are still to be added, newest first."""
    positions: dict[str, list[ChainRange]] = {}
    """The part of `SummaryReader.counted` that is about the last day read."""
    split: SplitStep | None = None
    follows_summary: bool = False
    """Whether `pending` are the files that their day's summary left. They may repeat the records that it keeps."""


class Cursor(Struct, frozen=True, array_like=True):
    returned: Position = (NEVER, "", 0, "")
    """All matching events from this position up have been returned."""
    listed: str = ""
    """The tail of the last file name that was considered. Only files that sort before it are new to the search."""
    unfinished: dict[str, int] = {}
    """The files with events still to return, by the tails of their names, with the time of the newest such event.

    For totals: the files whose matches an older file could repeat, with the time of their oldest match.
    """
    split: tuple[str, str] | None = None
    """The tail of a file whose callers didn't all fit into a page, and the name of the last group that did."""
    asked_at: float = 0.0
    """The time of the first page. The links must be at least this recent."""
    link_pages: int = 0
    counted: int = 0
    """The `CountedCalls.total` of the files that were considered."""
    has_matched: bool = False
    has_untraced: bool = False
    """The `UntracedCalls.is_found` of the files that were considered."""
    slowest: tuple[int, str] | None = None
    """The first page's `Completeness.slowest`. Later pages don't go back for files that were delivered since."""
    totals: TotalsCursor | None = None
    has_guests: bool = False
    """The `UntracedCalls.has_guests` of the files that were considered."""
    has_unnamed_material: bool = False
    has_foreign_key: bool = False
    """The findings of `MaterialGaps` in the files that were considered."""


@dataclass(slots=True)
class Effort:
    """A page's deadline, and the bytes that it has read."""

    deadline: float
    work: int = 0

    def is_over(self, more_work: int = 0) -> bool:
        return self.work + more_work >= WORK_MIN and time.monotonic() >= self.deadline
