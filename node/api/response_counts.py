"""Counts the answers of one API for metrics: by operation and error code, and by the time that they took.

This runs for each answer. So successes of one operation in a row are counted together, and everything else is left to
whoever asks.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from itertools import repeat
from operator import add
from typing import Final

from msgspec import Struct

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.audit.call_result import CallResult
from keycluster.node.audit.record import JOIN, LOG_IN
from keycluster.node.operations.handlers.trails import TRAIL_HANDLERS

BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The upper bounds of the histograms. A quick answer waits for one sync of the disk, a change for the others' too, and
what is slower waited for an election or for HSMs."""

UNKNOWN: Final = "unknown"
"""Stands for the operation if a request was refused before its name was read, or if there is none of that name."""

_KNOWN: Final = frozenset({*OPERATIONS, LOG_IN, JOIN, *(operation.name for operation, _, _ in TRAIL_HANDLERS)})


class CountsReport(Struct, frozen=True, array_like=True):
    """Counts on their way to the member's process, as in `ResponseCounts`."""

    times: dict[str, list[float]]
    refused: list[tuple[str, str, int]]


class ResponseCounts:
    """One API's, since the node started."""

    __slots__ = ("refused", "times")

    def __init__(self) -> None:
        self.times: dict[str, list[float]] = {}
        """How long successes took, by operation: their number up to each of `BOUNDS_S`, but above the one before it;
        then the number of slower ones, and the sum of all in seconds."""
        self.refused = Counter[tuple[str, str]]()
        """By operation and error code. Callers can add neither, so there are only so many."""

    def count(self, answers: Iterable[CallResult], seconds: float) -> None:
        """Counts answers that are about to leave, `seconds` after their requests came."""
        operation, in_a_row = "", 0
        for answer in answers:
            if answer.error is not None:
                self.refuse(answer.operation, answer.error.code)
            elif answer.operation == operation:
                in_a_row += 1
            else:
                if in_a_row:
                    self._take(operation, in_a_row, seconds)
                operation, in_a_row = answer.operation, 1
        if in_a_row:
            self._take(operation, in_a_row, seconds)

    def _take(self, operation: str, count: int, seconds: float) -> None:
        histogram = self.times.get(operation)
        if histogram is None:
            histogram = self.times[operation] = [0.0] * (len(BOUNDS_S) + 2)
        histogram[bisect_left(BOUNDS_S, seconds)] += count
        histogram[-1] += count * seconds

    def hand_over(self) -> CountsReport:
        """All that was counted. It is forgotten here."""
        counted = CountsReport(self.times, [(*kind, count) for kind, count in self.refused.items()])
        self.times, self.refused = {}, Counter()
        return counted

    def add(self, counted: CountsReport) -> None:
        """Takes what another process of the node has handed over."""
        for operation, more in counted.times.items():
            self.times[operation] = list(map(add, self.times.get(operation, repeat(0.0)), more))
        for operation, code, count in counted.refused:
            self.refused[operation, code] += count

    def refuse(self, operation: str, code: str) -> None:
        """Counts a refusal. `operation` may be anything that a client wrote."""
        self.refused[operation if operation in _KNOWN else UNKNOWN, code] += 1
