"""Counts one API's responses for metrics: by operation, error code and latency."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from itertools import repeat
from operator import add
from typing import Final

from msgspec import Struct

from keycluster.cluster.schema.operations import OPERATIONS
from keycluster.node.common.monitoring.latency_buckets import BOUNDS_S
from keycluster.node.kms.audit.call_result import CallResult
from keycluster.node.kms.audit.record import JOIN, LOG_IN
from keycluster.node.kms.serving.handlers.audit.trails import TRAIL_HANDLERS

UNKNOWN: Final = "unknown"
"""The operation label for a request that was rejected before its name was read, or that names no known operation."""

_KNOWN: Final = frozenset({*OPERATIONS, LOG_IN, JOIN, *(operation.name for operation, _, _ in TRAIL_HANDLERS)})


class CountsReport(Struct, frozen=True, array_like=True):
    """One API's response counts and latency histograms, as a request server process reports them to the node's main
    process."""

    times: dict[str, list[float]]
    refused: list[tuple[str, str, int]]


class ResponseCounts:
    """One API's response counts and latency histograms since the node started."""

    __slots__ = ("refused", "times")

    def __init__(self) -> None:
        self.times: dict[str, list[float]] = {}
        """Latency histogram of successful requests, by operation: a non-cumulative count for each of `BOUNDS_S`, then
        the count of slower requests, then the sum in seconds."""
        self.refused = Counter[tuple[str, str]]()
        """Error counts by operation and error code. Both sets are fixed, so clients can't grow this without bound."""

    def count(self, answers: Iterable[CallResult], seconds: float) -> None:
        """Counts responses that are about to be sent, `seconds` after their requests arrived."""
        bucket = bisect_left(BOUNDS_S, seconds)
        for answer in answers:
            if answer.error is not None:
                self.refuse(answer.operation, answer.error.code)
                continue
            histogram = self.times.get(answer.operation)
            if histogram is None:
                histogram = self.times[answer.operation] = [0.0] * (len(BOUNDS_S) + 2)
            histogram[bucket] += 1
            histogram[-1] += seconds

    def hand_over(self) -> CountsReport:
        """Returns all counts and resets them."""
        counted = CountsReport(self.times, [(*kind, count) for kind, count in self.refused.items()])
        self.times, self.refused = {}, Counter()
        return counted

    def add(self, counted: CountsReport) -> None:
        """Adds the counts from another process of the node."""
        for operation, more in counted.times.items():
            self.times[operation] = list(map(add, self.times.get(operation, repeat(0.0)), more, strict=False))
        for operation, code, count in counted.refused:
            self.refused[operation, code] += count

    def refuse(self, operation: str, code: str, count: int = 1) -> None:
        """Counts error responses. `operation` may be any string that a client sent."""
        self.refused[operation if operation in _KNOWN else UNKNOWN, code] += count
