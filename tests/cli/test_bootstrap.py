"""`init` in the test's own process."""

import os
from pathlib import Path

import pytest

from keycluster.cli.common.bootstrap import init_region
from keycluster.cli.common.output import CommandFailed
from keycluster.node.common.system.environment import real_environment
from tests.support.node.kms.region_on_disk import ACCOUNT, node_config


def test_init_called_again_makes_the_node_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first `init` may have been killed before syncing the removal of its marker, which blocks a node's start."""
    config, endpoints = node_config(tmp_path, "n1"), tmp_path / "region.json"
    init_region(config, account=ACCOUNT, endpoints=endpoints, environment=real_environment())
    endpoints.with_suffix(".ca.pem").unlink()
    synced: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.readlink(f"/proc/self/fd/{descriptor}")))
    init_region(config, account=ACCOUNT, endpoints=endpoints, environment=real_environment())
    assert str(config.data) in synced


@pytest.mark.parametrize("content", [b"mine", b'{"account": "no UTF-8: \xb4"}'], ids=["JSON", "UTF-8"])
def test_an_endpoints_file_that_cannot_be_read_is_kept(content: bytes, tmp_path: Path) -> None:
    config, endpoints = node_config(tmp_path, "n1"), tmp_path / "region.json"
    endpoints.write_bytes(content)
    with pytest.raises(CommandFailed, match=r"region\.json exists"):
        init_region(config, account=ACCOUNT, endpoints=endpoints, environment=real_environment())
    assert endpoints.read_bytes() == content
