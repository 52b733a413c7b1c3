"""The definition of a metric, for the catalogues of KMS nodes and HSM nodes."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum


class Kind(StrEnum):
    GAUGE = "gauge"
    COUNTER = "counter"
    HISTOGRAM = "histogram"


Labels = tuple[str, ...]
Times = list[float]
"""Histogram values in the layout of `ResponseCounts.times`: a count per bucket, then the sum."""


@dataclass(frozen=True, slots=True)
class Metric[Snapshot]:
    """A Prometheus metric family: values that share a name and differ in their labels."""

    name: str
    text: str
    """The description, shown in the docs and as Prometheus' HELP text."""
    kind: Kind
    labels: Labels
    read: Callable[[Snapshot], Mapping[Labels, float | Times]]
