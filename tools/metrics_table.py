"""Generates the tables of metrics in docs/operate/monitoring.md from the metrics catalogues."""

from typing import Any, Final

from keycluster.node.monitoring.catalogue import METRICS, Metric
from keycluster.node.monitoring.hsm_catalogue import HSM_METRICS

_HEAD: Final = "| metric | kind | labels | meaning |\n| --- | --- | --- | --- |\n"


def with_metrics(page: str) -> str:
    """Returns the page with its tables of metrics regenerated. The rest of the page is left unchanged."""
    result, *sections = page.split(_HEAD)
    if len(sections) != 2:
        raise ValueError("docs/operate/monitoring.md must have a table of metrics for nodes, and one for HSM nodes")
    for section, rows in zip(sections, (map(_row, METRICS), map(_row, HSM_METRICS)), strict=True):
        result += _HEAD + "\n".join(rows) + section[section.index("\n\n") :]
    return result


def _row(metric: Metric[Any]) -> str:
    labels = ", ".join(f"`{label}`" for label in metric.labels)
    return f"| `{metric.name}` | {metric.kind} | {labels} | {metric.text} |"
