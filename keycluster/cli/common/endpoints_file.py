"""Writes the endpoints file: the addresses of a region's nodes and an access key. Its mode is 0600: it has a secret."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keycluster.cli.common.file_kinds import FileKind
from keycluster.cli.common.files import write_file
from keycluster.node.kms.upkeep.membership.endpoint_node import EndpointNode


@dataclass(frozen=True, slots=True, repr=False)
class Endpoints:
    """The content of an endpoints file."""

    regions: dict[str, list[EndpointNode]]
    account: str
    access_key_id: str
    secret_access_key: str
    ca_file: str
    hsm: dict[str, Any] | None = None
    """The dedicated HSM nodes on this machine, if any."""


def write_endpoints(
    path: Path, endpoints: Endpoints, *, replaces: FileKind = FileKind.ENDPOINTS, is_secret: bool = True
) -> None:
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
    write_file(path, f"{json.dumps(content, indent=2)}\n".encode(), replaces=replaces, is_secret=is_secret)


def write_private(path: Path, text: str, *, replaces: FileKind | None = None) -> None:
    """Writes a text file atomically and durably, with mode 0600."""
    write_file(path, text.encode(), replaces=replaces)
