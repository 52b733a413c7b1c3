"""Writes the table of metrics in docs/monitoring.md from the catalogue of a node's metrics."""

from typing import Final

from keycluster.node.monitoring.catalogue import METRICS, Metric

_HEAD: Final = "| metric | kind | labels | meaning |\n| --- | --- | --- | --- |\n"


def with_metrics(page: str) -> str:
    """The page with an up-to-date table. The rest of it is written by hand."""
    before, head, rest = page.partition(_HEAD)
    if not head:
        raise ValueError("docs/monitoring.md has no table of metrics any more")
    after = rest[rest.index("\n\n") :]
    return before + head + "\n".join(map(_row, METRICS)) + after


def _row(metric: Metric) -> str:
    labels = ", ".join(f"`{label}`" for label in metric.labels)
    return f"| `{metric.name}` | {metric.kind} | {labels} | {metric.text} |"
