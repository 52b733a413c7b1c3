"""`keycluster endpoints update` replaces the file's nodes with the region's, and changes nothing else."""

import json
from pathlib import Path
from typing import Any

import pytest

from keycluster.cli.main import main
from keycluster.cli.region import endpoints_command
from keycluster.cluster.wire.nodes import ListNodesResponse, RegionNode


def node(name: str) -> RegionNode:
    return RegionNode(node_id=name, az="az", role="voter", native_address=f"{name}:2", aws_address=f"{name}:3")


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_nodes_are_replaced(scheme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The secret, other regions and all other content are kept, and the file stays private."""

    def entry(name: str, **more: Any) -> dict[str, Any]:
        addresses = {"native": f"{name}:2", "aws": f"{scheme}://{name}:3"}
        return {"id": name, "az": "az", "role": "voter", **addresses, **more}

    def content(*nodes: dict[str, Any]) -> dict[str, Any]:
        regions = {"one": {"nodes": list(nodes)}, "other": {"nodes": [entry("z")]}}
        return {"regions": regions, "access_key_id": "AKIA", "secret_access_key": "s", "ca_file": "ca.pem", "more": 1}

    file = tmp_path / "endpoints.json"
    file.write_text(json.dumps(content(entry("a", pid=7), entry("b"))))
    answer = ListNodesResponse(nodes=(node("a"), node("c")))
    monkeypatch.setattr(endpoints_command, "with_client", lambda options, act: answer)
    assert main(["endpoints", "update", "--endpoints", str(file)]) == 0
    assert json.loads(file.read_text()) == content(entry("a", pid=7), entry("c"))
    assert file.stat().st_mode & 0o777 == 0o600
