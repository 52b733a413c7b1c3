"""A KMS node's monitoring port."""

from collections.abc import Callable, Iterable
from typing import override

from prometheus_client.core import Metric as Family

from keycluster.cluster.environment import (
    Network,
    ProcessUsage,
    Renewable,
    TlsIdentity,
)
from keycluster.node.common.monitoring.families import family
from keycluster.node.common.monitoring.listener import MetricsListener
from keycluster.node.common.settings.listeners import MetricsConfig
from keycluster.node.kms.monitoring.catalogue import METRICS
from keycluster.node.kms.monitoring.snapshot import MetricsSnapshot


class MonitoringListener(MetricsListener):
    """A KMS node's health checks and metrics."""

    def __init__(
        self,
        config: MetricsConfig,
        *,
        network: Network,
        identity: Renewable[TlsIdentity],
        look: Callable[[], MetricsSnapshot],
    ) -> None:
        """`look` returns a current snapshot of the node."""
        super().__init__(config, network=network, identity=identity)
        self._look = look

    @override
    async def _not_ready(self) -> str:
        return self._look().not_ready()

    @override
    async def _collect(self) -> tuple[Iterable[Family], ProcessUsage]:
        seen = self._look()
        return families(seen), seen.children_usage


def families(seen: MetricsSnapshot) -> list[Family]:
    """Reads all metrics into a snapshot that is independent of the node, so that another thread can render it."""
    return [family(metric, seen) for metric in METRICS]
