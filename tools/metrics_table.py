"""Generates the table of metrics in docs/monitoring.md from the metrics catalogue."""

from typing import Final

from keycluster.node.monitoring.catalogue import METRICS, Metric

_HEAD: Final = "| metric | kind | labels | meaning |\n| --- | --- | --- | --- |\n"


def with_metrics(page: str) -> str:
    """Returns the page with its table of metrics regenerated. The rest of the page is left unchanged."""
    before, head, rest = page.partition(_HEAD)
    if not head:
        raise ValueError("docs/monitoring.md has no table of metrics any more")
    after = rest[rest.index("\n\n") :]
    return before + head + "\n".join(map(_row, METRICS)) + after


def _row(metric: Metric) -> str:
    labels = ", ".join(f"`{label}`" for label in metric.labels)
    return f"| `{metric.name}` | {metric.kind} | {labels} | {metric.text} |"
