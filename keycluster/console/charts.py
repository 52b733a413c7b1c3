"""Computes the geometry for the macros in templates/charts.html. All positions are percentages of the plot area."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

LABELS_MAX: Final = 4
"""Labels on the horizontal axis. More would overlap at a width of 400 px."""
COLUMN_WIDTH_MAX: Final = 9.0


@dataclass(frozen=True, slots=True)
class Segment:
    """One series' part of a stacked column."""

    series: int
    y: float
    height: float


@dataclass(frozen=True, slots=True)
class Column:
    x: float
    width: float
    label: str
    is_labelled: bool
    """Whether the axis shows the label."""
    values: tuple[float, ...]
    segments: tuple[Segment, ...]


@dataclass(frozen=True, slots=True)
class ColumnChart:
    ticks: tuple[str, ...]
    """The labels of the vertical axis, from top to bottom."""
    columns: tuple[Column, ...]


def column_chart(labels: Sequence[str], series: Mapping[str, Sequence[float]]) -> ColumnChart:
    """Lays out stacked columns. Each series has one non-negative value per label."""
    stacks = [tuple(values[index] for values in series.values()) for index in range(len(labels))]
    top = _axis_top(max((float(sum(stack)) for stack in stacks), default=0.0))
    slot = 100 / max(len(labels), 1)
    width = min(slot * 0.78, COLUMN_WIDTH_MAX)
    step = max(math.ceil(len(labels) / LABELS_MAX), 1)
    columns = tuple(
        Column(
            x=round(slot * index + (slot - width) / 2, 3),
            width=round(width, 3),
            label=label,
            is_labelled=index % step == step // 2 and (step < 4 or index < len(labels) - step // 3),
            values=stack,
            segments=_segments(stack, top),
        )
        for index, (label, stack) in enumerate(zip(labels, stacks, strict=True))
    )
    return ColumnChart((compact(top), compact(top / 2), "0"), columns)


def _segments(stack: Sequence[float], top: float) -> tuple[Segment, ...]:
    segments, y = [], 100.0
    for series, value in enumerate(stack):
        if value > 0:
            height = max(100 * float(value) / top, 1.0)  # One denied call among thousands must be visible.
            y -= height
            segments.append(Segment(series, round(y, 3), round(height, 3)))
    return tuple(segments)


def _axis_top(largest: float) -> float:
    """Returns the smallest round number that is at least `largest` and whose half is round too."""
    if largest <= 0:
        return 2.0
    magnitude = 10.0 ** math.floor(math.log10(largest))
    tops = (factor * magnitude for factor in (1, 2, 4, 6, 8, 10, 20))
    return next(top for top in tops if top >= largest and top != 1)


def compact(value: float) -> str:
    """Formats an axis label: `20k`, `1.5M`."""
    for limit, suffix in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if value >= limit:
            return f"{value / limit:g}{suffix}"
    return f"{value:g}"
