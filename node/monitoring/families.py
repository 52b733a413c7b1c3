"""The values of the catalogue in the form of Prometheus' own library, which writes the text that is asked for."""

from collections.abc import Iterable
from enum import StrEnum
from itertools import accumulate
from typing import Final, cast

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.core import Metric as Family
from prometheus_client.exposition import generate_latest
from prometheus_client.openmetrics import exposition as openmetrics
from prometheus_client.registry import Collector

from keycluster.cluster.environment import ProcessUsage
from keycluster.node.api.answer_counts import BOUNDS_S
from keycluster.node.monitoring.catalogue import METRICS, Kind, Metric, Times
from keycluster.node.monitoring.seen import Seen
from keycluster.node.system.process_usage import own_usage, start_time, total

NO_CHILDREN: Final = ProcessUsage()


def families(seen: Seen) -> list[Family]:
    """All values of one moment. Later changes at the node don't change them, so another thread may write them."""
    return [_family(metric, seen) for metric in METRICS]


def _family(metric: Metric, seen: Seen) -> Family:
    if metric.kind is Kind.HISTOGRAM:
        histogram = HistogramMetricFamily(metric.name, metric.text, labels=metric.labels)
        for labels, times in metric.read(seen).items():
            *counts, total = cast(Times, times)  # As the kind says.
            bounds = (*map(str, BOUNDS_S), "+Inf")
            histogram.add_metric(labels, list(zip(bounds, accumulate(counts), strict=True)), total)
        return histogram
    made = CounterMetricFamily if metric.kind is Kind.COUNTER else GaugeMetricFamily
    family = made(metric.name, metric.text, labels=metric.labels)
    for labels, value in metric.read(seen).items():
        family.add_metric(labels, float(cast(float, value)))
    return family


class _Known(Collector):
    """What the library's writers ask."""

    def __init__(self, known: Iterable[Family]) -> None:
        self._known = known

    def collect(self) -> Iterable[Family]:
        return self._known


def _process_families(children: ProcessUsage) -> list[Family]:
    """Totals of all the node's processes, under the names that Prometheus' client libraries use."""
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
    """Content types."""

    TEXT = "text/plain; version=0.0.4; charset=utf-8"
    OPENMETRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"


def write(known: Iterable[Family], form: Format, children: ProcessUsage = NO_CHILDREN) -> bytes:
    """It takes milliseconds, and reads what the kernel says of the process."""
    encode = openmetrics.generate_latest if form is Format.OPENMETRICS else generate_latest
    try:
        process = _process_families(children)
    except OSError:  # No /proc, or no free file descriptor: the other metrics matter all the more.
        process = []
    return encode(_Known([*known, *process]))
