"""A node's entry in an endpoints file."""

from dataclasses import dataclass
from typing import Any

from keycluster.node.kms.config import NodeConfig


@dataclass(frozen=True, slots=True)
class EndpointNode:
    """A node's addresses for clients."""

    id: str
    az: str
    role: str
    native: str
    aws: str
    pid: int | None
    metrics: str | None = None
    """The metrics URL, if the node is known to run on this machine."""

    @classmethod
    def of(cls, config: NodeConfig, *, pid: int | None) -> EndpointNode:
        """Builds the entry from a node's configuration. `pid` is set if the node is known to run on this machine."""
        metrics = None if pid is None or config.metrics is None else f"http://{config.metrics.listen}/metrics"
        return cls(
            id=config.node,
            az=config.az,
            role=config.role.value,
            native=config.native.advertised,
            aws=f"{'https' if config.aws.tls else 'http'}://{config.aws.advertised}",
            pid=pid,
            metrics=metrics,
        )

    def as_json(self) -> dict[str, Any]:
        plain: dict[str, Any] = {
            "id": self.id,
            "az": self.az,
            "role": self.role,
            "native": self.native,
            "aws": self.aws,
        }
        on_this_machine = {"metrics": self.metrics, "pid": self.pid}
        return plain | {name: value for name, value in on_this_machine.items() if value is not None}
