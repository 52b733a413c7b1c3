"""Converts the catalogue's values to the Prometheus client library's types, and renders the scrape response."""

from collections.abc import Iterable
from enum import StrEnum
from itertools import accumulate
from typing import Final, cast, override

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.core import Metric as Family
from prometheus_client.exposition import generate_latest
from prometheus_client.openmetrics import exposition as openmetrics
from prometheus_client.registry import Collector

from keycluster.cluster.environment import ProcessUsage
from keycluster.node.common.monitoring.latency_buckets import BOUNDS_S
from keycluster.node.common.monitoring.metric import Kind, Metric, Times
from keycluster.node.common.system.process_usage import own_usage, start_time, total

NO_CHILDREN: Final = ProcessUsage()


def family[Snapshot](metric: Metric[Snapshot], seen: Snapshot) -> Family:
    if metric.kind is Kind.HISTOGRAM:
        histogram = HistogramMetricFamily(metric.name, metric.text, labels=metric.labels)
        for labels, times in metric.read(seen).items():
            *counts, total = cast(Times, times)  # Guaranteed by the metric's kind.
            bounds = (*map(str, BOUNDS_S), "+Inf")
            histogram.add_metric(labels, list(zip(bounds, accumulate(counts), strict=True)), total)
        return histogram
    made = CounterMetricFamily if metric.kind is Kind.COUNTER else GaugeMetricFamily
    samples = made(metric.name, metric.text, labels=metric.labels)
    for labels, value in metric.read(seen).items():
        samples.add_metric(labels, float(cast(float, value)))
    return samples


class _Known(Collector):
    """Presents a fixed list of metric families as the collector that the library's encoders expect."""

    def __init__(self, known: Iterable[Family]) -> None:
        self._known = known

    @override
    def collect(self) -> Iterable[Family]:
        return self._known


def _process_families(children: ProcessUsage) -> list[Family]:
    """Returns totals over all the node's processes, under the standard Prometheus process metric names."""
    usage = total([own_usage(), children])
    return [
        CounterMetricFamily("process_cpu_seconds_total", "User and system CPU time of all processes", usage.cpu_s),
        GaugeMetricFamily("process_resident_memory_bytes", "Resident memory of all processes", usage.resident_bytes),
        GaugeMetricFamily("process_virtual_memory_bytes", "Virtual memory of all processes", usage.virtual_bytes),
        GaugeMetricFamily("process_open_fds", "Open file descriptors of all processes", usage.open_fds),
        GaugeMetricFamily("process_max_fds", "Sum of the processes' limits on file descriptors", usage.max_fds),
        GaugeMetricFamily("process_start_time_seconds", "Start of the main process, in Unix time", start_time()),
    ]


class Format(StrEnum):
    """The content types in which metrics are served."""

    TEXT = "text/plain; version=0.0.4; charset=utf-8"
    OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"


def write(known: Iterable[Family], form: Format, children: ProcessUsage = NO_CHILDREN) -> bytes:
    """Renders the metrics and adds process statistics from the kernel. Blocks for milliseconds."""
    encode = openmetrics.generate_latest if form is Format.OPENMETRICS else generate_latest
    try:
        process = _process_families(children)
    except OSError:  # No /proc, or no free file descriptor: serve the other metrics anyway.
        process = []
    return encode(_Known([*known, *process]))
