"""Writes the endpoints file: the addresses of a region's nodes and an access key. Its mode is 0600: it has a secret."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.files import write_file
from keycluster.node.config import NodeConfig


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
    def of(cls, config: NodeConfig, *, pid: int | None) -> "EndpointNode":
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


@dataclass(frozen=True, slots=True)
class Endpoints:
    """The content of an endpoints file."""

    regions: dict[str, list[EndpointNode]]
    account: str
    access_key_id: str
    secret_access_key: str
    ca_file: str
    hsm: dict[str, Any] | None = None
    """The dedicated HSM nodes on this machine, if any."""

    def __repr__(self) -> str:
        return f"Endpoints(regions={sorted(self.regions)}, account={self.account})"


def write_endpoints(path: Path, endpoints: Endpoints, *, replaces: FileKind = FileKind.ENDPOINTS) -> None:
    """Writes the file atomically, so that readers never see half of it."""
    content = {
        "regions": {
            region: {"nodes": [node.as_json() for node in nodes]} for region, nodes in endpoints.regions.items()
        },
        "account": endpoints.account,
        "access_key_id": endpoints.access_key_id,
        "secret_access_key": endpoints.secret_access_key,
        "ca_file": endpoints.ca_file,
        **({} if endpoints.hsm is None else {"hsm": endpoints.hsm}),
    }
    write_private(path, json.dumps(content, indent=2) + "\n", replaces=replaces)


def write_private(path: Path, text: str, *, replaces: FileKind | None = None) -> None:
    """Writes a text file atomically and durably, with mode 0600."""
    write_file(path, text.encode(), replaces=replaces)
