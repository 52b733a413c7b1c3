"""`keycluster test bench --report FILE`: a self-contained HTML page with the console's stylesheets and SVG plots."""

import math
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from importlib.resources import files
from typing import Final

from keycluster.simulations.benchmarks.steady_rate import SHARES, SteadyResult

PLOTTED: Final = ("p50", "p90", "p99")
WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM = 640, 300, 56, 616, 28, 256
X_TICKS: Final = 4
STYLE: Final = """
.lines { width: 100%; height: auto; font-size: 12px; }
.lines text { fill: var(--muted); }
.lines line { stroke: var(--border); }
.lines line.limit { stroke: var(--chart-bad); stroke-dasharray: 5 4; }
.lines polyline { fill: none; stroke: var(--fill); stroke-width: 2; stroke-linejoin: round; }
.lines circle { fill: var(--fill); }
"""

Points = Sequence[tuple[float, SteadyResult]]
"""Results, each with its position on the horizontal axis."""


def report_page(
    *, facts: Mapping[str, str], steps: Sequence[SteadyResult], limit_ms: float | None, notes: Sequence[str]
) -> str:
    """Renders a run's steps, in the order in which they ran. `facts` and `notes` are shown at the top, as text."""
    stats = "".join(
        f'<div class="stat"><span>{escape(name)}</span><strong>{escape(value)}</strong></div>'
        for name, value in facts.items()
    )
    by_rate = sorted(((step.rate, step) for step in steps), key=lambda point: point[0])
    plots = [
        _card("Latency against throughput", line_plot(by_rate, "requests per second", limit_ms)),
        _card("Latency over time", line_plot(_timeline(steps), "seconds of load", limit_ms)),
    ]
    static = files("keycluster") / "console" / "static"
    style = "".join((static / name).read_text() for name in ("tokens.css", "console.css")) + STYLE
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>Keycluster benchmark</title><style>{style}</style></head><body><main><h1>Keycluster benchmark</h1>"
        f'<div class="stats">{stats}</div>{"".join(f"<p>{escape(note)}</p>" for note in notes)}'
        f'<div class="grid">{"".join(plots)}</div>{_card("Steps", _table(steps))}'
        '<p class="muted">The load is open-loop: latency counts from the time at which a request was due.</p>'
        "</main></body></html>\n"
    )


def _card(title: str, content: str) -> str:
    return f'<section class="card"><h2>{title}</h2>{content}</section>'


def _timeline(steps: Sequence[SteadyResult]) -> Points:
    points, elapsed = [], 0.0
    for step in steps:
        for interval in step.intervals:
            elapsed += step.interval_seconds
            points.append((elapsed, interval))
    return points


def _table(steps: Sequence[SteadyResult]) -> str:
    def row(tag: str, cells: Iterable[str]) -> str:
        return "<tr>" + "".join(f'<{tag} class="number">{cell}</{tag}>' for cell in cells) + "</tr>"

    head = row("th", ["Requests/s", "Answered", "Failed", *(f"{name}, ms" for name in SHARES), "Generator's CPU"])
    body = "".join(row("td", step_cells(step)) for step in steps)
    return f'<div class="table" tabindex="0"><table><thead>{head}</thead><tbody>{body}</tbody></table></div>'


def step_cells(step: SteadyResult) -> list[str]:
    """Formats a step's rate, counts, percentiles and load generator's CPU share."""
    percentiles = step.percentiles()
    latencies = (f"{percentiles[name]:,g}" if percentiles else "-" for name in SHARES)
    counts = f"{step.rate:,.0f}", f"{step.answered:,}", f"{step.failed.total():,}"
    return [*counts, *latencies, f"{step.generator_share:.0%}"]


def line_plot(points: Points, x_label: str, limit_ms: float | None) -> str:
    """Plots latency percentiles as SVG. The vertical axis is logarithmic, because overload multiplies latency."""
    measured = [(x, result.percentiles()) for x, result in points if result.answered]
    if not measured:
        return "<p>No request succeeded.</p>"
    values = [found[name] for _, found in measured for name in PLOTTED] + ([limit_ms] if limit_ms else [])
    low = math.floor(math.log10(min(values)))
    high = max(math.ceil(math.log10(max(values))), low + 1)
    x_step = _round_up(measured[-1][0] / X_TICKS)

    def x_of(value: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * value / (x_step * X_TICKS), 1)

    def y_of(latency: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * (math.log10(latency) - low) / (high - low), 1)

    parts = [_text(LEFT - 8, TOP - 14, "ms", "end"), _text((LEFT + RIGHT) / 2, HEIGHT - 6, x_label)]
    for latency in (10.0**power for power in range(low, high + 1)):
        parts += [_rule(y_of(latency), "grid-line"), _text(LEFT - 8, y_of(latency) + 4, f"{latency:,g}", "end")]
    parts += [_text(x_of(tick * x_step), BOTTOM + 18, f"{tick * x_step:,g}") for tick in range(X_TICKS + 1)]
    if limit_ms:
        parts += [_rule(y_of(limit_ms), "limit"), _text(LEFT + 4, y_of(limit_ms) - 5, "limit for p99", "start")]
    for number, name in enumerate(PLOTTED, 1):
        line = [(x_of(x), y_of(found[name])) for x, found in measured]
        legend = RIGHT - 56 * (len(PLOTTED) - number) - 30
        parts += [
            f'<g class="c{number}"><polyline points="{" ".join(f"{x},{y}" for x, y in line)}"/>',
            *(f'<circle cx="{x}" cy="{y}" r="2.5"/>' for x, y in line),
            f'<circle cx="{legend}" cy="{TOP - 18}" r="4"/>{_text(legend + 8, TOP - 14, name, "start")}</g>',
        ]
    label = f"Latency in milliseconds against {x_label}"
    return f'<svg class="lines" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{label}">{"".join(parts)}</svg>'


def _round_up(value: float) -> float:
    magnitude = 10.0 ** math.floor(math.log10(value))
    return next(factor * magnitude for factor in (1, 1.5, 2, 2.5, 3, 4, 5, 7.5, 10, 20) if factor * magnitude >= value)


def _rule(y: float, kind: str) -> str:
    return f'<line class="{kind}" x1="{LEFT}" x2="{RIGHT}" y1="{y}" y2="{y}"/>'


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}">{text}</text>'
