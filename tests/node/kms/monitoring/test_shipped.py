"""The dashboard and the alert rules that are shipped ask for metrics that exist, and each alert has a response."""

import re

from keycluster.cluster.wire.errors import ERRORS
from keycluster.node.common.monitoring.metric import Kind
from keycluster.node.hsm.monitoring.catalogue import HSM_METRICS
from keycluster.node.kms.monitoring.catalogue import METRICS
from tests.support.shipped_monitoring import DASHBOARD, QUERIES, RULES

HISTOGRAM = ("_bucket", "_sum", "_count")
SERIES = {
    metric.name + ending: {*metric.labels, "job", "instance", "le"}
    for metric in (*METRICS, *HSM_METRICS)
    for ending in (HISTOGRAM if metric.kind is Kind.HISTOGRAM else ("",))
}


def test_every_metric_exists_with_the_labels_that_are_asked_for() -> None:
    asked = [found for query in QUERIES for found in re.findall(r"\b(keycluster_\w+)(?:\{([^}]*)\})?", query)]
    assert len(asked) > 40
    assert {name for name, _ in asked} <= SERIES.keys()
    for name, selector in asked:
        assert set(re.findall(r"(\w+)(?:=~|!=|!~|=)", selector)) <= SERIES[name], name


def test_error_codes_exist() -> None:
    codes = {code for query in QUERIES for codes in re.findall(r'code=~"([^"]+)"', query) for code in codes.split("|")}
    assert codes
    assert codes <= ERRORS.keys()


def test_every_alert_is_explained() -> None:
    assert all(rule["annotations"]["response"] for rule in RULES)
    assert {rule["labels"]["severity"] for rule in RULES} == {"critical", "warning"}


def test_panels_do_not_overlap() -> None:
    cells = [
        (panel["gridPos"]["x"] + x, panel["gridPos"]["y"] + y)
        for panel in DASHBOARD["panels"]
        for x in range(panel["gridPos"]["w"])
        for y in range(panel["gridPos"]["h"])
    ]
    assert len(set(cells)) == len(cells)
